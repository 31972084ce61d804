// The views of locks, elections and queues.

import { request } from "./api.js";
import { escape, nameElement, preview, toBase64Url, unescape } from "./bytes.js";
import { element, note, table } from "./dom.js";
import { counted, duration, integer } from "./format.js";
import { href, link, pager } from "./links.js";
import { openView, searchForm } from "./view.js";

const KINDS = {
  lock: "lock", read_write_lock: "read-write lock", semaphore: "semaphore", election: "election",
};
const JOB_STATES = ["waiting", "running", "delayed", "blocked", "failed"];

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
  if (job.state === "failed" && job.group_base64) return [state, note(" · halts its group")];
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

const nameCell = (base64) => (base64 ? element("div", { class: "clamp" }, nameElement(atob(base64))) : "");

function jobTable(jobs) {
  const any = (field) => jobs.some((job) => job[field]);
  const columns = [
    [">job", (job) => String(job.token)],
    ["state", jobStateCell],
    [">deliveries", (job) => integer(job.deliveries)],
    any("group_base64") && ["group", (job) => nameCell(job.group_base64)],
    any("key_base64") && ["key", (job) => nameCell(job.key_base64)],
    ["value", valueCell],
    any("error") && ["last error", errorCell],
  ].filter(Boolean);
  const rows = jobs.map((job) => columns.map(([, cell]) => cell(job)));
  return element("div", { class: "wide" }, table(columns.map(([name]) => name), rows, "jobs"));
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
    { href: href("queues", { name, state: state || undefined }), ...(state === shown ? { "aria-current": "true" } : {}) }, text);
  const states = JOB_STATES.filter((state) => queue[state] || state === shown);
  return element("p", { class: "states" }, choice("", counted(queue.count, "job")),
    ...states.flatMap((state, index) => [index ? ", " : ": ", choice(state, `${integer(queue[state])} ${state}`)]));
}

const card = (recipe, summary, ...content) => element("article", { class: "recipe" },
  element("h3", { class: "clamp" }, nameElement(atob(recipe.name_base64))),
  element("p", {}, note(...summary)), ...content);

/** Return the card of a queue. `state` is as `shown` in `stateFilter`. */
function queueCard(queue, state = null) {
  const name = escape(atob(queue.name_base64));
  const omitted = state === null ? queue.count - queue.entries.length : 0;
  return card(queue, queueSummary(queue), stateFilter(queue, name, state),
    ...(queue.entries.length ? [jobTable(queue.entries)] : []),
    ...(omitted > 0 ? [element("p", {}, link("queues", { name }, `and ${integer(omitted)} more`))] : []));
}

function contendersCard(one) {
  const isElection = one.kind === "election";
  const rows = one.entries.map((entry) => [String(entry.token), stateCell(entry), valueCell(entry)]);
  const omitted = one.count - rows.length;
  return card(one, [`${KINDS[one.kind]} · ${counted(one.count, isElection ? "candidate" : "client")}`],
    ...(rows.length ? [table([">token", "state", isElection ? "value" : "owner"], rows)] : []),
    ...(omitted > 0 ? [element("p", {}, note(`and ${integer(omitted)} more`))] : []));
}

/** Open `view`, which is "locks", "elections" or "queues". The name of a queue selects its jobs. */
export function openRecipes(parameters, view) {
  const { name = "", after = "", state = "" } = parameters;
  const query = { view, name_base64: toBase64Url(unescape(name)) };
  const jobs = {
    load: () => request("api/recipes", { ...query, state, after: after || "0" }),
    render: (queue) => [queueCard(queue, state), pager(view, parameters, queue.next)],
  };
  const names = {
    load: () => request("api/recipes", { ...query, after_base64: toBase64Url(unescape(after)) }),
    render: ({ recipes, next_base64: next }) => [
      ...recipes.map((one) => (one.kind === "queue" ? queueCard(one) : contendersCard(one))),
      ...(recipes.length ? [] : [`No ${view} ${name ? "with this name " : ""}are in use.`]),
      pager(view, parameters, next === null ? null : escape(atob(next))),
    ],
  };
  return openView({
    fixed: [searchForm(view, { name })],
    deniedHint: "Enter a name that you may read.",
    ...(view === "queues" && name ? jobs : names),
  });
}
