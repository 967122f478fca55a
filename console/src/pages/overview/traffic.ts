// The points behind the charts: one a minute from the nodes' history, and finer ones since the console opened.

import { useEffect, useMemo } from "preact/hooks";

import { type Loaded, useRead } from "../../api/hooks";
import type { Item, NodeTraffic, Read } from "../../api/types";
import { Store } from "../../lib/store";

const SAMPLE_MS = 2_000;
const LIVE_SECONDS = 300;
/** After a longer silence, as in a hidden tab, the lines have a gap. */
const GAP_SECONDS = 15;
const MINUTE_MS = 60_000;
const COUNTERS = ["records_in", "records_out", "bytes_in", "bytes_out"] as const;

type NodeSample = Item<"/cluster/history">;
type Values = Partial<Record<string, number>>;

/** The sums over the nodes that answered. A line has a gap where its value is missing. */
export interface Point {
  seconds: number;
  values: Values;
  /** True if the sums may lack a node, and so are only lower bounds. */
  isPartial?: boolean;
}

export const samples = new Store<Point[]>([]);
export const latest = new Store<Loaded<Read<"/traffic">>>({ isLoading: true });

function perSecond(added: number, before: NodeTraffic, now: NodeTraffic): number | undefined {
  // A counter falls only when its node restarts.
  return added < 0 || now.time_ms <= before.time_ms ? undefined : (added * 1_000) / (now.time_ms - before.time_ms);
}

function trafficOf(before: NodeTraffic | undefined, now: NodeTraffic): Values {
  const values: Values = {};
  for (const protocol of ["kafka", "mqtt"] as const) {
    values[`${protocol}.connections`] = now[protocol].connections;
    if (!before) continue;
    for (const name of COUNTERS)
      values[`${protocol}.${name}`] = perSecond(now[protocol][name] - before[protocol][name], before, now);
  }
  return values;
}

export function usageOf(before: NodeSample | undefined, now: NodeSample): Values {
  const rate = (name: "cpu_seconds" | "dropped_messages" | "failed_logins", factor: number) =>
    before && perSecond((now[name] - before[name]) * factor, before, now);
  return {
    ...trafficOf(before, now),
    cpu: rate("cpu_seconds", 100),
    memory: now.memory_bytes,
    disk: now.disk_size_bytes - now.disk_available_bytes,
    dropped: rate("dropped_messages", 60),
    logins: rate("failed_logins", 60),
  };
}

function addTo(sum: Values, values: Values): Values {
  for (const [name, value] of Object.entries(values)) if (value !== undefined) sum[name] = (sum[name] ?? 0) + value;
  return sum;
}

/** `items` are ordered by node and time. A node's first sample is only the base of its second. */
function minutes(items: NodeSample[], completeSinceMs: number): Point[] {
  // A node that has stalled can have two samples near one minute, and must count once.
  const byMinute = new Map<number, Map<number, Values>>();
  items.forEach((now, index) => {
    const before = items[index - 1];
    if (before?.node !== now.node) return;
    const minute = Math.round(now.time_ms / MINUTE_MS);
    byMinute.set(minute, (byMinute.get(minute) ?? new Map<number, Values>()).set(now.node, usageOf(before, now)));
  });
  const nodeCount = new Set(items.map((one) => one.node)).size;
  return [...byMinute]
    .sort(([one], [other]) => one - other)
    .map(([minute, byNode]) => ({
      seconds: minute * 60,
      values: [...byNode.values()].reduce(addTo, {}),
      isPartial: byNode.size < nodeCount || minute * MINUTE_MS <= completeSinceMs,
    }));
}

/** The last 24 hours of one node, or of all together. */
export function useHistory(node?: number): { points: Point[]; newest?: NodeSample; error?: Error } {
  const { data, error } = useRead("/cluster/history", undefined, MINUTE_MS);
  const found = useMemo(() => {
    const items = data?.items.filter((one) => node === undefined || one.node === node) ?? [];
    const completeSinceMs = node === undefined ? (data?.complete_since_ms ?? 0) : 0;
    return { points: minutes(items, completeSinceMs), newest: items.at(-1) };
  }, [data, node]);
  return { ...found, error };
}

/** Samples on every page, so that the charts have no holes on return. */
export function useSampling(): void {
  const { data, error } = useRead("/traffic", undefined, SAMPLE_MS);
  useEffect(() => {
    const before = latest.value.data;
    latest.set({ data, error, isLoading: false });
    if (!data || data === before) return;
    const seconds = Date.now() / 1_000;
    const kept = samples.value.filter((one) => one.seconds > seconds - LIVE_SECONDS && one.seconds < seconds);
    const isGap = seconds - (kept.at(-1)?.seconds ?? 0) > GAP_SECONDS;
    if (isGap && kept.length) kept.push({ seconds: seconds - 1, values: {} });
    const former = (now: NodeTraffic) => (isGap ? undefined : before?.items.find((one) => one.node === now.node));
    const byNode = data.items.map((now) => trafficOf(former(now), now));
    const values = byNode.reduce(addTo, {});
    // A node that has just restarted has no rates yet.
    const lacksRate = byNode.some((one) => Object.keys(values).some((name) => one[name] === undefined));
    samples.set([...kept, { seconds, values, isPartial: lacksRate || data.unreachable.length > 0 }]);
  }, [data, error]);
}
