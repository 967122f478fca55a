// The points of a plot. Pure.

import type { Summary } from "../../api/types";
import { type Exact, exact } from "../../lib/json";
import type { Zoom } from "../../ui/zoom";

/** With more names, they are all drawn as one line. */
export const LINES_MAX = 6;
const STEPS_MAX = 600;
/** Fewer than `STEPS_MAX`, so that the step of a zoomed plot never changes. */
const ZOOM_STEPS_MAX = 512;

export interface Point extends Pick<Summary, "count" | "last_ms"> {
  min: Exact;
  max: Exact;
  last: Exact;
  mean: number;
}

export function joined(old: Point | undefined, point: Point): Point {
  if (!old) return point;
  const count = old.count + point.count;
  const { last, last_ms } = point.last_ms >= old.last_ms ? point : old;
  const mean = old.mean * (old.count / count) + point.mean * (point.count / count);
  const min = point.min < old.min ? point.min : old.min;
  const max = point.max > old.max ? point.max : old.max;
  return { count, last, last_ms, mean, min, max };
}

/** Doubles its step whenever it has too many. Steps begin at multiples of their length, so two make one of the next. */
export class Series {
  stepMs = 1;
  isMerged = false;
  /** Whether a reading comes from Protobuf without a schema. */
  isGuessed = false;
  /** By name, and then by the start of the step. */
  lines = new Map<string, Map<number, Point>>();

  /** The zoom, widened to whole steps. Points outside it are dropped. */
  readonly zoom?: Zoom;

  constructor(zoom?: Zoom) {
    if (!zoom) return;
    while (this.stepMs * ZOOM_STEPS_MAX < zoom.until - zoom.since) this.stepMs *= 2;
    const since = Math.floor(zoom.since / this.stepMs) * this.stepMs;
    const until = Math.ceil(zoom.until / this.stepMs) * this.stepMs;
    this.zoom = { since, until };
  }

  add(summaries: Summary[]): void {
    for (const { name, time_ms, count, last_ms, numbers } of summaries) {
      const isOutside = this.zoom && (time_ms < this.zoom.since || time_ms >= this.zoom.until);
      if (!numbers || isOutside) continue;
      const [min, max, last] = [exact(numbers, "min"), exact(numbers, "max"), exact(numbers, "last")];
      this.put(name, time_ms, { min, max, last, mean: numbers.mean, count, last_ms });
      this.isGuessed ||= numbers.guessed ?? false;
    }
    if (this.lines.size > LINES_MAX) {
      this.isMerged = true;
      this.regroup();
    }
    // A line's place decides its colour, which must not depend on whose reading came first.
    this.lines = new Map([...this.lines].sort(([one], [other]) => one.localeCompare(other)));
    while (this.times().length > STEPS_MAX) {
      this.stepMs *= 2;
      this.regroup();
    }
  }

  times(): number[] {
    return [...new Set([...this.lines.values()].flatMap((line) => [...line.keys()]))].sort((a, b) => a - b);
  }

  private put(name: string, timeMs: number, point: Point): void {
    const [key, start] = [this.isMerged ? "" : name, timeMs - (timeMs % this.stepMs)];
    const line = this.lines.get(key) ?? new Map<number, Point>();
    this.lines.set(key, line.set(start, joined(line.get(start), point)));
  }

  private regroup(): void {
    const old = this.lines;
    this.lines = new Map();
    for (const [name, line] of old) for (const [timeMs, point] of line) this.put(name, timeMs, point);
  }
}
