// Shows keys and values. Text is shown as it is, and only hidden characters and other bytes are escaped.

import { escape, escapeLines, fromText, hex, toText } from "./bytes.js";
import { element, note } from "./dom.js";
import { size } from "./format.js";

// Characters that are invisible or reorder their neighbours. Tabs, line feeds, the joiners of emoji
// and of many scripts, and the tags of a flag are ordinary text.
const HIDDEN = /(?![\t\n\u200c\u200d]|(?<=\u{1f3f4}[\u{e0020}-\u{e007f}]{0,6})[\u{e0020}-\u{e007f}])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
// Each mark is an element. A value with more hidden characters is treated as binary.
const MARKS_MAX = 1000;
const INCOMPLETE_CHARACTER = /(?:[\xc2-\xdf]|[\xe0-\xef][\x80-\xbf]?|[\xf0-\xf4][\x80-\xbf]{0,2})$/;
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;
const JSON_DEPTH_MAX = 40;

const mark = (text) => element("span", { class: "escape" }, text);

/** Return `text` as strings, with a marked escape in place of each hidden character. */
export const marked = (text) => text.split(new RegExp(`(${HIDDEN.source})`, "u"))
  .map((part, index) => (index % 2 ? mark(escape(fromText(part))) : part));

/** Decode a name that can be read and typed without escapes. Otherwise return null. */
export function plainName(bytes) {
  const text = toText(bytes);
  return text === null || /[\t\n]/.test(text) || text.match(HIDDEN) ? null : text;
}

/** Mark spaces and non-ASCII characters, because they can make different names look alike. */
const markLookalikes = (text) => text.split(/( +|[^ -~]+)/).map((part, index) =>
  (index % 2 ? element("span", { class: part[0] === " " ? "space" : "non-ascii" }, part) : part));

/** Return a key or name as an element. */
export function nameElement(bytes) {
  const text = plainName(bytes);
  if (text !== null) return element("code", {}, ...markLookalikes(text));
  const parts = escape(bytes).split(/((?:\\x..|\\.)+)/);
  return element("code", {}, ...parts.flatMap((part, index) => (index % 2 ? mark(part) : markLookalikes(part))));
}

/** Return the `text` of `value` and the name of its `format`: "text", "text with CRLF" or "escaped". */
export function decoded(value) {
  const text = toText(value);
  const hasOnlyCrlf = value.includes("\r\n") && !/(?<!\r)\n/.test(value);
  const lines = hasOnlyCrlf ? text?.replaceAll("\r\n", "\n") : text;
  const isText = text !== null && !text.includes("\0") && (lines.match(HIDDEN) ?? []).length <= MARKS_MAX;
  if (!isText) return { format: "escaped", text: escapeLines(value) };
  return { format: hasOnlyCrlf ? "text with CRLF" : "text", text: lines };
}

/** Like `decoded`, but indent a JSON object or array. */
export function formatted(value) {
  const plain = decoded(value);
  const json = plain.format === "escaped" ? null : indentJson(plain.text);
  return json === null ? plain : { format: "JSON, indented", text: json };
}

/** Return whether `preview` shows only a part of `value`. */
export const isCut = (value) => value.bytes > atob(value.preview_base64).length;

/** Return one line of elements for the start of a value, from the API's `preview_base64` and `bytes`. */
export function preview(value) {
  if (!value.bytes) return [note("empty")];
  const start = atob(value.preview_base64);
  const isPart = isCut(value);
  const rest = isPart ? [note(` … ${size(value.bytes)}`)] : [];
  const { format, text } = decoded(isPart ? start.replace(INCOMPLETE_CHARACTER, "") : start);
  if (format === "escaped") return [element("code", {}, escape(start)), ...rest];
  // The last character may be only a part of a joined emoji, or lack its accent.
  const end = isPart ? new Intl.Segmenter().segment(text).containing(text.length - 1).index : text.length;
  const lines = text.slice(0, end).split("\n").flatMap((line) => [note("↵"), ...marked(line)]).slice(1);
  return [element("code", {}, ...lines), ...rest];
}

/**
 * Indent a JSON object or array, or return null if `text` is neither. The tokens are copied,
 * because parsing would round large numbers and drop duplicate fields.
 */
function indentJson(text) {
  if (!/^\s*[{[]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, JSON_DEPTH_MAX))}`;
  return text.match(JSON_TOKEN).map((token) => {
    if (token === "{" || token === "[") return (depth += 1), token + line();
    if (token === "}" || token === "]") return (depth -= 1), line() + token;
    if (token === ",") return token + line();
    if (token === ":") return ": ";
    if (token[0] !== '"') return token.replace(/\s/g, "");
    return token.replace(HIDDEN, (character) => character.split("").map((unit) => `\\u${hex(unit, 4)}`).join(""));
  }).join("");
}
