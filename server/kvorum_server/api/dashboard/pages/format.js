// Formats times, and numbers with their units.

export const integer = new Intl.NumberFormat("en", { maximumFractionDigits: 0 }).format;

/** Format a time in ISO 8601 for the viewer's time zone. */
export const dateTime = (time) => new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" });

export function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  let unit = 0;
  while (bytes >= 1000 && unit < units.length - 1) [bytes, unit] = [bytes / 1000, unit + 1];
  return `${unit ? bytes.toFixed(1) : bytes} ${units[unit]}`;
}

export function duration(seconds) {
  for (const [length, unit] of [[86400, "d"], [3600, "h"], [60, "min"]])
    if (seconds >= 2 * length) return `${Math.floor(seconds / length)} ${unit}`;
  return `${Math.floor(seconds)} s`;
}

const decimal = (value) => (value < 10 ? value.toFixed(1) : integer(value));

export const milliseconds = (value) => `${decimal(value)} ms`;

export const perSecond = (value) => `${decimal(value)}/s`;

export const counted = (count, noun) => `${integer(count)} ${noun}${count === 1 ? "" : "s"}`;

/** Format the age of a job, a queue or a lock request. */
export const age = (one) => `${one.is_older ? "over " : ""}${duration(one.age)}`;
