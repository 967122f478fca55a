// The points of a plot. Pure.

import type { Summary } from "../../api/types";
import type { Zoom } from "../../ui/zoom";

/** With more names, they are all drawn as one line. */
export const LINES_MAX = 6;
const STEPS_MAX = 600;
/** Fewer than `STEPS_MAX`, so that the step of a zoomed plot never changes. */
const ZOOM_STEPS_MAX = 512;

export type Point = NonNullable<Summary["numbers"]> & Pick<Summary, "count" | "last_ms">;

export function joined(old: Point | undefined, point: Point): Point {
  if (!old) return point;
  const count = old.count + point.count;
  const { last, last_ms } = point.last_ms >= old.last_ms ? point : old;
  const mean = old.mean * (old.count / count) + point.mean * (point.count / count);
  return { count, last, last_ms, mean, min: Math.min(old.min, point.min), max: Math.max(old.max, point.max) };
}

/** Doubles its step whenever it has too many. Steps begin at multiples of their length, so two make one of the next. */
export class Series {
  stepMs = 1;
  isMerged = false;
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
      if (numbers && !isOutside) this.put(name, time_ms, { ...numbers, count, last_ms });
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
