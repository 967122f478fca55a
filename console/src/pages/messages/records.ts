// Reading records: pages, the live tail, and one record at length.

import { useEffect, useRef, useState } from "preact/hooks";

import { ApiError, read } from "../../api/client";
import { asError, fill, type PageReader, usePages } from "../../api/hooks";
import type { LogRecord, Parameters, RecordPage } from "../../api/types";
import { pause } from "../../lib/wait";
import { stillAbsent } from "./absent";

export const TAIL_RECORDS_MAX = 100;
export const COLUMNS_MAX = 16;
/** What a list reads of each key, value and header. */
export const PREVIEW_BYTES = 1_024;
const WAIT_MS = 10_000;
const REDRAW_MS = 250;
const FLOODED_REDRAW_MS = 1_000;
const RETRY_MS = 2_000;
/** With so many new records at once, rows move too fast to be picked. */
const BUSY_RECORDS = 5;

type Query = NonNullable<Parameters<"/records">>;
export type Selector = Pick<
  Query,
  "topic" | "partition" | "filter" | "client_id" | "text" | "where" | "fields" | "decode"
>;
type Grouping = Pick<NonNullable<Parameters<"/records/summary">>, "field" | "step_ms" | "merged">;
export type Start = Pick<Query, "direction" | "offset" | "time_ms" | "to_time_ms">;

export const idOf = (record: LogRecord) => `${record.topic}-${record.partition}@${record.offset}`;
const searchesContent = ({ text, where }: Selector) => text !== undefined || where !== undefined;
export const isSearch = (selector: Selector) => searchesContent(selector) || selector.client_id !== undefined;
export const columnsOf = ({ fields }: { fields?: string }) => fields?.split(",").map((path) => path.trim()) ?? [];

/** One page of summaries, oldest first. `end` is the `tail` of the first page. */
export function summaries(
  selector: Selector,
  grouping: Grouping,
  { start = {}, cursor, end }: { start?: Start; cursor?: string; end?: string },
  signal: AbortSignal,
) {
  const { offset, time_ms, to_time_ms } = start;
  const until = to_time_ms === undefined ? undefined : end;
  const from = cursor === undefined ? { offset, time_ms, to_time_ms } : { cursor, until };
  const search = { ...selector, fields: undefined };
  return read("/records/summary", { ...search, ...grouping, ...from }, signal);
}

function reader(
  selector: Selector,
  start: Start,
  onPage: (page: RecordPage, isFirst: boolean) => void,
): PageReader<LogRecord> {
  return async ({ cursor, limit }, signal) => {
    const from = cursor === undefined ? start : { cursor, to_time_ms: start.to_time_ms };
    const page = await read("/records", { ...selector, ...from, limit, bytes_max: PREVIEW_BYTES }, signal);
    onPage(page, cursor === undefined);
    return { items: page.items, next: page.more ? page.next : null, unreachable: [] };
  };
}

export function useBrowsing(selector: Selector, start: Start) {
  const [unavailable, setUnavailable] = useState<RecordPage["unavailable"]>([]);
  const pages = usePages(
    JSON.stringify([selector, start]),
    reader(selector, start, (page) => setUnavailable(page.unavailable)),
    0,
  );
  return { pages, unavailable };
}

export interface Tail {
  /** Newest first, without gaps. */
  items?: LogRecord[];
  unavailable: RecordPage["unavailable"];
  /** Where to go on. Without one, the next step reads the newest records afresh. */
  cursor?: string;
  absentFields?: string[];
  isBusy?: boolean;
  /** Records pass that the list never has. */
  isFlooded?: boolean;
  error?: Error;
  /** The request is invalid or denied: repeating it would only fill the audit log. */
  hasStopped?: boolean;
}

async function newest(selector: Selector, limit: number, signal: AbortSignal): Promise<Tail> {
  const tail: Tail = { unavailable: [] };
  const backward = reader(selector, { direction: "backward" }, (page, isFirst) => {
    if (isFirst) Object.assign(tail, { cursor: page.tail, unavailable: page.unavailable });
    tail.absentFields = stillAbsent(tail.absentFields, page);
  });
  // A search may find nothing in all of history, which the live view does not wait for.
  const { items } = await (searchesContent(selector)
    ? backward({ limit }, signal)
    : fill(backward, undefined, limit, signal));
  return { ...tail, items };
}

async function step(selector: Selector, limit: number, old: Tail, signal: AbortSignal): Promise<Tail> {
  if (old.cursor === undefined) return newest(selector, limit, signal);
  // A busy tail does not wait, so that it notices when things calm down.
  const paging = { cursor: old.cursor, limit, wait_ms: old.isBusy ? 0 : WAIT_MS };
  const page = await read("/records", { ...selector, ...paging, bytes_max: PREVIEW_BYTES }, signal);
  // Reading on would fall further and further behind.
  if (page.more && page.items.length === limit) {
    return { ...(await newest(selector, limit, signal)), isBusy: true, isFlooded: true };
  }
  const fresh = new Set(page.items.map(idOf));
  const kept = old.items?.filter((record) => !fresh.has(idOf(record))) ?? [];
  const items = [...page.items.toReversed(), ...kept].slice(0, limit);
  const absentFields = stillAbsent(old.absentFields, page);
  return {
    items,
    absentFields,
    cursor: page.next,
    unavailable: page.unavailable,
    isBusy: page.items.length >= BUSY_RECORDS,
  };
}

/** The newest `limit` records, kept up to date. A component uses it for one selector only. */
export function useTail(selector: Selector, isPaused: boolean, limit = TAIL_RECORDS_MAX): Tail {
  const [tail, setTail] = useState<Tail>({ unavailable: [] });
  const fixed = useRef(selector);
  // A link to a paused list shows the newest records once.
  const isIdle = isPaused && tail.items !== undefined;
  useEffect(() => {
    if (isIdle) return;
    const controller = new AbortController();
    const { signal } = controller;
    const follow = async () => {
      let state: Tail = { unavailable: [] };
      while (!signal.aborted && !state.hasStopped) {
        const old = state;
        state = await step(fixed.current, limit, old, signal).catch((thrown: unknown) => {
          const hasStopped = thrown instanceof ApiError && [400, 403].includes(thrown.status);
          // A cursor may have become invalid although the selector is not.
          return {
            items: old.items,
            unavailable: [],
            error: asError(thrown),
            hasStopped: hasStopped && old.cursor === undefined,
          };
        });
        if (controller.signal.aborted) return;
        setTail(state);
        await pause(state.error ? RETRY_MS : state.isFlooded ? FLOODED_REDRAW_MS : REDRAW_MS, signal);
      }
    };
    void follow();
    return () => controller.abort();
  }, [isIdle, limit]);
  return tail;
}

/** The record again with up to `bytesMax` of each part, or whole. */
export async function reread(record: LogRecord, bytesMax?: number, signal?: AbortSignal): Promise<LogRecord> {
  const { topic, partition, offset, kafka, mqtt } = record;
  const encoding = record.decoded?.encoding;
  const decode = encoding === "cbor" || encoding === "msgpack" ? encoding : encoding && "all";
  // Who may read it only by MQTT must ask by MQTT.
  const selector = kafka || !mqtt ? { topic, partition } : { filter: mqtt.topic };
  const { items } = await read("/records", { ...selector, offset, limit: 1, bytes_max: bytesMax, decode }, signal);
  const found = items.find((one) => idOf(one) === idOf(record));
  if (!found) throw new Error("The record could not be read again. Retention or compaction may have removed it.");
  return found;
}
