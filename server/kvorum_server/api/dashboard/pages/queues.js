// Shows a queue with its jobs.

import { escape } from "./bytes.js";
import { element, note, table, timeElement } from "./dom.js";
import { age, counted, integer } from "./format.js";
import { href, link, valueCell, withLease } from "./links.js";
import { marked, nameElement } from "./text.js";

const JOB_STATES = ["waiting", "running", "delayed", "blocked", "failed"];

/** Format a time as 2027-01-31 12:00:00. A narrow column may break it only after the date. */
function localTime(seconds) {
  const [date, time] = new Date(seconds * 1000).toLocaleString("sv").split(" ");
  return element("span", {}, timeElement(date), " ", timeElement(time));
}

// A running job is not marked as healthy, because only its age can show that it hangs.
function jobStateCell(job) {
  const state = element("span", { class: job.state === "failed" ? "failed" : "" }, job.state);
  if (job.state === "failed" && job.group_base64) return [state, note(" · halts its group")];
  if (job.due !== null) return [state, " until ", localTime(job.due)];
  const text = job.age === null ? state : element("span", {}, state, ` for ${age(job)}`);
  const worker = job.state === "running" && job.worker ? [element("div", { class: "clamp" }, note(...marked(job.worker)))] : [];
  return [...withLease(text, job.lease), ...worker];
}

function errorCell({ error, is_error_cut: isCut, failed_at: time, worker }) {
  if (error === null) return "";
  const origin = time === null ? [] : [note(localTime(time), ...marked(worker ? ` on ${worker}` : ""))];
  const mark = isCut ? [element("div", {}, note("… truncated: a queue stores only the start of a long error"))] : [];
  return [element("div", { class: "clamp error" }, ...marked(error)), ...mark, ...origin];
}

const nameCell = (base64) => (base64 ? element("div", { class: "clamp" }, nameElement(atob(base64))) : "");

function jobTable(name, jobs) {
  const any = (field) => jobs.some((job) => job[field]);
  const columns = [
    [">job", (job) => String(job.token)],
    ["state", jobStateCell],
    [">deliveries", (job) => integer(job.deliveries)],
    any("group_base64") && ["group", (job) => nameCell(job.group_base64)],
    any("key_base64") && ["key", (job) => nameCell(job.key_base64)],
    ["value", (job) => valueCell("queues", { name }, job)],
    any("error") && ["last error", errorCell],
  ].filter(Boolean);
  const rows = jobs.map((job) => columns.map(([, cell]) => cell(job)));
  return table(columns.map(([label]) => label), rows, "jobs stacked");
}

function queueSummary(queue) {
  const parts = ["queue"];
  if (queue.paused) parts.push(element("strong", { class: "paused" }, "paused"));
  if (queue.halted) parts.push(element("strong", { class: "failed" }, counted(queue.halted, "halted group")));
  if (queue.age !== null) parts.push(`age of the oldest: ${age(queue)}`);
  parts.push(counted(queue.consumers, "waiting consumer"));
  return parts.flatMap((part) => [" · ", part]).slice(1);
}

/** Return a link to the jobs in each state. `shown` is the selected state, "" for all, or null. */
function stateFilter(queue, name, shown) {
  const choice = (state, text) => element("a",
    { href: href("queues", { name, state: state || undefined }), "data-key": state, ...(state === shown ? { "aria-current": "true" } : {}) }, text);
  const states = JOB_STATES.filter((state) => queue[state] || state === shown);
  return element("p", { class: "states" }, choice("", counted(queue.count, "job")),
    ...states.flatMap((state, index) => [index ? ", " : ": ", choice(state, `${integer(queue[state])} ${state}`)]));
}

/** Return the content of a queue's card. `state` is as `shown` in `stateFilter`. */
export function queueContent(queue, state = null) {
  const name = escape(atob(queue.name_base64));
  const omitted = state === null ? queue.count - queue.entries.length : 0;
  return [
    element("p", {}, note(...queueSummary(queue))),
    stateFilter(queue, name, state),
    ...(queue.entries.length ? [jobTable(name, queue.entries)] : []),
    ...(omitted > 0 ? [element("p", {}, link("queues", { name }, `and ${integer(omitted)} more`))] : []),
  ];
}
