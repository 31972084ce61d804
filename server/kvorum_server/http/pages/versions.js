// Compares an old version of a key with another one, and restores it.

import { request } from "./api.js";
import { escape, formatted, toArray, toBase64Url } from "./bytes.js";
import { difference } from "./diff.js";
import { element, note, update } from "./dom.js";
import { href } from "./links.js";

/** Return the texts to compare. Values are shown escaped if their formatted texts hide the difference. */
function texts(items) {
  const values = items.map((item) => item && atob(item.value_base64));
  const shown = values.map((value) => (value === null ? null : formatted(value)[1]));
  return shown[0] === shown[1] ? values.map(escape) : shown;
}

/** Create the section for `key` at `revision`. It compares with the current value unless a revision is entered. */
export function versionSection(key, revision, delimiter) {
  const query = { key_base64: toBase64Url(key) };
  const other = element("input", { type: "number", min: "1", placeholder: "current" });
  const form = element("form", { class: "search" }, element("label", {}, "with revision", other), element("button", {}, "Compare"));
  const restore = element("button", { hidden: "" }, "Restore this version");
  const result = element("div");
  const problem = element("p", { class: "failure", role: "alert" });

  async function compare() {
    restore.hidden = true;
    problem.textContent = "";
    try {
      const against = other.value || 0;
      const [old, later] = await Promise.all([revision, against].map((one) => request("api/key", { ...query, revision: one })));
      const isSame = old.item?.value_base64 === later.item?.value_base64;
      update(result, isSame ? element("p", {}, "The values are equal.") : difference(...texts([old.item, later.item])));
      if (isSame || against || !old.editable || old.item === null) return;
      if (old.item.lease || later.item?.lease)
        return result.append(element("p", {}, note("A key that has or had a TTL or lease cannot be restored.")));
      restore.hidden = false;
      restore.onclick = () => confirm(`Restore the key ${escape(key)}?`) && write(old.item, later.item?.revision ?? 0);
    } catch (error) {
      result.replaceChildren();
      problem.textContent = `Cannot compare the versions: ${error.message}.`;
    }
  }

  /** Write the value of `item` if the key is still at the revision `expected`, which was compared. */
  async function write(item, expected) {
    try {
      await request("api/key", { ...query, revision: expected }, { method: "PUT", body: toArray(atob(item.value_base64)) });
      location.hash = href("key", { key: escape(key), delimiter });
    } catch (error) {
      if (error.status === 409) {
        await compare();
        problem.textContent = "Nothing was written, because the key has changed. Review the new difference.";
      } else {
        problem.textContent = error.status ? error.message : `The write may or may not have been applied: ${error.message}`;
      }
    }
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    compare();
  });
  compare();
  return element("section", { id: "versions" }, element("h2", {}, "Changes since this version"), form, result, restore, problem);
}
