// Keeps the unsaved text of the editors while the user opens other views or logs in again.
//
// A draft may hold a secret, so it stays in this tab's memory: browsers write their storage to disk.

import { byId, element, update } from "./dom.js";
import { nameElement } from "./text.js";

/** The drafts, by the URL fragment of the view that has their editor. */
export const drafts = new Map();

let owner = null;

/** Discard the drafts unless they were typed by the same `user`. */
export function keepDraftsOf(user) {
  if (user !== owner) drafts.clear();
  owner = user;
}

/** Link to the drafts whose editor is not in the current view. */
export function showDrafts() {
  const open = document.querySelector(".editor")?.dataset.draft;
  const links = [...drafts].filter(([fragment]) => fragment !== open).map(([fragment, { key, isNew }]) =>
    element("a", { href: fragment }, ...(isNew ? [key ? "a new key in " : "a new key"] : []), nameElement(key)));
  if (byId("drafts")) update(byId("drafts"), ...links.flatMap((one, index) => [index ? ", " : "Not saved yet: ", one]));
}

// Ask before the tab is closed or reloaded.
window.addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());
