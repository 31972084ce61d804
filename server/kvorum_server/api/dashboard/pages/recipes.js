// The views of locks, elections and queues.

import { request } from "./api.js";
import { escape, toBase64Url, unescape } from "./bytes.js";
import { element, note, table } from "./dom.js";
import { age, counted, integer } from "./format.js";
import { link, pager, trail, withLease } from "./links.js";
import { queueContent } from "./queues.js";
import { nameSearchForm } from "./search.js";
import { nameElement, preview } from "./text.js";
import { openView } from "./view.js";

const KINDS = {
  lock: "lock", read_write_lock: "read-write lock", semaphore: "semaphore", election: "election",
};

function stateCell({ state, mode, lease }) {
  const text = element("span", { class: state.endsWith("waiting") ? "" : "active" }, mode ? `${state} (${mode})` : state);
  return withLease(text, lease);
}

function contendersContent(recipe) {
  const isElection = recipe.kind === "election";
  const rows = recipe.entries.map((entry) => [
    String(entry.token), stateCell(entry), entry.age === null ? note("unknown") : age(entry),
    element("div", { class: "clamp" }, ...preview(entry)),
  ]);
  const omitted = recipe.count - rows.length;
  return [
    element("p", {}, note(`${KINDS[recipe.kind]} · ${counted(recipe.count, isElection ? "candidate" : "client")}`)),
    ...(rows.length ? [table([">token", "state", "age", isElection ? "value" : "owner"], rows, "contenders stacked")] : []),
    ...(omitted > 0 ? [element("p", {}, note(`and ${integer(omitted)} more`))] : []),
  ];
}

const card = (recipe, content) => element("article", { class: "recipe" },
  element("h3", { class: "clamp" }, nameElement(atob(recipe.name_base64))), ...content);

/**
 * Open `view`, which is "locks", "elections" or "queues". The parameter `match` is a part of a name.
 * `name` is a whole name, and for a queue selects its jobs.
 */
export function openRecipes(parameters, view) {
  const { name = "", match = "", after = "", state = "" } = parameters;
  const query = { view, name_base64: toBase64Url(unescape(name)), match_base64: toBase64Url(unescape(match)) };
  const jobs = {
    load: () => request("api/recipes", { ...query, state, after: after || "0" }),
    render: (queue) => [card(queue, queueContent(queue, state)), pager(view, parameters, queue.next)],
  };
  const names = {
    load: () => request("api/recipes", { ...query, after_base64: toBase64Url(unescape(after)) }),
    render: ({ recipes, next_base64: next, cut }) => [
      ...recipes.map((one) => card(one, one.kind === "queue" ? queueContent(one) : contendersContent(one))),
      ...(recipes.length || cut ? [] : [`No ${name || match ? "matching " : ""}${view} are in use.`]),
      ...(cut ? [element("p", {}, "The search has not finished.")] : []),
      pager(view, parameters, next === null ? null : escape(atob(next)), cut ? "Continue the search" : undefined),
    ],
  };
  return openView({
    isSearch: Boolean(match),
    fixed: [name ? trail(link(view, {}, `All ${view}`), nameElement(unescape(name))) : nameSearchForm(view, { match })],
    ...(view === "queues" && name ? jobs : names),
  });
}
