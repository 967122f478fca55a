// The search that the page's place holds. Records, Plot, Tree and Export all read it from here.

import { dateTime } from "../../lib/format";
import { type Place, unpaged } from "../../lib/router";
import type { Zoom } from "../../ui/zoom";
import type { Selector, Start } from "./records";

type Query = Place["query"];

export const VIEWS = ["records", "plot", "tree"];
export const RANGES: [value: string, label: string, minutes: number][] = [
  ["15m", "Last 15 minutes", 15],
  ["1h", "Last hour", 60],
  ["24h", "Last 24 hours", 24 * 60],
  ["7d", "Last 7 days", 7 * 24 * 60],
];
export const ENCODINGS: [NonNullable<Selector["decode"]>, string][] = [
  ["all", "Detect"],
  ["json", "JSON"],
  ["cbor", "CBOR"],
  ["msgpack", "MessagePack"],
];

export const viewOf = ({ view }: Query) => VIEWS.find((it) => it === view) ?? "records";

export function selectorOf(query: Query): Selector {
  const { topic, partition, filter, text, where, client_id, fields } = query;
  const source =
    topic === undefined ? { filter: filter ?? "#" } : { topic, partition: partition ? Number(partition) : undefined };
  const decode = ENCODINGS.find(([it]) => it === query.decode)?.[0] ?? "all";
  return { ...source, text, where, client_id, fields, decode };
}

/** The part of a plot that the user has zoomed into, in milliseconds. */
export function zoomOf(query: Query): Zoom | undefined {
  const since = Number(query.since);
  const until = Number(query.until);
  return Number.isSafeInteger(since) && Number.isSafeInteger(until) && since >= 0 && since < until
    ? { since, until }
    : undefined;
}

/** Nothing for the live tail. A range such as the last hour counts back from now. */
export function startOf(query: Query): Start | undefined {
  const zoom = zoomOf(query);
  if (zoom) return { time_ms: zoom.since, to_time_ms: zoom.until };

  const minutes = RANGES.find(([it]) => it === query.range)?.[2];
  if (minutes) return { time_ms: Date.now() - minutes * 60_000 };

  const starts = new Map<string | undefined, Start>([
    ["newest", { direction: "backward" }],
    ["oldest", { direction: "forward" }],
    ["time", { time_ms: Number(query.at), to_time_ms: query.to ? Number(query.to) : undefined }],
    ["offset", { offset: Number(query.at) }],
  ]);
  return starts.get(query.from);
}

/** The parameters of one view's state: the chosen record, the pause, and the branches of the tree. */
const VIEW_STATE = /^(record|record_topic|paused)$|(^|\.)(open|shown)$/;

/** The search of `query`, without the page and the state of its view. */
export const searchOf = (query: Query): Query =>
  Object.fromEntries(Object.entries(unpaged(query)).filter(([name]) => !VIEW_STATE.test(name)));

/** The search of `query`, in one MQTT topic only. */
export const narrowed = (query: Query, mqttTopic: string): Query => ({
  ...searchOf(query),
  filter: mqttTopic,
  topic: undefined,
  partition: undefined,
});

/** A time as a field shows it, to the second. */
export const timeText = (ms?: number) => (ms === undefined ? undefined : dateTime(ms).replace(" ", "T"));

/** The time in a field. One that the user has not changed keeps the milliseconds of `initialMs`. */
export function timeOf(text: string, initialMs?: number): number | undefined {
  if (!text) return undefined;

  const ms = new Date(text).getTime();
  return ms === new Date(timeText(initialMs) ?? "").getTime() ? initialMs : ms;
}
