// Stores the current view and its parameters in the URL fragment, as #/keys?prefix=app/.

import { element, note } from "./dom.js";
import { isCut, preview } from "./text.js";

const EARLIER_PAGES_MAX = 100;

export function href(view, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value !== undefined));
  return `#/${view}${query.size ? "?" : ""}${query}`;
}

export const link = (view, parameters, ...children) =>
  element("a", { href: href(view, parameters) }, ...children);

export const withLease = (text, lease) => (lease ? [text, note(" · "), link("leases", { lease }, "lease")] : [text]);

/** Return the start of the value of a job or client, with a link to the rest. `recipe` has the parameters of its page in `view`. */
export const valueCell = (view, recipe, entry) => [
  element("div", { class: "clamp" }, ...preview(entry)),
  ...(isCut(entry) ? [link(view, { ...recipe, token: entry.token }, "Show the whole value")] : []),
];

/** Return the view and the parameters in the URL, or the view `fallback` if it names none. */
export function currentView(fallback) {
  const fragment = location.hash.slice(1);
  const [, view, query] = fragment.match(/^\/(cluster|change|keys?|locks|elections|queues|leases)(?:\?(.*))?$/) ?? [];
  return view ? [view, Object.fromEntries(new URLSearchParams(query))] : [fallback, {}];
}

/** Return a line of `crumbs`, which lead from the top of a hierarchy to the current view. */
export const trail = (...crumbs) =>
  element("p", { class: "breadcrumbs" }, ...crumbs.flatMap((crumb) => [note(" › "), crumb]).slice(1));

/**
 * Return the paging links of a listing. `next` is the `after` parameter of the next page, or null.
 * A node lists only forwards, so the parameter `back` has the `after` of the earlier pages, one per line.
 */
export function pager(view, parameters, next, nextLabel = "Next page") {
  const { after, back } = parameters;
  const earlier = back?.split("\n") ?? [];
  const page = (label, start, before) => link(view,
    { ...parameters, after: start || undefined, back: before.length ? before.slice(-EARLIER_PAGES_MAX).join("\n") : undefined }, label);
  return element("p", { class: "pager" },
    ...(after ? [page("First page", "", [])] : []),
    ...(earlier.length ? [page("Previous page", earlier.at(-1), earlier.slice(0, -1))] : []),
    ...(next === null ? [] : [page(nextLabel, next, [...earlier, after ?? ""])]));
}
