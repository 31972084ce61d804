// Polls this node for the cluster overview every two seconds and renders it. User data is always
// inserted as text, never as markup.
"use strict";

const POLL_MS = 2000;
const PATIENCE_MS = 5000;
const HISTORY_SECONDS = 600;
const KEYS_MAX = 100;
const SVG = "http://www.w3.org/2000/svg";

const part = (id) => document.getElementById(id);

/** Create an element with attributes and children. Strings are inserted as text. */
function element(name, attributes = {}, ...children) {
  const made = name.startsWith("svg:")
    ? document.createElementNS(SVG, name.slice(4))
    : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children);
  return made;
}

// --- Formatting ---

const whole = new Intl.NumberFormat("en");

function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  let unit = 0;
  while (bytes >= 1000 && unit < units.length - 1) [bytes, unit] = [bytes / 1000, unit + 1];
  return `${unit ? bytes.toFixed(1) : bytes} ${units[unit]}`;
}

function duration(seconds) {
  for (const [length, unit] of [[86400, "d"], [3600, "h"], [60, "min"]])
    if (seconds >= 2 * length) return `${Math.floor(seconds / length)} ${unit}`;
  return `${Math.floor(seconds)} s`;
}

const milliseconds = (value) => `${value < 10 ? value.toFixed(1) : whole.format(Math.round(value))} ms`;

/** Return a node's colour from its position in the list of names. Red is reserved for errors. */
function colour(name, names) {
  const place = names.indexOf(name);
  return place < 0 ? "var(--critical)" : `hsl(${40 + ((172 + place * 111) % 290)} 60% 50%)`;
}

// --- Health ---

function showProblems(problems) {
  const lines = problems.map((problem) =>
    element("li", { class: problem.severity },
      element("b", {}, problem.severity), problem.text,
      ...(problem.remedy ? [element("p", {}, problem.remedy)] : [])));
  replace("problems", lines.length ? lines : [element("li", {}, "No problems found.")]);
}

/** Update the element only if it changed, so that screen readers announce only changes. */
function replace(id, children) {
  const now = element("div", {}, ...children);
  if (part(id).innerHTML !== now.innerHTML) part(id).replaceChildren(...now.childNodes);
}

// --- Nodes ---

function showNodes(nodes) {
  replace("nodes", nodes.map((node) => {
    const title = element("h3", {}, node.name, element("span", {}, node.address),
      element("span", { class: "state" }, node.answers ? "up" : "not responding"));
    if (!node.answers) return element("article", { class: "node silent" }, title);
    const facts = {
      leads: `${node.leads} of ${node.holds}`,
      lag: `${whole.format(node.lag_entries)} entries`,
      disk: size(node.disk_bytes),
      free: size(node.disk_free_bytes),
      clients: whole.format(node.clients),
      watches: whole.format(node.watches),
      version: node.version,
      up: duration(node.uptime_seconds),
      ...(node.zone ? { zone: node.zone } : {}),
    };
    const list = Object.entries(facts).flatMap(([name, value]) =>
      [element("dt", {}, name), element("dd", {}, value)]);
    return element("article", { class: "node" }, title, element("dl", {}, ...list), ...charts(node));
  }));
}

function charts(node) {
  const latest = node.activity.at(-1);
  if (!latest) return [];
  const times = latest.slow_ms
    ? `median ${milliseconds(latest.median_ms)}, p99 ${milliseconds(latest.slow_ms)}`
    : "no requests";
  const rate = whole.format(Math.round(latest.per_second));
  const refused = latest.refused_per_second >= 0.5
    ? `, ${whole.format(Math.round(latest.refused_per_second))} rejected` : "";
  return [
    chart(`${rate} requests/s${refused}`, node.activity, { "": "per_second" }),
    chart(times, node.activity, { "": "median_ms", slow: "slow_ms" }),
  ];
}

/** Draw line charts of the last ten minutes, with the newest values on the right. */
function chart(caption, activity, lines) {
  const highest = Math.max(1e-9, ...Object.values(lines).flatMap((field) => activity.map((one) => one[field])));
  const paths = Object.entries(lines).map(([style, field]) => {
    const points = activity.map((one) => {
      const x = 100 - (100 * one.ended_seconds_ago) / HISTORY_SECONDS;
      return `${x.toFixed(1)} ${(29 - (27 * one[field]) / highest).toFixed(1)}`;
    });
    return element("svg:path", { class: style, d: `M${points.join("L")}` });
  });
  return element("figure", {},
    element("svg:svg", { class: "chart", viewBox: "0 0 100 30", preserveAspectRatio: "none", "aria-hidden": "true" },
      element("svg:path", { class: "floor", d: "M0 29.5H100" }), ...paths),
    element("figcaption", {}, caption));
}

// --- Partitions ---

function showPartitions(partitions, names) {
  const rows = partitions.map((one) => element("tr", {},
    element("td", { class: "number" }, String(one.partition)),
    element("td", {}, ...(one.leader
      ? [swatch(colour(one.leader, names)), one.leader]
      : [element("span", { class: "leaderless" }, "no leader")])),
    element("td", {}, one.nodes.join(" ")),
    element("td", { class: "number" }, whole.format(one.revision))));
  replace("partitions", [ring(partitions, names),
    element("div", { class: "wide", tabindex: "0", role: "region", "aria-labelledby": "ring-title" },
      table([">partition", "leader", "replicas", ">revision"], rows))]);
}

/** Draw the token ring, with each partition in its leader's colour. */
function ring(partitions, names) {
  const arcs = partitions.map((one) => {
    const gap = partitions.length > 1 ? Math.min(0.004, (one.to - one.from) / 5) : 0;
    return element("svg:path", {
      d: arc(one.from + gap, one.to - gap), fill: "none", "stroke-width": "22",
      stroke: colour(one.leader, names),
    }, element("svg:title", {}, `partition ${one.partition}: ${one.leader || "no leader"}`));
  });
  const count = `${partitions.length} partition${partitions.length === 1 ? "" : "s"}`;
  return element("svg:svg", { id: "ring", viewBox: "-100 -100 200 200", role: "img", "aria-label": `Ring of ${count}` },
    ...arcs, element("svg:text", { y: "4" }, count));
}

function arc(from, to) {
  const at = (turn) => {
    const angle = 2 * Math.PI * turn - Math.PI / 2;
    return `${(84 * Math.cos(angle)).toFixed(2)} ${(84 * Math.sin(angle)).toFixed(2)}`;
  };
  const middle = (from + to) / 2;  // two halves, because an SVG arc cannot be a full circle
  return `M${at(from)}A84 84 0 0 1 ${at(middle)}A84 84 0 0 1 ${at(to)}`;
}

const swatch = (fill) => {
  const made = element("span", { class: "swatch" });
  made.style.background = fill;
  return made;
};

/** Create a table. A column whose name starts with ">" is numeric. */
function table(columns, rows) {
  const heads = columns.map((name) => name.startsWith(">")
    ? element("th", { scope: "col", class: "number" }, name.slice(1))
    : element("th", { scope: "col" }, name));
  return element("table", {},
    element("thead", {}, element("tr", {}, ...heads)), element("tbody", {}, ...rows));
}

// --- Transactions ---

function showTransactions(transactions, refusal) {
  if (transactions === null) {
    replace("transactions", [refusal || "Unavailable while a partition has no leader."]);
  } else if (!transactions.length) {
    replace("transactions", ["None."]);
  } else {
    const rows = transactions.map((one) => element("tr", {},
      element("td", {}, element("code", {}, one.id)), element("td", {}, one.outcome),
      element("td", {}, duration(one.age_seconds)), element("td", {}, one.partitions.join(" ")),
      element("td", { class: "number" }, whole.format(one.locks))));
    replace("transactions", [element("div", { class: "wide" },
      table(["transaction", "outcome", "age", "partitions", ">locks"], rows))]);
  }
}

// --- The cluster ---

let answeredAt = Date.now();
let addresses = [];

async function ask(path, message) {
  const options = message && {
    method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(message),
  };
  const response = await fetch(path, { signal: AbortSignal.timeout(PATIENCE_MS), ...options });
  const answer = await response.json().catch(() => ({ error: response.statusText }));
  if (response.ok) return answer;
  const error = new Error(answer.error);
  error.status = response.status;
  throw error;
}

// Each rejection is a line in the audit log, so a rejected request is retried only once a minute.
const REJECTED_PAUSE_MS = 60_000;
let clusterRetryAt = 0;
let keysRetryAt = 0;

function retryTime(error) {
  return error.status === 401 || error.status === 403 ? Date.now() + REJECTED_PAUSE_MS : 0;
}

async function look() {
  try {
    const cluster = await ask("api/cluster");
    clusterRetryAt = 0;
    showLogin(false);
    part("leave").hidden = !cluster.user;
    const names = cluster.nodes.map((node) => node.name);
    addresses = cluster.nodes.filter((node) => node.answers).map((node) => node.address);
    answeredAt = Date.now();
    part("about").textContent = cluster.cluster
      ? `cluster ${cluster.cluster.slice(0, 8)} · ${cluster.protocol} · feature level ${cluster.level}`
      : "not in a cluster yet";
    part("age").textContent = "";
    showProblems(cluster.problems);
    showNodes(cluster.nodes);
    showPartitions(cluster.partitions, names);
    showTransactions(cluster.transactions, cluster.transactions_refusal);
  } catch (error) {
    clusterRetryAt = retryTime(error);
    if (error.status === 401) {
      showLogin(true);
    } else if (error.status === 403) {
      showLogin(false);
      answeredAt = Date.now();
      part("leave").hidden = false;
      part("about").textContent = error.message;
    } else {
      tellSilence();
    }
  }
}

/** Mark the data as stale because this node is unreachable, and link to the other nodes. */
function tellSilence() {
  part("age").textContent = `last updated ${duration((Date.now() - answeredAt) / 1000)} ago`;
  const others = addresses.filter((address) => address !== location.host)
    .flatMap((address) => [" ", element("a", { href: `${location.protocol}//${address}/` }, address)]);
  replace("problems", [element("li", { class: "critical" }, element("b", {}, "critical"),
    `${location.host}, which served this page, is not responding.`,
    ...(others.length ? [element("p", {}, "Try another node:", ...others)] : []))]);
}

// --- Authentication ---

function showLogin(isWanted) {
  if (part("login").hidden === !isWanted) return;
  part("login").hidden = !isWanted;
  document.querySelector("main").hidden = isWanted;
  part("about").textContent = "";
  if (isWanted) part("leave").hidden = true;
  if (isWanted) part("user").focus();
}

part("login").addEventListener("submit", async (event) => {
  event.preventDefault();
  part("refusal").textContent = "";
  try {
    await ask("login", { user: part("user").value, password: part("password").value });
    part("password").value = "";
    keysRetryAt = 0;
    await look();
  } catch (error) {
    part("refusal").textContent = error.message;
  }
});

part("leave").addEventListener("click", async () => {
  await ask("logout", {});
  location.reload();  // clear all displayed data
});

async function keepLooking() {
  for (;;) {
    const now = Date.now();
    if (!document.hidden) await Promise.all([now >= clusterRetryAt && look(), now >= keysRetryAt && showKeys()]);
    await new Promise((done) => setTimeout(done, POLL_MS));
  }
}

// --- Keys ---

let prefix = null;
let revisions = null;

function keyRow(item) {
  const isFresh = revisions && revisions.get(item.id) !== item.revision;
  const isCut = item.bytes > item.value.length * 4 || item.value.length >= 200;
  return element("tr", isFresh ? { class: "fresh" } : {},
    element("td", {}, element("code", {}, item.key)),
    element("td", {}, element("code", {}, item.value), ...(isCut ? [` … ${size(item.bytes)}`] : [])),
    element("td", { class: "number" }, whole.format(item.revision)),
    element("td", { class: "number" }, whole.format(item.version)));
}

/** Show the keys with the current prefix, and highlight those changed since the last poll. */
async function showKeys() {
  const wanted = prefix;
  if (wanted === null) return;
  try {
    const found = await ask(`api/keys?prefix=${encodeURIComponent(wanted)}&limit=${KEYS_MAX}`);
    if (prefix !== wanted) return;
    const rows = found.items.map(keyRow);
    const latest = new Map(found.items.map((item) => [item.id, item.revision]));
    const isSame = revisions && latest.size === revisions.size
      && found.items.every((item) => revisions.get(item.id) === item.revision);
    if (!isSame) part("keys").replaceChildren(rows.length
      ? table(["key", "value", ">revision", ">writes"], rows) : "No matching keys.");
    revisions = latest;
    part("found").textContent = `${found.more ? `Showing the first ${KEYS_MAX}; changes` : "Changes"} appear automatically.`;
  } catch (error) {
    if (prefix !== wanted) return;
    part("found").textContent = `Cannot load keys: ${error.message}`;
    keysRetryAt = retryTime(error);
    if (error.status === 403) {
      revisions = null;
      replace("keys", []);
    }
  }
}

function search(text) {
  [prefix, revisions, keysRetryAt] = [text, null, 0];
  part("found").textContent = "Loading …";
  showKeys();
}

part("search").addEventListener("submit", (event) => {
  event.preventDefault();
  history.replaceState(null, "", `#${encodeURIComponent(part("prefix").value)}`);
  search(part("prefix").value);
});

if (location.hash) {
  try {
    part("prefix").value = decodeURIComponent(location.hash.slice(1));
  } catch {  // malformed percent-encoding in a hand-typed URL
    part("prefix").value = location.hash.slice(1);
  }
  search(part("prefix").value);
}
keepLooking();
