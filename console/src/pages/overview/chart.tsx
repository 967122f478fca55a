import type { ComponentChildren } from "preact";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import uPlot from "uplot";

import { instant, NONE } from "../../lib/format";
import { maintain } from "../../ui/canvas";
import { type Zoom, zoomByDragging } from "../../ui/zoom";
import type { Point } from "./traffic";

const HEIGHT = 180;
const SPAN_SECONDS_MIN = 60;

export const DECIMAL = Array.from({ length: 12 }, (_, power) => [1, 2, 5].map((step) => step * 10 ** power)).flat();
export const BINARY = Array.from({ length: 44 }, (_, power) => 2 ** power);

/** `tone` names a colour of the theme, and `measure` one of a point's values. */
export type Line = [label: string, tone: string, measure: string];

export interface ChartProps {
  title: string;
  lines: Line[];
  format: (value: number) => string;
  /** The distances that ticks may have. */
  steps: number[];
}

const isOut = (measure: string) => measure.endsWith("_out");
const span = (first: number, last: number): uPlot.Range.MinMax => [Math.min(first, last - SPAN_SECONDS_MIN), last];
const timeOfDay = (seconds: number) => instant(Math.round(seconds * 1_000)).slice(11, 19);

function options(
  { lines, format, steps }: ChartProps,
  host: HTMLElement,
  onPoint: (index?: number) => void,
): uPlot.Options {
  // Functions, so that the next drawing follows the theme.
  const colour = (name: string) => () => getComputedStyle(host).getPropertyValue(`--${name}`);
  const axis = { stroke: colour("muted"), font: `11px ${getComputedStyle(host).fontFamily}`, ticks: { show: false } };
  const series = lines.map(([, tone, measure]) => ({
    stroke: colour(tone),
    width: 2,
    dash: isOut(measure) ? [4, 4] : [],
    points: { show: false },
  }));
  return {
    width: host.clientWidth,
    height: HEIGHT,
    padding: [10, 34, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    scales: {
      // uPlot widens the range of a single point to years.
      x: { range: ({ data }, first, last) => (data[0].length === 1 ? span(first, first) : span(first, last)) },
      y: { range: (_, __, max) => [0, Math.max(max * 1.15, 4)] },
    },
    axes: [
      {
        ...axis,
        size: 32,
        gap: 10,
        grid: { show: false },
        // A narrow chart may have room for only one round time.
        splits: (_, __, first, last) => [first, (first + last) / 2, last],
        values: (_, ticks) => ticks.map(timeOfDay),
      },
      {
        ...axis,
        size: 68,
        incrs: steps,
        grid: { stroke: colour("line"), width: 1 },
        values: (_, ticks) => ticks.map(format),
      },
    ],
    series: [{}, ...series],
    hooks: { setCursor: [(plot) => onPoint(plot.cursor.idx ?? undefined)] },
  };
}

/** `props` and `onZoom` must be constants. The legend has the figures as text: the latest, or those under the pointer. */
function Chart({ of: props, history, onZoom }: { of: ChartProps; history: Point[]; onZoom: (zoom: Zoom) => void }) {
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [pointed, setPointed] = useState<number>();
  useEffect(() => {
    const element = host.current;
    if (!element) return;
    const chart = (plot.current = new uPlot(options(props, element, setPointed), undefined, element));
    zoomByDragging(chart, onZoom);
    return maintain(chart, element);
  }, [props, onZoom]);
  useEffect(() => {
    const values = props.lines.map(([, , measure]) => history.map((one) => one.values[measure] ?? null));
    plot.current?.setData([history.map((one) => one.seconds), ...values]);
  }, [props, history]);
  const shown = history.at(pointed ?? -1);
  return (
    <section class="card chart" aria-label={props.title}>
      <h2>
        {props.title} {pointed !== undefined && shown && <span class="faint">at {timeOfDay(shown.seconds)}</span>}
      </h2>
      <div class="plot" ref={host} aria-hidden="true" />
      <dl class="legend">
        {props.lines.map(([label, tone, measure]) => {
          const value = shown?.values[measure] ?? null;
          return (
            <div key={label}>
              <dt class={`${tone} ${isOut(measure) ? "dashed" : ""}`}>{label}</dt>
              <dd>{value === null ? NONE : props.format(value) + (shown?.isPartial ? "+" : "")}</dd>
            </div>
          );
        })}
      </dl>
    </section>
  );
}

interface ChartsProps {
  title: string;
  of: ChartProps[];
  history: Point[];
  tools?: ComponentChildren;
}

/** Charts of one history. Dragging across one of them zooms all. */
export function Charts({ title, of: charts, history, tools }: ChartsProps) {
  const [zoom, setZoom] = useState<Zoom>();
  const shown = useMemo(() => {
    if (!zoom) return history;
    // The points next to the zoom are kept, so that even a narrow zoom has a line.
    const first = history.findLastIndex((point) => point.seconds <= zoom.since);
    const last = history.findIndex((point) => point.seconds >= zoom.until);
    return history.slice(Math.max(first, 0), last < 0 ? undefined : last + 1);
  }, [history, zoom]);
  return (
    <>
      <div class="section-head">
        <h2>{title}</h2>
        {zoom ? (
          <button type="button" class="small" onClick={() => setZoom(undefined)}>
            Reset zoom
          </button>
        ) : (
          tools
        )}
      </div>
      <div class="charts">
        {charts.map((chart) => (
          <Chart key={chart.title} of={chart} history={shown} onZoom={setZoom} />
        ))}
      </div>
    </>
  );
}
