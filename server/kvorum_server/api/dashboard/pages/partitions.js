// Shows the partitions as a ring and a table.

import { byId, element, table, update } from "./dom.js";
import { counted, integer } from "./format.js";

/** Return a node's colour from its position in the list of names. Red is reserved for errors. */
function colour(name, names) {
  const place = names.indexOf(name);
  return place < 0 ? "var(--critical)" : `hsl(${40 + ((172 + place * 111) % 290)} 60% 50%)`;
}

const failure = (text) => element("span", { class: "failure" }, text);

export function showPartitions(partitions, names) {
  const rows = partitions.map((one) => [
    String(one.partition),
    one.leader ? [swatch(colour(one.leader, names)), one.leader] : failure("no leader"),
    one.nodes.flatMap((name) => [one.down.includes(name) ? failure(`${name} (down)`) : name, " "]),
    integer(one.revision),
  ]);
  update(byId("partitions"), ...(partitions.length > 1 ? [ring(partitions, names)] : []),
    element("div", { class: "wide", tabindex: "0", role: "region", "aria-labelledby": "ring-title" },
      table([">partition", "leader", "replicas", ">revision"], rows)));
}

/** Draw the token ring, with each partition in its leader's colour. */
function ring(partitions, names) {
  const arcs = partitions.map((one) => {
    const gap = Math.min(0.004, (one.to - one.from) / 5);
    return element("svg:path", {
      d: arc(one.from + gap, one.to - gap), fill: "none", "stroke-width": "22",
      stroke: colour(one.leader, names),
    }, element("svg:title", {}, `partition ${one.partition}: ${one.leader || "no leader"}`));
  });
  const count = counted(partitions.length, "partition");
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
