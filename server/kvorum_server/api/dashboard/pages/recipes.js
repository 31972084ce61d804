// The views of locks, elections and queues.

import { request } from "./api.js";
import { escape, toBase64Url, unescape } from "./bytes.js";
import { element, note, table } from "./dom.js";
import { age, counted, integer } from "./format.js";
import { link, pager, trail, valueCell, withLease } from "./links.js";
import { queueContent } from "./queues.js";
import { nameSearchForm } from "./search.js";
import { formatted, marked, nameElement } from "./text.js";
import { openView } from "./view.js";

const KINDS = {
  lock: "lock", read_write_lock: "read-write lock", semaphore: "semaphore", election: "election",
};
const SEMAPHORE_NOTE = "The cluster does not store the number of permits. With N permits, the first N clients hold one, and the others wait.";

/** Return the state of the client at `position` in its wait queue, counted from 1. */
function stateCell({ state, mode, lease }, position) {
  if (state === "holding or waiting") return withLease(`holding if permits ≥ ${integer(position)}`, lease);
  return withLease(element("span", { class: state === "waiting" ? "" : "active" }, mode ? `${state} (${mode})` : state), lease);
}

/** Return the content of the card of a lock or election. Unless the card `isPaged`, it links to the omitted clients. */
function contendersContent(view, { kind, name_base64: name, count, entries, ahead = 0 }, isPaged) {
  const isElection = kind === "election";
  const own = { name: escape(atob(name)), kind };
  const rows = entries.map((entry, index) => [
    String(entry.token), stateCell(entry, ahead + index + 1), entry.age === null ? note("unknown") : age(entry), valueCell(view, own, entry),
  ]);
  const omitted = isPaged ? 0 : count - rows.length;
  return [
    element("p", {}, note(`${KINDS[kind]} · ${counted(count, isElection ? "candidate" : "client")}`)),
    ...(kind === "semaphore" && count > 1 ? [element("p", {}, note(SEMAPHORE_NOTE))] : []),
    ...(rows.length ? [table([">token", "state", "age", isElection ? "value" : "owner"], rows, "contenders stacked")] : []),
    ...(omitted > 0 ? [element("p", {}, link(view, own, `and ${integer(omitted)} more`))] : []),
  ];
}

const card = (recipe, content) => element("article", { class: "recipe", "data-key": `${recipe.kind} ${recipe.name_base64}` },
  element("h3", { class: "clamp" }, nameElement(atob(recipe.name_base64))), ...content);

const wholeValue = (encoded) => element("pre", { id: "value", tabindex: "0" }, ...marked(formatted(atob(encoded)).text));

/**
 * Open `view`, which is "locks", "elections" or "queues". The parameter `match` is a part of a name,
 * and `name` is a whole name. `name` and `kind` select the jobs or clients of one recipe, and with
 * `token` the value of one of them.
 */
export function openRecipes(parameters, view) {
  const isQueue = view === "queues";
  const { name = "", kind = isQueue ? "queue" : "", token = "", match = "", after = "", state = "" } = parameters;
  const query = { view, name_base64: toBase64Url(unescape(name)), match_base64: toBase64Url(unescape(match)) };
  const all = link(view, {}, `All ${view}`);
  if (name && kind && token) {
    return openView({
      fixed: [trail(all, link(view, { name, kind }, nameElement(unescape(name))), `${isQueue ? "job" : "token"} ${token}`)],
      load: () => request("api/recipes", { ...query, kind, token }),
      render: ({ value_base64: value }) => [value === null ? `This ${isQueue ? "job" : "client"} is no longer in the queue.` : wholeValue(value)],
    });
  }
  const entries = {
    load: () => request("api/recipes", { ...query, kind, state, after: after || "0" }),
    render: (one) => [card(one, isQueue ? queueContent(one, state) : contendersContent(view, one, true)), pager(view, parameters, one.next)],
  };
  const names = {
    load: () => request("api/recipes", { ...query, after_base64: toBase64Url(unescape(after)) }),
    render: ({ recipes, next_base64: next, cut }) => [
      ...recipes.map((one) => card(one, isQueue ? queueContent(one) : contendersContent(view, one, false))),
      ...(recipes.length || cut ? [] : [`No ${name || match ? "matching " : ""}${view} are in use.`]),
      ...(cut ? [element("p", {}, "The search has not finished.")] : []),
      pager(view, parameters, next === null ? null : escape(atob(next)), cut ? "Continue the search" : undefined),
    ],
  };
  return openView({
    isSearch: Boolean(match),
    fixed: [name ? trail(all, nameElement(unescape(name))) : nameSearchForm(view, { match })],
    ...(name && kind ? entries : names),
  });
}
