// The views of locks, elections and queues.

import { request } from "./api.js";
import { escape, nameElement, preview, toBase64Url, unescape } from "./bytes.js";
import { element, note, table } from "./dom.js";
import { counted, duration, integer } from "./format.js";
import { link, pager } from "./links.js";
import { openView, searchForm } from "./view.js";

const KINDS = {
  lock: "lock", read_write_lock: "read-write lock", semaphore: "semaphore", election: "election", queue: "queue",
};

const valueCell = (entry) => element("div", { class: "clamp" }, ...preview(entry));

const withLease = (text, lease) => (lease ? [text, note(" · "), link("leases", { lease }, "lease")] : [text]);

function stateCell({ state, mode, lease }) {
  const text = element("span", { class: state.endsWith("waiting") ? "" : "active" }, mode ? `${state} (${mode})` : state);
  return withLease(text, lease);
}

const age = (one) => `${one.is_older ? "over " : ""}${duration(one.age)}`;

const localTime = (seconds) => new Date(seconds * 1000).toLocaleString("sv"); // as 2027-01-31 12:00:00

// A running job is not marked as healthy, because only its age can show that it hangs.
function jobStateCell(job) {
  const state = element("span", { class: job.state === "failed" ? "failed" : "" }, job.state);
  if (job.due !== null) return [state, ` until ${localTime(job.due)}`];
  const text = job.age === null ? state : element("span", {}, state, ` for ${age(job)}`);
  const worker = job.state === "running" && job.worker ? [element("div", { class: "clamp" }, note(job.worker))] : [];
  return [...withLease(text, job.lease), ...worker];
}

function errorCell({ error, failed_at: time, worker }) {
  if (error === null) return "";
  const origin = time === null ? [] : [note(localTime(time) + (worker ? ` on ${worker}` : ""))];
  return [element("div", { class: "clamp" }, error), ...origin];
}

function jobTable(jobs) {
  const columns = [">job", "state", "value", ">deliveries"];
  const rows = jobs.map((job) => [String(job.token), jobStateCell(job), valueCell(job), integer(job.deliveries)]);
  if (jobs.some((job) => job.error)) {
    columns.push("last error");
    jobs.forEach((job, index) => rows[index].push(errorCell(job)));
  }
  return element("div", { class: "wide" }, table(columns, rows, "jobs"));
}

function queueSummary(queue) {
  const states = ["waiting", "running", "delayed", "failed"].filter((state) => queue[state]);
  const jobs = counted(queue.count + queue.failed, "job");
  const parts = [states.length ? `${jobs}: ${states.map((state) => `${integer(queue[state])} ${state}`).join(", ")}` : jobs];
  if (queue.age !== null) parts.push(`age of the oldest: ${age(queue)}`);
  parts.push(counted(queue.consumers, "waiting consumer"));
  return parts.join(" · ");
}

function card(one) {
  const isQueue = one.kind === "queue";
  const summary = isQueue
    ? queueSummary(one)
    : counted(one.count, one.kind === "election" ? "candidate" : "client");
  const entries = isQueue
    ? jobTable(one.entries)
    : table([">token", "state", one.kind === "election" ? "value" : "owner"],
      one.entries.map((entry) => [String(entry.token), stateCell(entry), valueCell(entry)]));
  const omitted = one.count + (one.failed ?? 0) - one.entries.length;
  return element("article", { class: "recipe" },
    element("h3", { class: "clamp" }, nameElement(atob(one.name_base64))),
    element("p", {}, note(`${KINDS[one.kind]} · ${summary}`)),
    ...(one.entries.length ? [entries] : []),
    ...(omitted > 0 ? [element("p", {}, note(`and ${integer(omitted)} more`))] : []));
}

/** Open `view`, which is "locks", "elections" or "queues". */
export function openRecipes(parameters, view) {
  const { name = "", after = "" } = parameters;
  return openView({
    fixed: [searchForm(view, { name })],
    deniedHint: "Enter a name that you may read.",
    load: () => request("api/recipes",
      { view, name_base64: toBase64Url(unescape(name)), after_base64: toBase64Url(unescape(after)) }),
    render: ({ recipes, next_base64: next }) => [
      ...(recipes.length ? recipes.map(card) : [`No ${view} ${name ? "with this name " : ""}are in use.`]),
      pager(view, parameters, next === null ? null : escape(atob(next))),
    ],
  });
}
