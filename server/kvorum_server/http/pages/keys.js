// The key browser: one level of the key hierarchy, a page at a time.

import { request } from "./api.js";
import { escape, nameElement, preview, toBase64Url, unescape } from "./bytes.js";
import { byId, element, note, table } from "./dom.js";
import { editor } from "./editor.js";
import { integer } from "./format.js";
import { historySection } from "./history.js";
import { link, pager } from "./links.js";
import { openView, searchForm } from "./view.js";

const PAGE_KEYS = 50;
const SEARCH_INTERVAL_MS = 30_000;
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
  return element("p", { class: "breadcrumbs" }, ...crumbs.flatMap((crumb) => [note(" › "), crumb]).slice(1));
}

export function openKeys(parameters) {
  const { prefix = "", delimiter = "/", match = "", after = "" } = parameters;
  const path = unescape(prefix);
  const create = editor("New key");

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
    interval: match ? SEARCH_INTERVAL_MS : undefined,
    fixed: [searchForm("keys", { prefix, delimiter, match }), breadcrumbs(path, delimiter), create.element],
    deniedHint: "Enter a prefix that you may read.",
    load: () => request("api/keys", {
      prefix_base64: toBase64Url(path),
      delimiter_base64: toBase64Url(unescape(delimiter)),
      match_base64: toBase64Url(unescape(match)),
      after_base64: toBase64Url(unescape(after)),
      limit: PAGE_KEYS,
    }),
    render({ items, more, last_base64: last, editable }) {
      create.offer(editable ? { key: path, value: "", revision: 0 } : null);
      const next = more ? escape(atob(last ?? items.at(-1).key_base64).slice(path.length)) : null;
      return [
        items.length ? table(["key", "value", ">revision"], items.map(row), "keys") : `No matching keys${more ? " on this page" : ""}.`,
        pager("keys", parameters, next),
      ];
    },
  });
  byId("view").append(historySection({ prefix_base64: toBase64Url(path) }, delimiter));
  return stop;
}
