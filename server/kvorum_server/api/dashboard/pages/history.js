// The retained changes of a key, or of the keys under a prefix.

import { request } from "./api.js";
import { escape, fromText } from "./bytes.js";
import { button, element, note, onRefresh, table, update } from "./dom.js";
import { counted, dateTime, integer } from "./format.js";
import { link } from "./links.js";
import { nameElement, preview } from "./text.js";

export const timeOf = ({ time }) => (time === null ? note("unknown") : dateTime(time));

export function author({ time, user, expired }) {
  if (time === null) return note("unknown");
  if (expired) return note("expired");
  return user ? nameElement(fromText(user)) : note("anonymous");
}

function row(change, delimiter, showsKey) {
  const key = atob(change.key_base64);
  const { revision, kind, count, spans, signature } = change;
  const target = count ? ["change", { prefix: escape(key), delimiter, spans, signature }] : ["key", { key: escape(key), delimiter, revision }];
  const value = kind === "put" ? element("div", { class: "clamp" }, ...preview(change)) : note("deleted");
  return [
    link(...target, integer(revision)),
    timeOf(change),
    author(change),
    ...(showsKey ? [element("div", { class: "clamp" }, nameElement(key), count ? note("*") : "")] : []),
    count ? link(...target, `${kind === "delete" ? "deleted" : "changed"} ${counted(count, "key")}`) : value,
  ];
}

/** Create the history section. It loads on request, because a node may have to search all retained changes. */
export function historySection(query, delimiter) {
  const isPrefix = "prefix_base64" in query;
  const opener = button(isPrefix ? "Show recent changes" : "Show history", load);
  const changes = element("div", { id: "history" });
  let loads = 0;

  function listing({ events, more, cut }) {
    const columns = [">revision", "time", "author", ...(isPrefix ? ["key"] : []), "value"];
    const rows = events.map((one) => row(one, delimiter, isPrefix));
    return [
      rows.length ? table(columns, rows, "history stacked") : "No changes found.",
      ...(cut ? [element("p", { class: "failure" }, "The search timed out, so the last bulk change may be incomplete.")] : []),
      element("p", {}, note(more ? "kvorum history lists the older versions." : "Compaction discards old versions.")),
    ];
  }

  async function load() {
    const own = (loads += 1);
    opener.textContent = "Refresh";
    if (changes.hasChildNodes()) changes.className = "stale";
    else changes.append("Loading …");
    const content = await request("api/history", { ...query, fold: "" }).then(listing,
      (error) => [element("p", { class: "failure" }, `Cannot load the history: ${error.message}.`)]);
    if (own !== loads) return;
    changes.className = "";
    update(changes, ...content);
  }

  onRefresh(changes, () => loads && load());
  return element("section", {}, element("h2", {}, "History"), opener, changes);
}
