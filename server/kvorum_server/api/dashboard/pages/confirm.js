// Asks before a write, and reports its outcome.

import { button, byId, element } from "./dom.js";

/** Show `content` in a modal dialog. Resolve to whether the user chose `action`. */
export function confirmed(title, action, ...content) {
  const dialog = element("dialog", { "aria-label": title }, element("h2", {}, title), ...content);
  const accept = button(action, () => dialog.close("yes"));
  const cancel = button("Cancel", () => dialog.close());
  accept.className = "primary";
  cancel.autofocus = true;
  dialog.append(element("p", { class: "buttons" }, accept, cancel));
  byId("view").append(dialog);
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => {
    dialog.remove();
    resolve(dialog.returnValue === "yes");
  }));
}

export const success = (...content) => element("p", { class: "success" }, ...content);

export const failure = (text) => element("p", { class: "failure" }, text);
