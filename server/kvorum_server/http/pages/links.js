// Stores the current view and its parameters in the URL fragment, as #/keys?prefix=app/.

import { element } from "./dom.js";

export function href(view, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value !== undefined));
  return `#/${view}${query.size ? "?" : ""}${query}`;
}

export const link = (view, parameters, ...children) =>
  element("a", { href: href(view, parameters) }, ...children);

/** Return the view and the parameters in the URL. */
export function currentView() {
  const fragment = location.hash.slice(1);
  const [, view, query] = fragment.match(/^\/(cluster|change|keys?|locks|elections|queues|leases)(?:\?(.*))?$/) ?? [];
  return view ? [view, Object.fromEntries(new URLSearchParams(query))] : ["cluster", {}];
}

/** Return the paging links of a listing. `next` is the `after` parameter of the next page, or null. */
export const pager = (view, parameters, next) => element("p", { class: "pager" },
  ...(parameters.after ? [link(view, { ...parameters, after: undefined }, "First page")] : []),
  ...(next === null ? [] : [link(view, { ...parameters, after: next }, "Next page")]));
