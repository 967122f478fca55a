// Long reads. The node does a bounded part of the work for each request, so stopping is not asking again.

import { useEffect, useRef, useState } from "preact/hooks";

import { ApiError } from "../../api/client";
import { asError } from "../../api/hooks";
import type { RecordPage } from "../../api/types";
import { count, dateTime, plural } from "../../lib/format";
import { pause } from "../../lib/wait";
import { Failure } from "../../ui/notices";
import { AbsentFields, stillAbsent } from "./absent";
import { Unavailable } from "./list";

/** After so many records, the user decides whether to go on. */
const SCANNED_MAX = 10_000_000;
const LIVE_MS = 1_000;
const RETRY_MS = 2_000;

type Scanned = Omit<RecordPage, "items">;

export interface Job<Page extends Scanned> {
  /** `end` is the cursor of the end that the first page saw. */
  read: (cursor: string | undefined, end: string | undefined, signal: AbortSignal) => Promise<Page>;
  /** Takes a page in, and says whether there is room for another. */
  add: (page: Page) => boolean;
  /** Whether it follows new records at the end. */
  isLive: boolean;
}

const PHASES = {
  reading: ["good", "Reading"],
  live: ["good", "Live"],
  retrying: ["bad", "Retrying"],
  done: ["plain", "Done"],
  full: ["warn", "Limit reached"],
  bounded: ["warn", `Paused after ${count(SCANNED_MAX)} records`],
  stopped: ["plain", "Stopped"],
} as const;

export interface Scan {
  phase: keyof typeof PHASES;
  scanned: number;
  /** Counts the pages that had items, for what is derived from them. */
  version: number;
  last?: Pick<RecordPage, "remaining" | "unavailable">;
  /** When the last page was read, by the browser's clock. */
  readAtMs?: number;
  absentFields?: string[];
  error?: Error;
  toggle: () => void;
}

const isRunning = (phase: Scan["phase"]) => ["reading", "live", "retrying"].includes(phase);

/** Whether the node is down or starting, so that the same request may succeed later. */
const isTransient = (error: Error) => error instanceof ApiError && (error.status === 0 || error.status >= 500);

/** Runs the job of the component's first rendering. */
export function useScan<Page extends Scanned & { items: unknown[] }>(job: Job<Page>): Scan {
  const [state, setState] = useState<Omit<Scan, "toggle">>({ phase: "reading", scanned: 0, version: 0 });
  const fixed = useRef<{ job: Job<Page>; cursor?: string; end?: string }>({ job });
  const isOn = isRunning(state.phase);
  useEffect(() => {
    if (!isOn) return;
    const controller = new AbortController();
    const at = fixed.current;
    const readPage = async (): Promise<Page> => {
      for (;;) {
        try {
          return await at.job.read(at.cursor, at.end, controller.signal);
        } catch (thrown) {
          const error = asError(thrown);
          if (controller.signal.aborted || !isTransient(error)) throw error;
          setState((old) => (isRunning(old.phase) ? { ...old, phase: "retrying", error } : old));
          await pause(RETRY_MS, controller.signal);
        }
      }
    };
    const run = async () => {
      for (let behind = 0; ;) {
        const page = await readPage();
        if (controller.signal.aborted) return;
        at.cursor = page.next;
        at.end ??= page.tail;
        behind = page.more ? behind + page.scanned : 0;
        const hasRoom = at.job.add(page);
        const ending = at.job.isLive ? "live" : "done";
        const phase = !page.more ? ending : !hasRoom ? "full" : behind >= SCANNED_MAX ? "bounded" : "reading";
        setState((old) => ({
          phase: old.phase === "stopped" && isRunning(phase) ? old.phase : phase,
          scanned: old.scanned + page.scanned,
          version: old.version + Math.sign(page.items.length),
          readAtMs: Date.now(),
          absentFields: stillAbsent(old.absentFields, page),
          last: { remaining: page.remaining, unavailable: page.unavailable },
        }));
        if (!isRunning(phase)) return;
        await pause(phase === "live" ? LIVE_MS : 0, controller.signal);
      }
    };
    run().catch((thrown: unknown) => {
      if (!controller.signal.aborted) setState((old) => ({ ...old, phase: "stopped", error: asError(thrown) }));
    });
    return () => controller.abort();
  }, [isOn]);
  const toggle = () => setState((old) => ({ ...old, phase: isOn ? "stopped" : "reading", error: undefined }));
  return { ...state, toggle };
}

export function Progress({ of: { phase, scanned, last, readAtMs, toggle } }: { of: Scan }) {
  const [tone, word] = PHASES[phase];
  const remaining = last?.remaining ?? 0;
  const isStanding = phase !== "reading" && phase !== "live";
  return (
    <>
      <p class="tail scan">
        <span class={`state ${tone}`} role="status">
          {word}
        </span>
        {remaining > 0 && <progress aria-label="Progress" value={scanned} max={scanned + remaining} />}
        <span class="faint">
          {plural(scanned, "record")} scanned{remaining > 0 && `, about ${count(remaining)} left`}
          {isStanding && readAtMs !== undefined && `, as of ${dateTime(readAtMs)}`}
        </span>
      </p>
      {phase !== "done" && phase !== "full" && (
        <button type="button" class="small" onClick={toggle}>
          {isRunning(phase) ? "Stop" : "Continue"}
        </button>
      )}
    </>
  );
}

export function Problems({ of: { error, last, absentFields } }: { of: Scan }) {
  return (
    <>
      <Failure error={error} />
      <Unavailable partitions={last?.unavailable ?? []} />
      <AbsentFields of={absentFields} />
    </>
  );
}
