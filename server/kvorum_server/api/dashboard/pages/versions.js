// Shows what a write changed in one key, and undoes it.

import { request, write, writeFailure } from "./api.js";
import { escape, toArray, toBase64Url } from "./bytes.js";
import { confirmed, failure, success } from "./confirm.js";
import { difference } from "./diff.js";
import { button, element, note, onRefresh, update } from "./dom.js";
import { link } from "./links.js";
import { nameElement } from "./text.js";
import { mayEdit, readOnlyNote } from "./viewer.js";

const valueOf = (item) => item && atob(item.value_base64);

const isSame = (one, other) => one?.value_base64 === other?.value_base64 && one?.lease === other?.lease;

// A restored TTL is a new lease, so the lease ids are not compared.
const isRestored = (earlier, current) => earlier?.value_base64 === current?.value_base64 && !earlier?.lease === !current?.lease;

/** Return the elements that show the change from the item `before` to `after`. Null means absent. */
function changes(before, after) {
  const shown = [];
  if (!before !== !after) shown.push(element("p", {}, after ? "Creates the key." : "Deletes the key."));
  else if (before?.lease !== after?.lease) shown.push(element("p", {}, after.lease ? "Sets a TTL or lease." : "Removes the TTL or lease."));
  return [...shown, difference(valueOf(before), valueOf(after))];
}

/** Create the section for the write that produced the state of `key` at `revision`. */
export function versionSection(key, revision, delimiter) {
  const query = { key_base64: toBase64Url(key) };
  const read = (at) => request("api/key", { ...query, revision: at });
  const previousRevision = (item) => Math.max(1, (item?.revision ?? revision) - 1);
  const other = element("input", { type: "number", min: "1", placeholder: "previous" });
  const form = element("form", { class: "search" }, element("label", {}, "Compare with revision", other), element("button", {}, "Compare"));
  const title = element("h2");
  const result = element("div");
  const actions = element("div", { class: "buttons" });
  const outcome = element("div", { role: "status" });
  let against = "";
  let loads = 0;
  let hasWritten = false;

  /** Return the buttons and notes for the version `item`, which replaced `before`. */
  function offers(before, item, current) {
    if (!mayEdit(key)) return [readOnlyNote("this key")];
    const hasUndo = !against && !isSame(before, item);
    if (hasUndo && current?.revision !== item?.revision && isRestored(before, current)) {
      // Right after the undo, a button in the same position would invite the mistake again.
      const redo = item && !hasWritten ? [button("Redo this write", () => restore(item, revision, item))] : [];
      return [note("Already undone: the key is as it was before this write."), ...redo];
    }
    return [
      ...(hasUndo ? [button("Undo this write", () => restore(before, previousRevision(item), item))] : []),
      ...(item && !isSame(item, current) ? [button("Restore this version", () => restore(item, revision, item))] : []),
    ];
  }

  async function compare() {
    const own = (loads += 1);
    title.textContent = against ? `Changes from revision ${against} to ${revision}` : "What this write changed";
    actions.replaceChildren();
    let fallback = [];
    try {
      const [{ item }, { item: current }] = await Promise.all([read(revision), read(0)]);
      // A version can be restored even if the other one cannot be read, for example after a compaction.
      fallback = offers(item, item, current);
      const before = !against && item?.version === 1 ? null : (await read(against || previousRevision(item))).item;
      if (own !== loads) return;
      update(result, ...changes(before, item));
      actions.replaceChildren(...offers(before, item, current));
    } catch (error) {
      if (own !== loads) return;
      update(result, failure(`Cannot compare the versions: ${error.message}.`));
      actions.replaceChildren(...fallback);
    }
  }

  /** Return whether the key was written after the version `shown`. */
  async function hasLaterWrite(shown, current) {
    if (shown || current) return current?.revision !== shown?.revision;
    // The key is absent as it was then, but may have been recreated and deleted again.
    const { events } = await request("api/history", query);
    return events.some((event) => event.revision > Number(revision));
  }

  /** Write the item `target`, which was read at `at`, if the user confirms it and the key has not changed meanwhile. */
  async function restore(target, at, shown) {
    try {
      const { item: current } = await read(0);
      const verb = target ? "Restore" : "Delete";
      const warning = await hasLaterWrite(shown, current) ? [failure("The key was written again later. This also replaces that change.")] : [];
      if (!result.isConnected) return;
      if (!await confirmed(`${verb} this key?`, verb, element("p", {}, nameElement(key)), ...warning, ...changes(current, target))) return;
      hasWritten = true;
      const expiry = target?.lease ? { expiring_version: at } : { permanent: "" };
      const written = await write("api/key", { ...query, revision: current?.revision ?? 0, ...expiry },
        target ? { method: "PUT", body: toArray(valueOf(target)) } : { method: "DELETE" });
      update(outcome, success(`${verb}d the key at revision ${written.revision}. `, link("key", { key: escape(key), delimiter }, "Show the key")));
    } catch (error) {
      update(outcome, failure(error.status === 409 ? "Nothing was written, because the key has changed. Try again to review it." : writeFailure(error)));
    }
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    against = other.value;
    compare();
  });
  onRefresh(result, compare);
  compare();
  return element("section", { id: "versions" }, title, result, actions, outcome, form);
}
