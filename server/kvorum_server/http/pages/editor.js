// The form that creates, changes or deletes a key.

import { request } from "./api.js";
import { escape, fromText, toArray, toBase64Url, toPlainText, unescape } from "./bytes.js";
import { button, element, note } from "./dom.js";
import { href } from "./links.js";

/** Create the form for a key. Every write requires that the key is still at `revision`; 0 means absent. */
function form({ key, value, revision }, close) {
  // A text area would change carriage returns and invalid UTF-8, so such values are edited escaped.
  const text = toPlainText(value);
  const keyInput = element("input", { value: escape(key), spellcheck: "false" });
  const valueInput = element("textarea", { rows: "10", spellcheck: "false" }, text ?? escape(value));
  const problem = element("p", { class: "failure", role: "alert" });
  const fields = element("fieldset");

  async function send(method, body) {
    const name = revision ? key : unescape(keyInput.value);
    fields.disabled = true;
    try {
      await request("api/key", { key_base64: toBase64Url(name), revision }, { method, body });
      if (revision) window.dispatchEvent(new HashChangeEvent("hashchange"));  // reload the view
      else location.hash = href("key", { key: escape(name) });
    } catch (error) {
      problem.textContent = error.status ? error.message : `The write may or may not have been applied: ${error.message}`;
      fields.disabled = false;
    }
  }

  const save = () => send("PUT", toArray((text === null ? unescape : fromText)(valueInput.value)));
  const remove = () => confirm(`Delete the key ${escape(key)}?`) && send("DELETE");
  fields.append(
    ...(revision ? [] : [element("label", {}, "Key", keyInput)]),
    element("label", {}, "Value", valueInput),
    ...(text === null ? [note("Write bytes as \\xNN, and a backslash as \\\\.")] : []),
    element("div", { class: "buttons" }, button("Save", save), button("Cancel", close),
      ...(revision ? [button("Delete", remove)] : [])),
    problem);
  return fields;
}

/**
 * Create a button with `label` that opens the form. `offer` sets the key, value and revision that
 * the form will start with, or hides the button if given null. An open form is not affected.
 */
export function editor(label) {
  let offered = null;
  const container = element("div", { class: "editor" });
  const open = button(label, () => container.replaceChildren(form(offered, () => container.replaceChildren(open))));
  open.hidden = true;
  container.append(open);
  return {
    element: container,
    offer(item) {
      offered = item;
      open.hidden = item === null;
    },
  };
}
