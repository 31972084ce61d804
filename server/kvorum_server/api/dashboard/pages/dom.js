// Builds DOM elements. User data is always inserted as text, never as markup.

const SVG = "http://www.w3.org/2000/svg";

export const byId = (id) => document.getElementById(id);

/** Create an element with attributes and children. Strings are inserted as text. */
export function element(name, attributes = {}, ...children) {
  const made = name.startsWith("svg:")
    ? document.createElementNS(SVG, name.slice(4))
    : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children);
  return made;
}

/** Replace the children of `parent` only if they differ, which preserves focus and selection. */
export function update(parent, ...children) {
  const now = element("div", {}, ...children);
  if (parent.innerHTML !== now.innerHTML) parent.replaceChildren(...now.childNodes);
}

/** Create a table from arrays of cell contents. A column whose name starts with ">" is numeric. */
export function table(columns, rows, className = "") {
  const labels = columns.map((name) => name.replace(">", ""));
  // On a narrow screen, a table of the class "stacked" shows each cell on its own line, with its label.
  const style = (index) => ({ "data-label": labels[index], ...(columns[index].startsWith(">") ? { class: "number" } : {}) });
  const heads = labels.map((label, index) => element("th", { scope: "col", ...style(index) }, label));
  const lines = rows.map((cells) =>
    element("tr", {}, ...cells.map((cell, index) => element("td", style(index), ...[cell].flat()))));
  return element("table", { class: className },
    element("thead", {}, element("tr", {}, ...heads)), element("tbody", {}, ...lines));
}

/** Return the `dt` and `dd` elements for the entries of the object `facts`. */
export const definitions = (facts) => Object.entries(facts).flatMap(([name, value]) =>
  [element("dt", {}, name), element("dd", {}, ...[value].flat())]);

export const note = (...children) => element("span", { class: "pale" }, ...children);

export function button(label, onClick) {
  const made = element("button", { type: "button" }, label);
  made.addEventListener("click", onClick);
  return made;
}

export const textInput = (attributes) =>
  element("input", { autocomplete: "off", autocapitalize: "off", autocorrect: "off", spellcheck: "false", ...attributes });

/** Return a label with a checkbox, which is its `control`. */
export function checkbox(text, isChecked, help) {
  const input = element("input", { type: "checkbox" });
  input.checked = isChecked;
  return element("label", { class: "choice", title: help }, input, text);
}

/** Let `refreshView` call `refresh` for as long as `part` is on the page. */
export function onRefresh(part, refresh) {
  part.setAttribute("data-refreshes", "");
  part.addEventListener("refresh", refresh);
}

/** Reload the data of all parts of the current view. */
export function refreshView() {
  for (const part of document.querySelectorAll("[data-refreshes]")) part.dispatchEvent(new Event("refresh"));
}
