// Shows one card per node.

import { nodeCharts } from "./charts.js";
import { byId, definitions, element, update } from "./dom.js";
import { duration, integer, size } from "./format.js";

// Cards are kept between updates, so that a chart keeps its cursor.
const cards = new Map();

function newCard() {
  const card = { title: element("h3"), facts: element("dl"), charts: nodeCharts() };
  return { ...card, article: element("article", {}, card.title, card.facts, card.charts.element) };
}

const factsOf = (node) => ({
  leads: `${node.leads} of ${node.holds}`,
  lag: `${integer(node.lag_entries)} ${node.lag_entries === 1 ? "entry" : "entries"}`,
  disk: size(node.disk_bytes),
  free: size(node.disk_free_bytes),
  clients: integer(node.clients),
  watches: integer(node.watches),
  version: node.version,
  up: duration(node.uptime_seconds),
  ...(node.zone ? { zone: node.zone } : {}),
});

export function showNodes(nodes) {
  const articles = nodes.map((node) => {
    const id = `${node.name} ${node.address}`;
    if (!cards.has(id)) cards.set(id, newCard());
    const card = cards.get(id);
    card.article.className = node.state === "up" ? "node" : "node failing";
    update(card.title, node.name, element("span", {}, node.address), element("span", { class: "state" }, node.state));
    update(card.facts, ...(node.answers ? definitions(factsOf(node)) : []));
    card.charts.element.hidden = !node.answers;
    if (node.answers) card.charts.show(node.activity);
    return card.article;
  });
  const shown = byId("nodes").children;
  if (shown.length !== articles.length || articles.some((article, index) => article !== shown[index]))
    byId("nodes").replaceChildren(...articles);
}
