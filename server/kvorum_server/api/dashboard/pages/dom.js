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

/** Return a string that is equal for two versions of the same node. `data-key` distinguishes the items of a list. */
const identityOf = (node) => [node.nodeName, ...["class", "data-label", "data-key"].map((name) => node.getAttribute?.(name))].join("\n");

/** Change the node `shown` so that it equals `wanted`, which has the same identity. */
function patch(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (shown.nodeType === Node.TEXT_NODE) {
    shown.data = wanted.data;
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (name === "style") shown.style.cssText = value; // the content security policy forbids setting this attribute
    else shown.setAttribute(name, value);
  }
  patchChildren(shown, wanted);
}

function patchChildren(parent, wanted) {
  const unused = Map.groupBy(parent.childNodes, identityOf);
  const children = [...wanted.childNodes].map((child) => {
    const shown = unused.get(identityOf(child))?.shift();
    if (shown) patch(shown, child);
    return shown ?? child;
  });
  // A node that is moved loses its state, so the unused nodes are removed before the others are ordered.
  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
  }
}

/**
 * Make the children of `parent` equal to `children` by changing only the nodes that differ, which
 * preserves focus, selection and scroll positions. `children` must not have event listeners.
 */
export const update = (parent, ...children) => patchChildren(parent, element("div", {}, ...children));

/** Create a table from arrays of cell contents. The first cell identifies its row. A column whose name starts with ">" is numeric. */
export function table(columns, rows, className = "") {
  const labels = columns.map((name) => name.replace(">", ""));
  // On a narrow screen, a table of the class "stacked" shows each cell on its own line, with its label.
  const style = (index) => ({ "data-label": labels[index], ...(columns[index].startsWith(">") ? { class: "number" } : {}) });
  const heads = labels.map((label, index) => element("th", { scope: "col", ...style(index) }, label));
  const lines = rows.map((contents) => {
    const cells = contents.map((content, index) => element("td", style(index), ...[content].flat()));
    return element("tr", { "data-key": cells[0].textContent }, ...cells);
  });
  return element("table", { class: className },
    element("thead", {}, element("tr", {}, ...heads)), element("tbody", {}, ...lines));
}

/** Return the `dt` and `dd` elements for the entries of the object `facts`. */
export const definitions = (facts) => Object.entries(facts).flatMap(([name, value]) =>
  [element("dt", {}, name), element("dd", {}, ...[value].flat())]);

export const note = (...children) => element("span", { class: "pale" }, ...children);

/** Return a date or time as an element that is never split across lines. */
export const timeElement = (text) => element("time", {}, text);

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
