// The form that creates, changes or deletes a key.

import { request, write, writeFailure } from "./api.js";
import { ESCAPES_HELP, escape, escapeLines, toArray, toBase64Url, typedBytes } from "./bytes.js";
import { confirmed, failure } from "./confirm.js";
import { difference } from "./diff.js";
import { button, checkbox, element, note, textInput, update } from "./dom.js";
import { drafts, showDrafts } from "./drafts.js";
import { href } from "./links.js";
import { decoded, nameElement, plainName } from "./text.js";
import { limitsNote, mayEdit, mayEditAny, readOnlyNote, viewer } from "./viewer.js";

const HINTS = { escaped: ESCAPES_HELP, "text with CRLF": "Line breaks are saved as CRLF, as in the current value." };

/** Return the draft that starts an edit. For a new key, `key` is the prefix of its name and `revision` is 0. */
function firstDraft(key, value, revision) {
  let { format, text } = decoded(value);
  // A text area would turn a carriage return into a line feed.
  if (text.includes("\r")) [format, text] = ["escaped", escapeLines(value)];
  const name = plainName(key);
  const typed = { name: name ?? escape(key), hasEscapes: name === null, text };
  return { key, isNew: !revision, revision, format, ...typed, untouched: typed };
}

/** Return the bytes of the draft's key and value. Each is null if it has an invalid escape. */
const contentOf = ({ key, isNew, name, hasEscapes, format, text }) => ({
  key: isNew ? typedBytes(name, hasEscapes) : key,
  value: typedBytes(format === "text with CRLF" ? text.replaceAll("\n", "\r\n") : text, format === "escaped"),
});

/** Return the reason why `draft` cannot be saved, or "". */
function obstacleOf(draft) {
  const { key, value } = contentOf(draft);
  if (key === null || value === null) return `A backslash starts no escape. ${ESCAPES_HELP}`;
  if (!key) return "Type the name of the key.";
  if (key.startsWith("\0")) return "A name must not start with a zero byte.";
  if (!viewer.editing) return "This dashboard is read-only.";
  return mayEdit(key) ? "" : "Your roles may not write this key.";
}

/** Create the form for `draft`, which is stored as `fragment`. `close` removes the form. */
function form(fragment, draft, close) {
  const nameInput = textInput({ value: draft.name });
  const escapes = checkbox("Escapes in the name", draft.hasEscapes, ESCAPES_HELP);
  const valueInput = element("textarea", { rows: "10", autocomplete: "off", autocapitalize: "off", spellcheck: "false" }, draft.text);
  const obstacle = element("p", { class: "pale", role: "status" });
  const problem = element("div", { role: "alert" });
  const saveButton = button("Save", save);
  const fields = element("fieldset");

  function check() {
    obstacle.textContent = obstacleOf(draft);
    saveButton.disabled = Boolean(obstacle.textContent);
  }

  function remember() {
    draft = { ...draft, name: nameInput.value, hasEscapes: escapes.control.checked, text: valueInput.value };
    if (draft.name === draft.untouched.name && draft.text === draft.untouched.text) drafts.delete(fragment);
    else drafts.set(fragment, draft);
    check();
  }

  /** Write the draft or delete the key, if the key is still at `revision`. 0 means absent. */
  async function send(method, revision) {
    const { key, value } = contentOf(draft);
    fields.disabled = true;
    try {
      await write("api/key", { key_base64: toBase64Url(key), revision }, { method, body: method === "PUT" ? toArray(value) : null });
    } catch (error) {
      const retry = button(method === "PUT" ? "Review and overwrite" : "Review and delete", () => review(method));
      problem.replaceChildren(failure(writeFailure(error)), ...(error.status === 409 && !draft.isNew ? [retry] : []));
      fields.disabled = false;
      return;
    }
    // The user may have left the view meanwhile, and even have continued the draft.
    if (drafts.get(fragment) === draft) drafts.delete(fragment);
    showDrafts();
    if (draft.isNew && fields.isConnected) location.hash = href("key", { key: escape(key) });
    close({ isStale: true });
  }

  async function save() {
    const isPrefix = draft.isNew && contentOf(draft).key === draft.key;
    if (isPrefix && !await confirmed("Create a key without a name after the prefix?", "Create",
      element("p", {}, "The whole name of the key would be ", nameElement(draft.key)))) return;
    await send("PUT", draft.revision);
  }

  /** After a conflict, show what the write would replace, and repeat it if the user confirms. */
  async function review(method) {
    try {
      const { item } = await request("api/key", { key_base64: toBase64Url(draft.key) });
      const isPut = method === "PUT";
      if (!fields.isConnected || (isPut && obstacleOf(draft))) return;
      if (!item && !isPut) return update(problem, failure("The key is already deleted."));
      const state = item ? `The key was written at revision ${item.revision}.` : "The key was deleted or has expired. It is created without a TTL.";
      const change = difference(item && atob(item.value_base64), isPut ? contentOf(draft).value : null);
      if (await confirmed("Replace the other change?", isPut ? "Overwrite" : "Delete", element("p", {}, state), change))
        await send(method, item?.revision ?? 0);
    } catch (error) {
      problem.firstChild.textContent = `Cannot read the current value: ${error.message}.`;
    }
  }

  async function remove() {
    if (await confirmed("Delete this key?", "Delete", element("p", {}, nameElement(draft.key)))) await send("DELETE", draft.revision);
  }

  async function cancel() {
    if (drafts.has(fragment) && !await confirmed("Discard what you typed?", "Discard")) return;
    drafts.delete(fragment);
    close();
  }

  saveButton.className = "primary";
  fields.append(
    ...(draft.isNew ? [element("label", {}, "Key", nameInput), escapes, ...limitsNote("write", viewer.editable, draft.key)] : []),
    element("label", {}, "Value", valueInput),
    ...(draft.format in HINTS ? [note(HINTS[draft.format])] : []),
    element("div", { class: "buttons" }, saveButton, button("Cancel", cancel),
      ...(!draft.isNew && mayEdit(draft.key) ? [button("Delete", remove)] : [])),
    obstacle, problem);
  fields.addEventListener("input", remember);
  check();
  return fields;
}

/**
 * Create the button that opens the form for `key`, or with `isNew` for a new key under the prefix
 * `key`. A stored draft opens immediately. `offer` sets the value and revision that the form will
 * start with, or hides the button if given null. An open form is not affected.
 */
export function editor(key, isNew) {
  const fragment = isNew ? href("keys", { prefix: escape(key) }) : href("key", { key: escape(key) });
  const container = element("div", { class: "editor", "data-draft": fragment });
  const isAllowed = isNew ? mayEditAny(key) : mayEdit(key);
  let offered = null;

  const opener = isAllowed
    ? button(isNew ? "New key" : "Edit", () => {
      open(firstDraft(key, offered.value, offered.revision));
      container.querySelector("input, textarea").focus();
    })
    : readOnlyNote(isNew ? "these keys" : "this key");
  const open = (draft) => container.replaceChildren(form(fragment, draft, close));

  /** Show the button again. With `isStale`, wait for the next `offer`, so that no edit starts from the old value. */
  function close({ isStale = false } = {}) {
    if (isStale) opener.hidden = true;
    container.replaceChildren(opener);
  }

  opener.hidden = true;
  if (drafts.has(fragment)) open(drafts.get(fragment));
  else close();
  return {
    element: container,
    offer(item) {
      offered = item;
      opener.hidden = item === null;
    },
  };
}
