// Converts keys and values, which are "binary strings" with one character per byte.

const ESCAPES = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };
const UNESCAPES = { "\\": "\\", n: "\n", r: "\r", t: "\t" };
const ESCAPE = /\\(?:x([0-9a-fA-F]{2})|([\\nrt]))/g;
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

export const hex = (character, digits) => character.charCodeAt(0).toString(16).padStart(digits, "0");

/** Escape `bytes` losslessly to one line, as `kvorum scan` does. */
export const escape = (bytes) => bytes.replace(SEQUENCE, (sequence) => {
  const text = sequence.length > 1 ? toText(sequence) : null;
  if (text !== null && !UNPRINTABLE.test(text)) return text;
  return ESCAPES[sequence] ?? Array.from(sequence, (byte) => `\\x${hex(byte, 2)}`).join("");
});

/** Like `escape`, but keep the line feeds. */
export const escapeLines = (bytes) => bytes.split("\n").map(escape).join("\n");

/** Reverse `escape` or `escapeLines`. A backslash that starts no escape sequence is kept. */
export const unescape = (text) => fromText(text).replace(ESCAPE,
  (_, digits, letter) => (digits ? String.fromCharCode(parseInt(digits, 16)) : UNESCAPES[letter]));

export const ESCAPES_HELP = "Write a byte as \\xNN, \\n, \\r or \\t, and a backslash as \\\\.";

/** Return the bytes of typed `text`, or null if `hasEscapes` and a backslash starts no escape sequence. */
export function typedBytes(text, hasEscapes) {
  if (!hasEscapes) return fromText(text);
  return text.replace(ESCAPE, "").includes("\\") ? null : unescape(text);
}
