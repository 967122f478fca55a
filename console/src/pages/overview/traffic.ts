// The history behind the charts. The node keeps only counters, so it begins when the console opens.

import { useEffect } from "preact/hooks";

import { type Loaded, useRead } from "../../api/hooks";
import type { NodeTraffic, Read } from "../../api/types";
import { Store } from "../../lib/store";

const SAMPLE_MS = 2_000;
const HISTORY_SECONDS = 300;
/** After a longer silence, as in a hidden tab, the lines have a gap. */
const GAP_SECONDS = 15;

export type Protocol = "kafka" | "mqtt";
export type Measure = keyof NodeTraffic[Protocol];

/** Of all nodes that answered: counters as rates per second. */
export interface Sample {
  seconds: number;
  value: (protocol: Protocol, measure: Measure) => number | null;
}

export const samples = new Store<Sample[]>([]);
export const latest = new Store<Loaded<Read<"/traffic">>>({ isLoading: true });

function sample(seconds: number, before: NodeTraffic[], now: NodeTraffic[]): Sample {
  const value = (protocol: Protocol, measure: Measure) => {
    const values = now.flatMap((node) => {
      if (measure === "connections") return [node[protocol].connections];
      const old = before.find((one) => one.node === node.node);
      if (!old || node.time_ms <= old.time_ms) return [];
      const added = node[protocol][measure] - old[protocol][measure];
      // A counter falls only when its node restarts.
      return added < 0 ? [] : [(added * 1_000) / (node.time_ms - old.time_ms)];
    });
    return values.length ? values.reduce((sum, one) => sum + one) : null;
  };
  return { seconds, value };
}

/** Samples on every page, so that the charts have no holes on return. */
export function useSampling(): void {
  const { data, error } = useRead("/traffic", undefined, SAMPLE_MS);
  useEffect(() => {
    const before = latest.value.data;
    latest.set({ data, error, isLoading: false });
    if (!data || data === before) return;
    const seconds = Date.now() / 1_000;
    const kept = samples.value.filter((one) => one.seconds > seconds - HISTORY_SECONDS && one.seconds < seconds);
    const isGap = seconds - (kept.at(-1)?.seconds ?? 0) > GAP_SECONDS;
    if (isGap && kept.length) kept.push(sample(seconds - 1, [], []));
    samples.set([...kept, sample(seconds, isGap ? [] : (before?.items ?? []), data.items)]);
  }, [data, error]);
}
