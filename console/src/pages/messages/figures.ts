// The numbers of a plot, in its table, in its file and on its axis. Pure.

import type { Exact } from "../../lib/json";
import type { Point } from "./series";

/** The digits of a mean that rounding errors leave intact. */
const MEAN_DIGITS = 15;
/** uPlot draws readings as a flat line if they are about so many times larger than their differences. */
const FLAT_RATIO = 1e9;
/** The most by which a label may miss a tick above an origin. */
const TICK_ERROR_MAX = 1e-5;

const allDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 21 });

/** Such a number may have been rounded, so it is never written like an integer. */
const isHuge = (value: Exact) => typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;
const isTiny = (value: number) => value !== 0 && Math.abs(value) < 1e-9;

/** For a person. Adding 0 turns -0 into 0. */
export function figure(value: Exact): string {
  if (typeof value === "bigint") return allDigits.format(value);
  return isHuge(value) || isTiny(value) ? value.toExponential() : allDigits.format(value + 0);
}

/** For a file. */
export const plain = (value: Exact) => (isHuge(value) ? Number(value).toExponential() : String(value));

export function meanOf({ mean, min, max }: Point): Exact {
  if (min === max) return min;
  return Math.abs(mean) < 10 ** MEAN_DIGITS ? Number(mean.toPrecision(MEAN_DIGITS)) : mean;
}

/** With as many decimals as the readings beside it, and at least two. */
export function shortMeanOf(point: Point): Exact {
  const mean = meanOf(point);
  if (typeof mean === "bigint" || point.min === point.max) return mean;
  const decimals = [point.last, point.min, point.max].map((it) => allDigits.format(it).split(".")[1]?.length ?? 0);
  return Number(mean.toFixed(Math.min(100, Math.max(2, ...decimals))));
}

/** Draws large readings that differ only in their last digits as distances from a round number below them. */
export class Axis {
  private origin = 0n;

  /** Chooses the origin for readings from `min` to `max`. */
  fit({ min, max }: Point): void {
    const span = Math.max(1, Number(max) - Number(min));
    if (Math.abs(Number(min)) < span * FLAT_RATIO || isHuge(min)) {
      this.origin = 0n;
      return;
    }

    const unit = 10n ** BigInt(Math.ceil(Math.log10(span)));
    this.origin = ((typeof min === "bigint" ? min : BigInt(Math.floor(min))) / unit) * unit;
  }

  /** The heights of a point's maximum, minimum and mean. */
  heights(point: Point): [number, number, number] {
    const height = (value: Exact) =>
      typeof value === "bigint" ? Number(value - this.origin) : value - Number(this.origin);
    const [max, min] = [height(point.max), height(point.min)];
    return [max, min, Math.min(max, Math.max(min, height(point.mean)))];
  }

  /** A tick whose digits do not fit a double gets a label only if it is a whole number. */
  label(tick: number): string {
    if (this.origin === 0n) return figure(Number(tick.toPrecision(MEAN_DIGITS)));
    if (Number.isInteger(tick)) return figure(this.origin + BigInt(tick));

    const value = Number((Number(this.origin) + tick).toPrecision(MEAN_DIGITS));
    const isExact = Math.abs(value - Number(this.origin) - tick) < TICK_ERROR_MAX;
    return isExact && !Number.isInteger(value) ? figure(value) : "";
  }
}
