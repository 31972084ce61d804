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
  const isIdle = state.endsWith("waiting") || state === "delayed" || state === "failed";
  const text = element("span", { class: isIdle ? "" : "active" }, mode ? `${state} (${mode})` : state);
  return lease ? [text, note(" · "), link("leases", { lease }, "lease")] : text;
}

function jobTable(jobs) {
  const columns = [">job", "state", "value", ">deliveries"];
  const rows = jobs.map((job) => [String(job.token), stateCell(job), valueCell(job), integer(job.deliveries)]);
  if (jobs.some((job) => job.error)) {
    columns.push("last error");
    jobs.forEach((job, index) => rows[index].push(element("div", { class: "clamp" }, job.error ?? "")));
  }
  return table(columns, rows);
}

function queueSummary(queue) {
  const parts = [counted(queue.count, "job"), `${integer(queue.running)} running`];
  if (queue.delayed) parts.push(`${integer(queue.delayed)} delayed`);
  parts.push(counted(queue.consumers, "waiting consumer"));
  if (queue.failed) parts.push(counted(queue.failed, "failed job"));
  return parts.join(", ");
}

function card(one) {
  const isQueue = one.kind === "queue";
  const summary = isQueue
    ? queueSummary(one)
    : counted(one.count, one.kind === "election" ? "candidate" : "client");
  const entries = isQueue
    ? jobTable(one.entries)
    : table([">token", "state", one.kind === "election" ? "value" : "owner"],
      one.entries.map((entry) => [String(entry.token), stateCell(entry), valueCell(entry)]));
  const omitted = one.count + (one.failed ?? 0) - one.entries.length;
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
