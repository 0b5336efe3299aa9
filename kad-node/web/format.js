// Numbers and ids as text, in the units of the CLI.

export function size(bytes) {
  if (bytes == null) return null;
  const units = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
  const rounded = Number(Math.round(bytes).toPrecision(3));
  const power = Math.floor(Math.log10(Math.max(rounded, 1)) / 3);
  return `${rounded / 1000 ** power} ${units[power]}`;
}

export const millis = (ms) => (ms == null ? null : `${ms.toFixed(ms < 100 ? 1 : 0)} ms`);

export const counted = (count, one, many = `${one}s`) => `${count.toLocaleString("en")} ${count === 1 ? one : many}`;

export function duration(seconds) {
  const units = [[86400, "day"], [3600, "hour"], [60, "minute"]];
  const [length, unit] = units.find(([length]) => seconds >= 2 * length) ?? [1, "second"];
  return counted(Math.floor(seconds / length), unit);
}

export const date = (time) => new Date(time).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });

export const withLocalTimes = (text) => text.replace(/\d{4}-\d\d-\d\dT[\d:]{8}Z/g, date);

/** Shortens each key and node id in a text. */
export const short = (text) => text.replace(/([0-9a-f]{8})[0-9a-f]{56}/g, "$1");

export const nameOf = (contact) => contact.name ?? short(contact.id);

export const clipped = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);
