// The key browser: one level of the key hierarchy, a page at a time.

import { request } from "./api.js";
import { escape, toBase64Url, unescape } from "./bytes.js";
import { byId, checkbox, element, note, table } from "./dom.js";
import { editor } from "./editor.js";
import { integer } from "./format.js";
import { historySection } from "./history.js";
import { link, pager, trail } from "./links.js";
import { nameSearchForm } from "./search.js";
import { nameElement, preview } from "./text.js";
import { openView } from "./view.js";
import { limitsNote, mayReadAll, viewer } from "./viewer.js";

const PAGE_KEYS = 50;
const BREADCRUMBS_MAX = 20;

/** Return links to the levels above `path`, followed by its last part. `delimiter` is escaped. */
export function breadcrumbs(path, delimiter = "/") {
  const separator = unescape(delimiter);
  const crumbs = [link("keys", { delimiter }, "All keys")];
  let start = 0;
  for (let count = 0; separator && count < BREADCRUMBS_MAX; count += 1) {
    const index = path.indexOf(separator, start);
    if (index < 0) break;
    const end = index + separator.length;
    crumbs.push(link("keys", { prefix: escape(path.slice(0, end)), delimiter }, nameElement(path.slice(start, end))));
    start = end;
  }
  if (start < path.length) crumbs.push(nameElement(path.slice(start)));
  return trail(...crumbs);
}

export function openKeys(parameters) {
  const { prefix = "", delimiter = "/", match = "", wildcards = "", after = "" } = parameters;
  const path = unescape(prefix);
  const create = editor(path, true);
  const search = nameSearchForm("keys", { prefix, delimiter, match },
    { wildcards: checkbox("wildcards", Boolean(wildcards), "Match the whole name after the prefix, with *, ? and [abc].") });

  function row(entry) {
    const key = atob(entry.key_base64);
    const name = nameElement(key.slice(path.length) || key);
    if (entry.is_prefix)
      return [element("b", { class: "clamp" }, link("keys", { prefix: escape(key), delimiter }, name)), note("prefix"), ""];
    return [
      element("div", { class: "clamp" }, link("key", { key: escape(key), delimiter }, name)),
      element("div", { class: "clamp" }, ...(entry.lease ? [element("span", { class: "tag" }, "TTL")] : []), ...preview(entry)),
      integer(entry.revision),
    ];
  }

  const stop = openView({
    isSearch: Boolean(match),
    fixed: [search, breadcrumbs(path, delimiter), ...limitsNote("read", viewer.readable, path), create.element],
    load: () => request("api/keys", {
      prefix_base64: toBase64Url(path),
      delimiter_base64: toBase64Url(unescape(delimiter)),
      match_base64: toBase64Url(unescape(match)),
      after_base64: toBase64Url(unescape(after)),
      wildcards,
      limit: PAGE_KEYS,
    }),
    render({ items, more, cut, last_base64: last }) {
      create.offer({ value: "", revision: 0 });
      const next = more ? escape(atob(last ?? items.at(-1).key_base64).slice(path.length)) : null;
      return [
        items.length ? table(["key", "value", ">revision"], items.map(row), "keys stacked") : `No matching keys${cut ? " so far" : ""}.`,
        ...(cut ? [element("p", {}, "The search has not finished. It reached ", nameElement(atob(last)))] : []),
        pager("keys", parameters, next, cut ? "Continue the search" : undefined),
      ];
    },
  });
  if (mayReadAll(path)) byId("view").append(historySection({ prefix_base64: toBase64Url(path) }, delimiter));
  return stop;
}
