// Shows the difference between two values, line by line.

import { escapeLines } from "./bytes.js";
import { element } from "./dom.js";
import { decoded, formatted, marked } from "./text.js";

const CELLS_MAX = 1_000_000;
const CONTEXT_LINES = 3;

/** Return [mark, line] pairs along a longest common subsequence. A large change is one block. */
function align(before, after) {
  const width = after.length + 1;
  const isSmall = before.length * after.length <= CELLS_MAX;
  const common = new Uint16Array(isSmall ? (before.length + 1) * width : 0);
  const length = (i, j) => common[i * width + j] ?? 0;
  for (let i = before.length - 1; isSmall && i >= 0; i -= 1) {
    for (let j = after.length - 1; j >= 0; j -= 1)
      common[i * width + j] = before[i] === after[j] ? length(i + 1, j + 1) + 1 : Math.max(length(i + 1, j), length(i, j + 1));
  }
  const lines = [];
  for (let i = 0, j = 0; i < before.length || j < after.length;) {
    if (before[i] === after[j]) lines.push([" ", before[i++]]), j += 1;
    else if (j === after.length || (i < before.length && length(i + 1, j) >= length(i, j + 1))) lines.push(["-", before[i++]]);
    else lines.push(["+", after[j++]]);
  }
  return lines;
}

/** Return an element with the lines that differ. A text is null if its key is absent. */
function changedLines(oldText, newText) {
  const [before, after] = [oldText, newText].map((text) => text?.split("\n") ?? []);
  const shorter = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shorter && before[head] === after[head]) head += 1;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail += 1;
  [head, tail] = [head, tail].map((count) => Math.max(0, count - CONTEXT_LINES));
  const lines = align(...[before, after].map((all) => all.slice(head, all.length - tail)));
  // Consecutive lines share an element, so that a large value does not need thousands.
  const runs = [];
  for (const [mark, line] of lines) {
    if (runs.at(-1)?.mark !== mark) runs.push({ mark, text: "" });
    runs.at(-1).text += `${mark} ${line}\n`;
  }
  const names = { "-": "del", "+": "ins", " ": "span" };
  return element("pre", { class: "difference", tabindex: "0" }, ...runs.map(({ mark, text }) => element(names[mark], {}, ...marked(text))));
}

/** Return an element that shows the change from the bytes `before` to `after`. Null means absent. */
export function difference(before, after) {
  if (before === after) return element("p", {}, "The value stays the same.");
  const values = [before, after];
  const texts = values.map((value) => (value === null ? null : formatted(value).text));
  // Formatting can hide a difference, such as one of indentation or of line endings.
  const isHidden = !values.includes(null) && (texts[0] === texts[1] || decoded(before).format !== decoded(after).format);
  return changedLines(...(isHidden ? values.map(escapeLines) : texts));
}
