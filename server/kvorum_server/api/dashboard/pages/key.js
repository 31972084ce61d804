// The view of one key: its whole value, TTL and history.

import { request } from "./api.js";
import { toBase64Url, unescape } from "./bytes.js";
import { byId, definitions, element, refreshView } from "./dom.js";
import { editor } from "./editor.js";
import { duration, integer, size } from "./format.js";
import { historySection } from "./history.js";
import { breadcrumbs } from "./keys.js";
import { link } from "./links.js";
import { formatted, marked } from "./text.js";
import { versionSection } from "./versions.js";
import { openView } from "./view.js";

function ttlOf(item, isOldVersion) {
  if (!item.lease) return "none";
  const lease = link("leases", { lease: item.lease }, `lease ${item.lease}`);
  if (item.ttl === null || isOldVersion) return lease;
  return [`${duration(item.ttl.remaining_seconds)} left of ${duration(item.ttl.ttl_seconds)}, `, lease];
}

export function openKey(parameters) {
  const { delimiter, revision = 0 } = parameters;
  const key = unescape(parameters.key ?? "");
  const query = { key_base64: toBase64Url(key) };
  const edit = revision ? null : editor(key, false);
  // The value has its own element, so that it keeps its scroll position while the TTL counts down.
  const valueElement = element("pre", { id: "value", tabindex: "0", hidden: "" });
  let shown = {};
  let polledRevision = null;

  const stop = openView({
    fixed: [breadcrumbs(key, delimiter), ...(edit ? [edit.element] : [])],
    load: () => request("api/key", { ...query, revision }),
    render({ item, stale }) {
      // The history loads only on request, so it would not notice another client's write.
      const latest = item?.revision ?? 0;
      if (polledRevision !== null && polledRevision !== latest) refreshView();
      polledRevision = latest;
      valueElement.hidden = item === null;
      const notes = [
        ...(stale ? [element("p", { class: "failure" }, "No leader responded, so this may be out of date.")] : []),
        ...(revision ? [element("p", {}, `This is the key at revision ${revision}. `,
          link("key", { ...parameters, revision: undefined }, "Show the current value"))] : []),
      ];
      if (item === null) {
        edit?.offer(null);
        return [...notes, revision ? "The key did not exist at this revision." : "This key does not exist."];
      }
      if (shown.revision !== item.revision) {
        const value = atob(item.value_base64);
        const { format, text } = formatted(value);
        shown = { value, format, revision: item.revision };
        valueElement.replaceChildren(...marked(text));
      }
      edit?.offer(shown);
      return [...notes, element("dl", { class: "facts" }, ...definitions({
        revision: integer(item.revision),
        created: `at revision ${integer(item.create_revision)}`,
        version: integer(item.version),
        TTL: ttlOf(item, Boolean(revision)),
        value: `${size(shown.value.length)}, ${shown.format}`,
      }))];
    },
  });
  byId("view").append(valueElement, ...(revision ? [versionSection(key, revision, delimiter)] : []),
    historySection(query, delimiter));
  return stop;
}
