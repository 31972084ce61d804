// The retained changes of a key, or of the keys under a prefix.

import { request } from "./api.js";
import { escape, fromText, nameElement, preview } from "./bytes.js";
import { element, note, table, update } from "./dom.js";
import { integer } from "./format.js";
import { link } from "./links.js";

const TIME = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "long" });

function author({ time, user, expired }) {
  if (time === null) return note("unknown");
  if (expired) return note("expired");
  return user ? nameElement(fromText(user)) : note("anonymous");
}

function row(change, delimiter, showsKey) {
  const key = atob(change.key_base64);
  const isPut = change.kind === "put";
  // A delete links to the value that it removed.
  const version = { key: escape(key), delimiter, revision: change.revision - (isPut ? 0 : 1) };
  return [
    link("key", version, integer(change.revision)),
    change.time === null ? note("unknown") : TIME.format(new Date(change.time)),
    author(change),
    ...(showsKey ? [element("div", { class: "clamp" }, nameElement(key))] : []),
    isPut ? element("div", { class: "clamp" }, ...preview(change)) : note("deleted"),
  ];
}

/** Create the history section. It loads on request, because a node must search all retained changes. */
export function historySection(query, delimiter) {
  const isPrefix = "prefix_base64" in query;
  const button = element("button", {}, isPrefix ? "Show recent changes" : "Show history");
  const changes = element("div", { id: "history", class: "wide" });
  button.addEventListener("click", async () => {
    update(changes, "Loading …");
    try {
      const { events, more } = await request("api/history", query);
      const columns = [">revision", "time", "author", ...(isPrefix ? ["key"] : []), "value"];
      const rows = events.map((one) => row(one, delimiter, isPrefix));
      update(changes, rows.length ? table(columns, rows, "history") : "No retained versions.",
        element("p", {}, note(more ? "kvorum history lists the older versions." : "Compaction discards old versions.")));
    } catch (error) {
      update(changes, element("p", { class: "failure" }, `Cannot load the history: ${error.message}.`));
    }
  });
  return element("section", {}, element("h2", {}, "History"), button, changes);
}
