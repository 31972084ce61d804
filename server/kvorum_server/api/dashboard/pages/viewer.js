// The user and the user's permissions. They decide what the page offers; the node enforces them.

import { request } from "./api.js";
import { escape } from "./bytes.js";
import { element, note } from "./dom.js";
import { link } from "./links.js";
import { poll } from "./poller.js";
import { nameElement } from "./text.js";

/** `readable` and `editable` are sorted ranges of keys, as [start, end]. An end of null is unbounded. */
export const viewer = { user: "", number: "", status: false, editing: false, readable: [], editable: [] };

function prefixEnd(prefix) {
  const stem = prefix.replace(/\xff+$/, "");
  return stem ? stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1) : null;
}

// Keys that start with a zero byte are internal.
const rangeOfPrefix = (prefix) => [prefix || "\x01", prefixEnd(prefix)];

function rangesOf(encodedBounds) {
  const bounds = encodedBounds.map((bound) => atob(bound));
  return bounds.flatMap((start, index) => (index % 2 ? [] : [[start, bounds[index + 1] ?? null]]));
}

/** Return the parts of `ranges` that are within one other range. */
const within = (ranges, [first, last]) => ranges
  .map(([start, end]) => [start > first ? start : first, last === null || (end !== null && end < last) ? end : last])
  .filter(([start, end]) => end === null || start < end);

const covers = (ranges, [first, last]) => within(ranges, [first, last]).some(([start, end]) => start === first && end === last);

export const mayReadAll = (prefix) => covers(viewer.readable, rangeOfPrefix(prefix));

export const mayEdit = (key) => viewer.editing && covers(viewer.editable, [key, `${key}\0`]);

export const mayEditAny = (prefix) => viewer.editing && within(viewer.editable, rangeOfPrefix(prefix)).length > 0;

function describeRange([start, end]) {
  if (end === prefixEnd(start)) return [link("keys", { prefix: escape(start) }, nameElement(start)), "*"];
  if (end === `${start}\0`) return [link("key", { key: escape(start) }, nameElement(start))];
  return ["the keys from ", nameElement(start), ...(end === null ? [] : [" to before ", nameElement(end)])];
}

/** Return a paragraph that names the `ranges` in which the user may `verb`, unless they cover `prefix`. */
export function limitsNote(verb, ranges, prefix) {
  if (covers(ranges, rangeOfPrefix("")) || covers(ranges, rangeOfPrefix(prefix))) return [];
  if (!ranges.length) return [element("p", { class: "limits" }, note(`Your roles may not ${verb} any key.`))];
  const names = ranges.flatMap((range) => [", ", ...describeRange(range)]).slice(1);
  return [element("p", { class: "limits" }, note(`Your roles may ${verb} only `, ...names))];
}

/** Return a paragraph that explains why `subject` cannot be edited, and how to change that. */
export const readOnlyNote = (subject) => element("p", { class: "read-only" }, viewer.editing
  ? note(`Read-only: your roles may not write ${subject}.`)
  : note("This dashboard is read-only. To edit keys, restart the node or ", element("code", {}, "kvorum up"), " with ",
    element("code", { class: "option" }, "--dashboard-editing on"), "."));

/** Keep `viewer` up to date. Call `changed` when it is first known, and after each change. Return a stop function. */
export function pollViewer(changed, failFirst) {
  let known = null;
  return poll({
    load: () => request("api/viewer"),
    show(response) {
      if (JSON.stringify(response) === known) return;
      known = JSON.stringify(response);
      const { user, number, status, editing } = response;
      const readable = rangesOf(response.reads_base64);
      // Each write of the dashboard compares the key's revision, which requires permission to read.
      const editable = rangesOf(response.writes_base64).flatMap((range) => within(readable, range));
      Object.assign(viewer, { user, number, status, editing, readable, editable });
      changed();
    },
    fail: (error) => known === null && failFirst(error),
  }).stop;
}
