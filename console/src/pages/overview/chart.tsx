import { useEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";

import { instant, NONE } from "../../lib/format";
import { useStore } from "../../lib/store";
import { type Measure, type Protocol, samples } from "./traffic";

const HEIGHT = 180;
const SPAN_SECONDS_MIN = 60;

export type Line = [label: string, protocol: Protocol, measure: Measure];

interface ChartProps {
  title: string;
  lines: Line[];
  format: (value: number) => string;
  /** The distances that ticks may have. */
  steps: number[];
}

const isOut = (measure: Measure) => measure.endsWith("_out");
const timeOfDay = (seconds: number) => instant(Math.round(seconds * 1_000)).slice(11, 19);

function options(
  { lines, format, steps }: ChartProps,
  host: HTMLElement,
  onPoint: (index?: number) => void,
): uPlot.Options {
  // Functions, so that the next drawing follows the theme.
  const colour = (name: string) => () => getComputedStyle(host).getPropertyValue(`--${name}`);
  const axis = { stroke: colour("muted"), font: `11px ${getComputedStyle(host).fontFamily}`, ticks: { show: false } };
  const series = lines.map(([, protocol, measure]) => ({
    stroke: colour(protocol),
    width: 2,
    dash: isOut(measure) ? [4, 4] : [],
    points: { show: false },
  }));
  return {
    width: host.clientWidth,
    height: HEIGHT,
    padding: [10, 24, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    scales: {
      x: { range: (_, first, last) => [Math.min(first, last - SPAN_SECONDS_MIN), last] },
      y: { range: (_, __, max) => [0, Math.max(max * 1.15, 4)] },
    },
    axes: [
      { ...axis, size: 28, space: 80, grid: { show: false }, values: (_, ticks) => ticks.map(timeOfDay) },
      {
        ...axis,
        size: 62,
        incrs: steps,
        grid: { stroke: colour("line"), width: 1 },
        values: (_, ticks) => ticks.map(format),
      },
    ],
    series: [{}, ...series],
    hooks: { setCursor: [(plot) => onPoint(plot.cursor.idx ?? undefined)] },
  };
}

/** `props` must be a constant. The legend has the figures as text: the latest, or those under the pointer. */
export function Chart({ of: props }: { of: ChartProps }) {
  const history = useStore(samples);
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [pointed, setPointed] = useState<number>();
  useEffect(() => {
    const element = host.current;
    if (!element) return;
    const chart = (plot.current = new uPlot(options(props, element, setPointed), undefined, element));
    const observer = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, [props]);
  useEffect(() => {
    const values = props.lines.map(([, protocol, measure]) => history.map((one) => one.value(protocol, measure)));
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
        {props.lines.map(([label, protocol, measure]) => {
          const value = shown?.value(protocol, measure) ?? null;
          return (
            <div key={label}>
              <dt class={`${protocol} ${isOut(measure) ? "dashed" : ""}`}>{label}</dt>
              <dd>{value === null ? NONE : props.format(value)}</dd>
            </div>
          );
        })}
      </dl>
    </section>
  );
}
