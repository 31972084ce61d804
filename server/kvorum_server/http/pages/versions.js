// Shows what a write changed in one key, and undoes it.

import { request } from "./api.js";
import { escape, formatted, toArray, toBase64Url } from "./bytes.js";
import { confirmed, failure, success } from "./confirm.js";
import { difference } from "./diff.js";
import { button, element, note, update } from "./dom.js";
import { link } from "./links.js";

/** Return the texts to compare. Values are shown escaped if their formatted texts hide the difference. */
function texts(items) {
  const values = items.map((item) => item && atob(item.value_base64));
  const shown = values.map((value) => (value === null ? null : formatted(value)[1]));
  return shown[0] === shown[1] ? values.map(escape) : shown;
}

const isSame = (one, other) => one?.value_base64 === other?.value_base64 && one?.lease === other?.lease;

/** Return the elements that show the change from the item `before` to `after`. Null means absent. */
function changes(before, after) {
  const shown = [];
  if (!before !== !after) shown.push(element("p", {}, after ? "Creates the key." : "Deletes the key."));
  else if (before?.lease !== after?.lease) shown.push(element("p", {}, after.lease ? "Sets a TTL or lease." : "Removes the TTL or lease."));
  const isEqual = before?.value_base64 === after?.value_base64;
  return [...shown, isEqual ? element("p", {}, "The value stays the same.") : difference(...texts([before, after]))];
}

/** Create the section for the write that produced the state of `key` at `revision`. */
export function versionSection(key, revision, delimiter) {
  const query = { key_base64: toBase64Url(key) };
  const read = (at) => request("api/key", { ...query, revision: at });
  const other = element("input", { type: "number", min: "1", placeholder: "previous" });
  const form = element("form", { class: "search" }, element("label", {}, "Compare with revision", other), element("button", {}, "Compare"));
  const title = element("h2");
  const result = element("div");
  const actions = element("p", { class: "buttons" });
  const outcome = element("div", { role: "status" });

  async function compare() {
    const against = other.value;
    title.textContent = against ? `Changes from revision ${against} to ${revision}` : "What this write changed";
    actions.replaceChildren();
    try {
      const [{ item, editable }, { item: current }] = await Promise.all([read(revision), read(0)]);
      if (editable && item && !isSame(item, current)) actions.append(button("Restore this version", () => restore(item, revision, item)));
      const previous = Math.max(1, (item?.revision ?? revision) - 1);
      const before = !against && item?.version === 1 ? null : (await read(against || previous)).item;
      update(result, ...changes(before, item));
      if (editable && !against && !isSame(before, item) && !isSame(before, current))
        actions.prepend(button("Undo this write", () => restore(before, previous, item)));
    } catch (error) {
      update(result, failure(`Cannot compare the versions: ${error.message}.`));
    }
  }

  /** Write the item `target`, which was read at `at`, if the user confirms it and the key has not changed meanwhile. */
  async function restore(target, at, shown) {
    try {
      const { item: current } = await read(0);
      const verb = target ? "Restore" : "Delete";
      const isLater = current?.revision !== shown?.revision;
      const warning = isLater ? [failure("The key was written again later. This also replaces that change.")] : [];
      if (!await confirmed(`${verb} ${escape(key)}?`, verb, ...warning, ...changes(current, target))) return;
      const expiry = target?.lease ? { expiring_version: at } : { permanent: "" };
      const written = await request("api/key", { ...query, revision: current?.revision ?? 0, ...expiry },
        target ? { method: "PUT", body: toArray(atob(target.value_base64)) } : { method: "DELETE" });
      update(outcome, success(`${verb}d the key at revision ${written.revision}. `, link("key", { key: escape(key), delimiter }, "Show the key")));
      await compare();
    } catch (error) {
      const reason = error.status ? error.message : `The write may or may not have been applied: ${error.message}`;
      update(outcome, failure(error.status === 409 ? "Nothing was written, because the key has changed. Try again to review it." : reason));
    }
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    compare();
  });
  compare();
  return element("section", { id: "versions" }, title, result, actions, outcome, form);
}
