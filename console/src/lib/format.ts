export const NONE = "–";

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const count = (value: number | null) => (value === null ? NONE : whole.format(value));
export const compact = (value: number) => short.format(Math.round(value * 10) / 10);
export const plural = (value: number, noun: string) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
/** A count that is not complete is a lower bound, and ends with a plus. */
export const atLeast = (value: number, isComplete: boolean) => (isComplete ? count(value) : `${count(value)}+`);
export const yesNo = (value: boolean) => (value ? "Yes" : "No");

export function size(bytes: number | null): string {
  if (bytes === null) return NONE;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  const value = bytes / 1024 ** power;
  return `${Number(value.toFixed(power > 0 && value < 100 ? 1 : 0))} ${units[power] ?? ""}`;
}

export function duration(seconds: number): string {
  const units = [
    [86_400, "d"],
    [3_600, "h"],
    [60, "min"],
  ] as const;
  const [length, name] = units.find(([length]) => seconds >= length) ?? [1, "s"];
  return `${Number((seconds / length).toFixed(1))} ${name}`;
}

/** By the browser's clock, which may be behind that of the node. */
export const ago = (ms: number) => `${duration(Math.max(0, Math.round((Date.now() - ms) / 1_000)))} ago`;

/** `2026-01-31 14:05:09.123` in the browser's zone. A producer may set any number as a timestamp. */
export function instant(ms: number | null): string {
  if (ms === null || ms < 0) return NONE;
  const local = new Date(ms - new Date(ms).getTimezoneOffset() * 60_000);
  return local.getUTCFullYear() <= 9999 ? local.toISOString().replace("T", " ").slice(0, -1) : `${ms} ms`;
}

export const dateTime = (ms: number | null) => instant(ms).replace(/\.\d+$/, "");

/** A sentence of the node, with its times in the browser's zone like all others. */
export const withLocalTimes = (sentence: string) =>
  sentence.replace(/\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z\b/g, (time) => dateTime(Date.parse(time)));

/** The time of day if that is today, else the date too. */
export function recent(ms: number): string {
  const text = instant(ms);
  return text.startsWith(instant(Date.now()).slice(0, 10)) ? text.slice(11) : dateTime(ms);
}
