// The list of leases, and the view of one lease with its keys.

import { request } from "./api.js";
import { escape, toBase64Url, unescape } from "./bytes.js";
import { definitions, element, table, textInput } from "./dom.js";
import { duration, integer } from "./format.js";
import { link, pager, trail } from "./links.js";
import { searchForm } from "./search.js";
import { nameElement } from "./text.js";
import { openView } from "./view.js";
import { viewer } from "./viewer.js";

// Each request reads all leases of the cluster.
const INTERVAL_MS = 10_000;

function keyCell(encoded) {
  const key = atob(encoded);
  // The internal keys of locks and queues start with a zero byte, and have no view of their own.
  const name = key.startsWith("\0") ? nameElement(key) : link("key", { key: escape(key) }, nameElement(key));
  return [element("div", { class: "clamp" }, name)];
}

function details({ lease }, parameters) {
  if (lease === null) return ["This lease does not exist. It has expired or was revoked."];
  return [
    element("dl", { class: "facts" }, ...definitions({
      TTL: duration(lease.ttl_seconds), remaining: duration(lease.remaining_seconds), keys: integer(lease.key_count),
    })),
    table(["key"], lease.keys_base64.map(keyCell)),
    pager("leases", parameters, lease.more ? escape(atob(lease.keys_base64.at(-1))) : null),
  ];
}

function listing({ leases, more }, parameters) {
  const rows = leases.map((one) => [
    link("leases", { lease: one.id }, element("code", {}, one.id)),
    duration(one.ttl_seconds), duration(one.remaining_seconds), integer(one.key_count),
  ]);
  return [
    rows.length ? table(["lease", ">TTL", ">remaining", ">keys"], rows, "leases stacked") : "No leases.",
    pager("leases", parameters, more ? leases.at(-1).id : null),
  ];
}

export function openLeases(parameters) {
  const { lease = "", after = "" } = parameters;
  const input = textInput({ id: "lease", value: lease });
  return openView({
    fixed: [
      searchForm("leases", () => ({ lease: input.value }), element("label", {}, "lease", input)),
      ...(lease ? [trail(...(viewer.status ? [link("leases", {}, "All leases")] : []), element("code", {}, lease))] : []),
    ],
    deniedHint: "Enter the id of a lease whose keys you may read.",
    interval: INTERVAL_MS,
    load: () => (lease
      ? request("api/lease", { lease, after_base64: toBase64Url(unescape(after)) })
      : request("api/leases", after ? { after } : {})),
    render: (result) => (lease ? details(result, parameters) : listing(result, parameters)),
  });
}
