// Asks this node about the cluster every two seconds, and draws what it says. What users wrote only ever
// becomes text, never markup.
"use strict";

const POLL_MS = 2000;
const PATIENCE_MS = 5000;
const HISTORY_SECONDS = 600;
const KEYS_MAX = 100;
const SVG = "http://www.w3.org/2000/svg";

const part = (id) => document.getElementById(id);

/** An element with attributes and children; text stays text. */
function element(name, attributes = {}, ...children) {
  const made = name.startsWith("svg:")
    ? document.createElementNS(SVG, name.slice(4))
    : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children);
  return made;
}

// --- Words and numbers ---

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

/** A colour for each node, by its place in the list of names; red is for what is wrong. */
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
  replace("problems", lines.length ? lines : [element("li", {}, "Everything is well.")]);
}

/** Readers of the screen are told only what has changed. */
function replace(id, children) {
  const now = element("div", {}, ...children);
  if (part(id).innerHTML !== now.innerHTML) part(id).replaceChildren(...now.childNodes);
}

// --- Nodes ---

function showNodes(nodes) {
  replace("nodes", nodes.map((node) => {
    const title = element("h3", {}, node.name, element("span", {}, node.address),
      element("span", { class: "state" }, node.answers ? "answers" : "does not answer"));
    if (!node.answers) return element("article", { class: "node silent" }, title);
    const facts = {
      leads: `${node.leads} of ${node.holds}`,
      behind: `${whole.format(node.lag_entries)} entries`,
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
    ? `half within ${milliseconds(latest.median_ms)}, 99 % within ${milliseconds(latest.slow_ms)}`
    : "nothing to answer";
  const rate = whole.format(Math.round(latest.per_second));
  const refused = latest.refused_per_second >= 0.5
    ? `, ${whole.format(Math.round(latest.refused_per_second))} refused` : "";
  return [
    chart(`${rate} requests/s${refused}`, node.activity, { "": "per_second" }),
    chart(times, node.activity, { "": "median_ms", slow: "slow_ms" }),
  ];
}

/** Lines over the last ten minutes, the newest at the right. */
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
      table([">partition", "leader", "on", ">revision"], rows))]);
}

/** The arcs of all partitions in the colours of their leaders. */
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
  const middle = (from + to) / 2;  // two halves, because a whole circle has no arc
  return `M${at(from)}A84 84 0 0 1 ${at(middle)}A84 84 0 0 1 ${at(to)}`;
}

const swatch = (fill) => {
  const made = element("span", { class: "swatch" });
  made.style.background = fill;
  return made;
};

/** A column whose name begins with ">" is one of numbers. */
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
    replace("transactions", [refusal || "Nobody can say while a partition has no leader."]);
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
      : "belongs to no cluster yet";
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

/** The node of this page is gone: what stands below is old, and others may know more. */
function tellSilence() {
  part("age").textContent = `as it was ${duration((Date.now() - answeredAt) / 1000)} ago`;
  const others = addresses.filter((address) => address !== location.host)
    .flatMap((address) => [" ", element("a", { href: `${location.protocol}//${address}/` }, address)]);
  replace("problems", [element("li", { class: "critical" }, element("b", {}, "critical"),
    `${location.host}, the node of this page, does not answer.`,
    ...(others.length ? [element("p", {}, "Ask another one:", ...others)] : []))]);
}

// --- Who is asking ---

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
  location.reload();  // nothing that was seen stays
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

/** Shows the keys of the prefix as they are; what has changed since the last look lights up. */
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
      ? table(["key", "value", ">revision", ">writes"], rows) : "No such key.");
    revisions = latest;
    part("found").textContent = `${found.more ? `The first ${KEYS_MAX}; changes` : "Changes"} appear by themselves.`;
  } catch (error) {
    if (prefix !== wanted) return;
    part("found").textContent = `Cannot say: ${error.message}`;
    keysRetryAt = retryTime(error);
    if (error.status === 403) {
      revisions = null;
      replace("keys", []);
    }
  }
}

function search(text) {
  [prefix, revisions, keysRetryAt] = [text, null, 0];
  part("found").textContent = "Looking …";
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
  } catch {  // typed by hand
    part("prefix").value = location.hash.slice(1);
  }
  search(part("prefix").value);
}
keepLooking();
