// The views of locks, elections and queues.

import { request } from "./api.js";
import { escape, nameElement, preview, toBase64Url, unescape } from "./bytes.js";
import { element, note, table } from "./dom.js";
import { counted, integer } from "./format.js";
import { link, pager } from "./links.js";
import { openView, searchForm } from "./view.js";

const KINDS = {
  lock: "lock", read_write_lock: "read-write lock", semaphore: "semaphore", election: "election", queue: "queue",
};

const valueCell = (entry) => element("div", { class: "clamp" }, ...preview(entry));

function stateCell({ state, mode, lease }) {
  const text = element("span", { class: state.endsWith("waiting") ? "" : "active" }, mode ? `${state} (${mode})` : state);
  return lease ? [text, note(" · "), link("leases", { lease }, "lease")] : text;
}

function card(one) {
  const isQueue = one.kind === "queue";
  const summary = isQueue
    ? `${counted(one.count, "job")}, ${integer(one.running)} running, ${counted(one.consumers, "waiting consumer")}`
    : counted(one.count, one.kind === "election" ? "candidate" : "client");
  const entries = isQueue
    ? table([">job", "state", "value", ">deliveries"],
      one.entries.map((job) => [String(job.token), stateCell(job), valueCell(job), integer(job.deliveries)]))
    : table([">token", "state", one.kind === "election" ? "value" : "owner"],
      one.entries.map((entry) => [String(entry.token), stateCell(entry), valueCell(entry)]));
  const omitted = one.count - one.entries.length;
  return element("article", { class: "recipe" },
    element("h3", { class: "clamp" }, nameElement(atob(one.name_base64))),
    element("p", {}, note(`${KINDS[one.kind]} · ${summary}`)),
    ...(one.entries.length ? [entries] : []),
    ...(omitted > 0 ? [element("p", {}, note(`and ${integer(omitted)} more`))] : []));
}

/** Open `view`, which is "locks", "elections" or "queues". */
export function openRecipes(parameters, view) {
  const { name = "", after = "" } = parameters;
  return openView({
    fixed: [searchForm(view, { name })],
    deniedHint: "Enter a name that you may read.",
    load: () => request("api/recipes",
      { view, name_base64: toBase64Url(unescape(name)), after_base64: toBase64Url(unescape(after)) }),
    render: ({ recipes, next_base64: next }) => [
      ...(recipes.length ? recipes.map(card) : [`No ${view} ${name ? "with this name " : ""}are in use.`]),
      pager(view, parameters, next === null ? null : escape(atob(next))),
    ],
  });
}
