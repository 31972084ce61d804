// The view of a bulk change, such as a prefix delete.

import { request } from "./api.js";
import { escape, toBase64Url, unescape } from "./bytes.js";
import { confirmed, failure, success } from "./confirm.js";
import { button, byId, definitions, element, note, table, update } from "./dom.js";
import { counted } from "./format.js";
import { author, timeOf } from "./history.js";
import { breadcrumbs } from "./keys.js";
import { link, pager } from "./links.js";
import { nameElement, plainName, preview } from "./text.js";
import { readOnlyNote, viewer } from "./viewer.js";

const TIMEOUT_MS = 600_000;

function row({ key_base64: encoded, values }, delimiter) {
  const key = atob(encoded);
  return [
    element("div", { class: "clamp" }, link("key", { key: escape(key), delimiter }, nameElement(key))),
    ...values.map((value, index) => (value ? element(index ? "ins" : "del", { class: "clamp" }, ...preview(value)) : note("absent"))),
  ];
}

/** Return a table that accounts for all keys, because the sample shows only one page of them. */
function folderTable({ folders, count }) {
  const rows = folders.map((folder) => [
    folder.prefix_base64 ? nameElement(atob(folder.prefix_base64)) : note("top level"), counted(folder.count, "key"),
  ]);
  const others = folders.reduce((rest, folder) => rest - folder.count, count);
  if (others) rows.push([note("other folders"), counted(others, "key")]);
  return table(["folder", ">changed"], rows, "folders");
}

/** Return all keys of a series: separate writes that are grouped only by author, time and folder. */
function seriesKeys({ keys_base64: keys }) {
  if (!keys) return [];
  return [
    element("p", {}, "These were separate writes, so some may be unrelated. The undo writes only these keys:"),
    element("pre", { class: "series", tabindex: "0" }, keys.map((key) => plainName(atob(key)) ?? escape(atob(key))).join("\n")),
  ];
}

/** Return sentences about the keys that an undo does not write. */
const skipped = ({ undone, conflicts, leased }, verb) => [
  undone ? `Already undone: ${counted(undone, "key")}. ` : "",
  conflicts ? `${verb} ${counted(conflicts, "key")} with a later write. ` : "",
  leased ? `${verb} ${counted(leased, "key")} with a TTL or a lease. ` : "",
].join("");

export function openChange(parameters) {
  const { prefix = "", delimiter, spans, signature, after = "0" } = parameters;
  const query = { prefix_base64: toBase64Url(unescape(prefix)), delimiter_base64: toBase64Url(unescape(delimiter ?? "")), spans, signature, after };
  const send = (method) => request("api/change", query, { method, signal: AbortSignal.timeout(TIMEOUT_MS) });
  const section = element("section", { id: "change" }, "Loading …");
  const actions = element("div", { class: "buttons" });
  const outcome = element("div", { role: "status" });

  async function undo({ count, deleted, folders }) {
    const scope = folders.length > 1 ? " in several folders" : "";
    const effect = count === deleted ? "The deleted keys are restored." : "Changed and deleted keys get their earlier values. Created keys are deleted.";
    const ttls = "Keys that had a TTL get their remaining time, unless they would have expired.";
    if (!await confirmed(`Undo the change of ${counted(count, "key")}${scope}?`, "Undo",
      element("p", {}, `${effect} ${ttls} Keys that were written again, left a lease, or were created with a TTL are skipped.`))) return;
    actions.hidden = true;
    update(outcome, element("p", {}, "Undoing …"));
    try {
      const result = await send("DELETE");
      // If the browser has resent the request, its first attempt has reverted the keys that count as already undone.
      update(outcome, success(result.reverted ? `Reverted ${counted(result.reverted, "key")}. ` : "No keys are left to revert. ",
        skipped(result, "Skipped"), link("keys", { prefix, delimiter }, "Show the keys")));
    } catch (error) {
      actions.hidden = false;
      update(outcome, failure(`The undo stopped: ${error.message}. Some keys may have been reverted; it is safe to retry.`));
    }
  }

  function show(change) {
    const { first, sample, count, deleted, undone, conflicts } = change;
    if (undone || conflicts) outcome.append(element("p", {}, skipped(change, "An undo skips")));
    if (undone + conflicts < count) {
      const isAllowed = viewer.editing && change.may_write;
      actions.append(isAllowed ? button("Undo this change", () => undo(change)) : readOnlyNote("all of these keys"));
    }
    section.replaceChildren(
      element("h2", {}, `${count === deleted ? "Deleted" : "Changed"} ${counted(count, "key")}`),
      element("dl", { class: "facts" }, ...definitions({ time: timeOf(first), author: author(first) })),
      actions, outcome, folderTable(change), table(["key", "before", "after"], sample.map((one) => row(one, delimiter)), "sample stacked"),
      pager("change", parameters, change.next), ...seriesKeys(change));
  }

  byId("view").append(breadcrumbs(unescape(prefix), delimiter), section);
  send("GET").then(show, (error) => update(section, failure(`Cannot load this change: ${error.message}.`)));
}
