// Converts keys and values for display. They are "binary strings", with one character per byte.

import { element, note } from "./dom.js";
import { size } from "./format.js";

const ESCAPES = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };
const UNESCAPES = { "\\": "\\", n: "\n", r: "\r", t: "\t" };
const UNPRINTABLE = /(?! )[\p{C}\p{Z}]/u;
const SEQUENCE = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -[\]-~]/g;
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const toArray = (bytes) => Uint8Array.from(bytes, (byte) => byte.charCodeAt(0));

export const fromText = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

export const toBase64Url = (bytes) => btoa(bytes).replaceAll("+", "-").replaceAll("/", "_");

/** Decode UTF-8. Return null if `bytes` is not valid UTF-8. */
export function toText(bytes) {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/** Decode `bytes` if it has only printable characters, line feeds and tabs. Otherwise return null. */
export function toPlainText(bytes) {
  const text = toText(bytes);
  return text === null || UNPRINTABLE.test(text.replace(/[\n\t]/g, "")) ? null : text;
}

const hex = (character, digits) => character.charCodeAt(0).toString(16).padStart(digits, "0");

/** Escape `bytes` losslessly to one line, as `kvorum scan` does. */
export const escape = (bytes) => bytes.replace(SEQUENCE, (sequence) => {
  const text = sequence.length > 1 ? toText(sequence) : null;
  if (text !== null && !UNPRINTABLE.test(text)) return text;
  return ESCAPES[sequence] ?? Array.from(sequence, (byte) => `\\x${hex(byte, 2)}`).join("");
});

/** Reverse `escape`. A backslash that starts no escape sequence is kept. */
export const unescape = (text) => fromText(text).replace(/\\(?:x([0-9a-fA-F]{2})|([\\nrt]))/g,
  (_, digits, letter) => (digits ? String.fromCharCode(parseInt(digits, 16)) : UNESCAPES[letter]));

/**
 * Return a key or name as an element. Spaces and non-ASCII characters are marked, because they can
 * make different keys look alike.
 */
export function nameElement(bytes) {
  const parts = escape(bytes).split(/( +|[^ -~]+)/).map((part, index) =>
    (index % 2 ? element("span", { class: part[0] === " " ? "space" : "non-ascii" }, part) : part));
  return element("code", {}, ...parts);
}

/** Return the elements for the start of a value, from the API's `preview_base64` and `bytes`. */
export function preview(value) {
  const start = atob(value.preview_base64);
  if (!value.bytes) return [note("empty")];
  const rest = value.bytes > start.length ? [note(` … ${size(value.bytes)}`)] : [];
  return [element("code", {}, escape(start)), ...rest];
}

const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;
const JSON_DEPTH_MAX = 40;

/**
 * Indent a JSON object or array, or return null if `bytes` is neither. The tokens are copied,
 * because parsing would round large numbers and drop duplicate fields.
 */
export function toIndentedJson(bytes) {
  const text = toText(bytes);
  if (text === null || !/^\s*[{[]/.test(text)) return null;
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
    return token.replace(new RegExp(UNPRINTABLE, "gu"),
      (character) => character.split("").map((unit) => `\\u${hex(unit, 4)}`).join(""));
  }).join("");
}

/** Return the name of the format in which `value` is shown, and its text in that format. */
export function formatted(value) {
  const json = toIndentedJson(value);
  if (json !== null) return ["JSON, indented", json];
  const text = toPlainText(value);
  return text === null ? ["escaped", escape(value)] : ["text", text];
}
