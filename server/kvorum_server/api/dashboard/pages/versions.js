// Shows what a write changed in one key, and undoes it.

import { request, write, writeFailure } from "./api.js";
import { escape, toArray, toBase64Url } from "./bytes.js";
import { confirmed, failure, success } from "./confirm.js";
import { difference } from "./diff.js";
import { button, element, note, onRefresh, update } from "./dom.js";
import { duration } from "./format.js";
import { link } from "./links.js";
import { nameElement } from "./text.js";
import { mayEdit, readOnlyNote } from "./viewer.js";

const valueOf = (item) => item && atob(item.value_base64);

const isSame = (one, other) => one?.value_base64 === other?.value_base64 && one?.lease === other?.lease;

/** Return the reason why the TTL or lease of `version` cannot be restored, if there is one. */
const obstacleOf = (version) => version?.expiry?.obstacle;

/** Return whether the `current` item has everything that can be restored of `version`. */
function isRestored(version, current) {
  if (version?.value_base64 !== current?.value_base64) return false;
  return version?.lease ? version.expiry?.is_current || Boolean(obstacleOf(version)) : !current?.lease;
}

/** Return the elements that show the change from the item `before` to `after`, which has a TTL of `seconds`. Null means absent. */
function changes(before, after, seconds) {
  const sentences = [];
  if (!before !== !after) sentences.push(after ? "Creates the key." : "Deletes the key.");
  if (after?.lease && after.lease !== before?.lease) sentences.push(`Sets a TTL or lease${seconds ? ` of ${duration(seconds)}` : ""}.`);
  if (after && !after.lease && before?.lease) sentences.push("Removes the TTL or lease.");
  return [...sentences.map((sentence) => element("p", {}, sentence)), difference(valueOf(before), valueOf(after))];
}

/** Create the section for the write that produced the state of `key` at `revision`. */
export function versionSection(key, revision, delimiter) {
  const query = { key_base64: toBase64Url(key) };
  const readCurrent = async () => (await request("api/key", query)).item;
  const readVersion = async (at) => (await request("api/key", { ...query, revision: at, expiry: "" })).item;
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
    const restoring = (label) => (item && !isRestored(item, current) ? [button(label, () => restore(revision, item))] : []);
    if (hasUndo && isRestored(before, current)) {
      // Right after the undo, a button in the same position would invite the mistake again.
      const redo = hasWritten ? [] : restoring("Redo this write");
      if (obstacleOf(before)) return [note("The key has the value that it had before this write. Its earlier TTL or lease cannot be restored."), ...redo];
      if (current?.revision !== item?.revision) return [note("Already undone: the key is as it was before this write."), ...redo];
    }
    return [
      ...(hasUndo ? [button("Undo this write", () => restore(before && previousRevision(item), item))] : []),
      ...restoring("Restore this version"),
    ];
  }

  async function compare() {
    const own = (loads += 1);
    title.textContent = against ? `Changes from revision ${against} to ${revision}` : "What this write changed";
    actions.replaceChildren();
    let fallback = [];
    try {
      const [item, current] = await Promise.all([readVersion(revision), readCurrent()]);
      // A version can be restored even if the other one cannot be read, for example after a compaction.
      fallback = offers(item, item, current);
      const before = !against && item?.version === 1 ? null : await readVersion(against || previousRevision(item));
      if (own !== loads) return;
      update(result, ...changes(before, item, item?.expiry?.ttl_seconds));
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

  /** Return the `current` item, the `target` that a restore of the version at `at` writes, and the `warnings` about it. */
  async function planRestore(at, shown) {
    const [current, version] = await Promise.all([readCurrent(), at && readVersion(at)]);
    const obstacle = obstacleOf(version);
    const warnings = [
      ...(await hasLaterWrite(shown, current) ? ["The key was written again later. This also replaces that change."] : []),
      ...(obstacle ? [`The key is restored without a TTL and will not expire, because ${obstacle}.`] : []),
    ];
    return { current, target: obstacle ? { ...version, lease: "" } : version, warnings };
  }

  /** Write the version at the revision `at`, or delete the key for null, if the user confirms it and the key has not changed meanwhile. */
  async function restore(at, shown) {
    const plan = await planRestore(at, shown).catch((error) => update(outcome, failure(`Cannot read the key: ${error.message}.`)));
    if (!plan || !result.isConnected) return;
    const { current, target, warnings } = plan;
    const verb = target ? "Restore" : "Delete";
    if (!await confirmed(`${verb} this key?`, verb, element("p", {}, nameElement(key)), ...warnings.map(failure),
      ...changes(current, target, target?.expiry?.remaining_seconds))) return;
    hasWritten = true;
    const expiry = target?.lease ? { expiring_version: at } : { permanent: "" };
    try {
      await write("api/key", { ...query, revision: current?.revision ?? 0, ...expiry },
        target ? { method: "PUT", body: toArray(valueOf(target)) } : { method: "DELETE" });
      update(outcome, success(`${verb}d the key. `, link("key", { key: escape(key), delimiter }, "Show the key")));
    } catch (error) {
      update(outcome, failure(writeFailure(error)));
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
