// Polls the cluster overview, and shows its problems, nodes, partitions and transactions.

import { request } from "./api.js";
import { byId, element, table, timeElement, update } from "./dom.js";
import { dateTime, duration, integer } from "./format.js";
import { showNodes } from "./nodes.js";
import { showPartitions } from "./partitions.js";
import { poll } from "./poller.js";

const TIMEOUT_MS = 5000;
const ISO_TIME = /(\d{4}-\d\d-\d\dT[\d:.]+\+00:00)/;

let latest = { nodes: [] };
let updatedAt = Date.now();

const withWholeTimes = (text) => text.split(ISO_TIME).map((part, index) => (index % 2 ? timeElement(part) : part));

/** Show `problems`. Each `remedy` is a string or an array of elements and strings. */
function showProblems(problems) {
  const lines = problems.map(({ severity, text, remedy }) =>
    element("li", { class: severity }, element("b", {}, severity), ...withWholeTimes(text),
      ...(remedy.length ? [element("p", {}, ...[remedy].flat())] : [])));
  update(byId("problems"), ...(lines.length ? lines : [element("li", {}, "No problems found.")]));
}

function transactionTable({ transactions, transactions_refusal: denial }) {
  if (transactions === null) return denial || "Unavailable while a partition has no leader.";
  if (!transactions.length) return "None.";
  return table(["transaction", "outcome", "age", "partitions", ">locks"], transactions.map((one) => [
    element("code", {}, one.id), one.outcome, duration(one.age_seconds), one.partitions.join(" "),
    integer(one.locks),
  ]), "stacked");
}

const archiveLag = ({ location: where, lag_seconds: lag }) =>
  `Continuous backup${where ? ` to ${where}` : ""}: ${duration(lag)} behind.`;

const undoReach = ({ undo_since: since }) => (since ? [" Undo reaches back to ", timeElement(dateTime(since)), "."] : []);

function show(cluster) {
  update(byId("about"), cluster.cluster
    ? `cluster ${cluster.cluster.slice(0, 8)} · ${cluster.protocol} · feature level ${cluster.level}`
    : "not in a cluster yet");
  byId("age").textContent = "";
  byId("cluster").className = "";
  showProblems(cluster.problems);
  update(byId("tolerance"), `Fault tolerance: ${cluster.fault_tolerance.text}.`, ...undoReach(cluster));
  update(byId("archive"), (cluster.archives ?? []).map(archiveLag).join(" "));
  showNodes(cluster.nodes);
  showPartitions(cluster.partitions, cluster.nodes.map((node) => node.name));
  update(byId("transactions"), transactionTable(cluster));
  [latest, updatedAt] = [cluster, Date.now()];
}

/** Remove the overview, which the user may not see. */
export function hideCluster() {
  latest = { nodes: [] };
  showNodes([]);
  for (const id of ["about", "age", "tolerance", "archive", "partitions", "transactions"]) update(byId(id));
  byId("cluster").className = "denied";
  update(byId("problems"), element("li", {}, "The cluster's status is hidden, because none of your roles has the capability status."));
}

function fail(error) {
  if (error.status === 403) return hideCluster();
  byId("age").textContent = `last updated ${duration((Date.now() - updatedAt) / 1000)} ago`;
  byId("cluster").className = "stale";
  byId("tolerance").textContent = "Fault tolerance: unknown.";
  byId("archive").textContent = "";
  showNodes(latest.nodes.map((node) => ({ ...node, state: "unknown", answers: false })));
  const others = latest.nodes.filter((node) => node.answers && node.address !== location.host)
    .flatMap(({ address }) => [" ", element("a", { href: `${location.protocol}//${address}/` }, address)]);
  return showProblems([{
    severity: "critical",
    text: `${location.host}, which served this page, is not responding.`,
    remedy: others.length ? ["Try another node:", ...others] : "",
  }]);
}

/** Start polling, and return a stop function. */
export const pollCluster = () =>
  poll({ load: () => request("api/cluster", {}, { signal: AbortSignal.timeout(TIMEOUT_MS) }), show, fail }).stop;
