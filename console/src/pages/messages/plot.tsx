import { useEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";

import type { SummaryPage } from "../../api/types";
import { csv, saveCsv } from "../../lib/csv";
import { count, duration, instant } from "../../lib/format";
import type { Exact } from "../../lib/json";
import { go, link, place } from "../../lib/router";
import { maintain } from "../../ui/canvas";
import { Card } from "../../ui/layout";
import { Empty, Loading, Notice } from "../../ui/notices";
import { type Column, Table } from "../../ui/table";
import { Code } from "../../ui/text";
import { type Zoom, zoomByDragging } from "../../ui/zoom";
import { Axis, figure, meanOf, plain, shortMeanOf } from "./figures";
import { type Selector, type Start, summaries } from "./records";
import { Problems, Progress, useScan } from "./scan";
import { joined, LINES_MAX, type Point, Series } from "./series";

const HEIGHT = 320;
/** Legible in both themes. The classes `line-0` and so on have the same colours. */
const COLOURS = ["#14939c", "#8a70e8", "#c77d12", "#d6538a", "#3f9a4d", "#4285e0"];
/** The most that a character of an axis label takes, and the room beside the label, in pixels. */
const DIGIT_WIDTH = 7;
const AXIS_MARGIN = 24;
/** A longer number of the table may wrap. */
const FIGURE_CHARACTERS_MAX = 16;

/** The time of day, as exact as the ticks are apart, and under it the date where that changes. */
function timeLabels(ticks: number[], apartMs: number): string[] {
  const end = apartMs < 1_000 ? 23 : apartMs < 60_000 ? 19 : 16;
  const texts = ticks.map(instant);
  return texts.map((text, index) => {
    const [date, time] = [text.slice(0, 10), text.slice(11, end)];
    return texts[index - 1]?.startsWith(date) ? time : `${time}\n${date}`;
  });
}

function options(
  lines: number,
  zoom: Zoom | undefined,
  readings: Axis,
  host: HTMLElement,
  onPoint: (index?: number) => void,
): uPlot.Options {
  // Functions, so that the next drawing follows the theme.
  const themed = (name: string) => () => getComputedStyle(host).getPropertyValue(`--${name}`);
  const axis = { stroke: themed("muted"), font: `11px ${getComputedStyle(host).fontFamily}`, ticks: { show: false } };
  const colours = COLOURS.slice(0, lines);
  const edge = { width: 0, spanGaps: true, points: { show: false } };
  return {
    width: host.clientWidth,
    height: HEIGHT,
    ms: 1,
    padding: [16, 40, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, points: { show: false } },
    scales: { x: zoom ? { range: [zoom.since, zoom.until] } : {} },
    axes: [
      { ...axis, space: 90, grid: { show: false }, values: (_, ticks, __, ___, apartMs) => timeLabels(ticks, apartMs) },
      {
        ...axis,
        size: (_, labels: string[] | null) =>
          AXIS_MARGIN + DIGIT_WIDTH * Math.max(6, ...(labels ?? []).map((label) => label.length)),
        grid: { stroke: themed("line"), width: 1 },
        values: (_, ticks) => ticks.map((tick) => readings.label(tick)),
      },
    ],
    series: [
      {},
      ...colours.flatMap((stroke) => [
        { ...edge },
        { ...edge },
        { stroke, width: 2, spanGaps: true, points: { fill: stroke } },
      ]),
    ],
    bands: colours.map((colour, line): uPlot.Band => ({ series: [3 * line + 1, 3 * line + 2], fill: `${colour}30` })),
    hooks: { setCursor: [(plot) => onPoint(plot.cursor.idx ?? undefined)] },
  };
}

interface Row {
  name: string;
  index: number;
  point: Point;
}

/** Four numbers of 64 bits do not fit a row, and one that is cut would pass for another. */
function Figure({ of: value }: { of: Exact }) {
  const text = figure(value);
  return <span class={text.length > FIGURE_CHARACTERS_MAX ? "long-figure" : undefined}>{text}</span>;
}

function columns(isMerged: boolean): Column<Row>[] {
  const label = ({ name, index }: Row) => (
    <span class={`swatch line-${index}`}>{isMerged ? `All topics (over ${LINES_MAX})` : <Code of={name} />}</span>
  );
  return [
    ["Line", label],
    ["Last", ({ point }) => <Figure of={point.last} />, "number"],
    ["Min", ({ point }) => <Figure of={point.min} />, "number"],
    ["Mean", ({ point }) => <Figure of={shortMeanOf(point)} />, "number"],
    ["Max", ({ point }) => <Figure of={point.max} />, "number"],
    ["Readings", ({ point }) => count(point.count), "number"],
  ];
}

/** The zoom is part of the place, so Back undoes it and a link shares it. */
function zoomTo({ since, until }: Zoom) {
  go("/messages", { ...place.value.query, since: Math.max(0, Math.floor(since)), until: Math.ceil(until) });
}

/** The table has the figures as text: of the whole plot, or of the step under the pointer. */
function Chart({ series, version }: { series: Series; version: number }) {
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [pointed, setPointed] = useState<number>();
  const [axis] = useState(() => new Axis());
  const lines = series.lines.size;
  useEffect(() => {
    const element = host.current;
    if (!element) return;
    const chart = (plot.current = new uPlot(
      options(lines, series.zoom, axis, element, setPointed),
      undefined,
      element,
    ));
    zoomByDragging(chart, zoomTo);
    return maintain(chart, element);
  }, [series, lines, axis]);
  useEffect(() => {
    // More lines may have arrived since this rendering.
    const [times, drawn] = [series.times(), [...series.lines.values()].slice(0, lines)];
    if (drawn.length < lines) return;
    axis.fit(drawn.flatMap((line) => [...line.values()]).reduce(joined));
    const values = drawn.flatMap((line) => {
      const heights = times.map((time) => line.get(time)).map((point) => point && axis.heights(point));
      return [0, 1, 2].map((measure) => heights.map((ofPoint) => ofPoint?.[measure] ?? null));
    });
    plot.current?.setData([times, ...values]);
  }, [series, lines, axis, version]);
  const time = pointed === undefined ? undefined : series.times()[pointed];
  const rows = [...series.lines].flatMap(([name, line], index) => {
    const point = time === undefined ? [...line.values()].reduce(joined) : line.get(time);
    return point ? [{ name, index, point }] : [];
  });
  const step = series.stepMs < 1_000 ? `${series.stepMs} ms` : duration(series.stepMs / 1_000);
  const hasMeans = [...series.lines.values()].some((line) => [...line.values()].some((point) => point.count > 1));
  const about = hasMeans
    ? `A line shows the mean of each ${step}, and its band reaches from the lowest to the highest reading.`
    : "Each point is one reading.";
  const moment = (ms: number) => (series.stepMs === 1 ? `At ${instant(ms)}` : `The ${step} from ${instant(ms)}`);
  return (
    <>
      <div class="plot tall" ref={host} aria-hidden="true" />
      <p class="part faint">{time === undefined ? `${about} Drag to zoom.` : moment(time)}</p>
      <Table label="Lines" columns={columns(series.isMerged)} id={(row) => row.name} items={rows} />
    </>
  );
}

function save({ lines, isGuessed }: Series) {
  const rows = [...lines].flatMap(([name, line]) =>
    [...line]
      .sort(([a], [b]) => a - b)
      .map(([time, point]) => [name, ...[time, point.count, point.min, meanOf(point), point.max].map(plain)]),
  );
  const measures = ["min", "mean", "max"].map((heading) => (isGuessed ? `guessed_${heading}` : heading));
  saveCsv("plot.csv", csv([["name", "time_ms", "count", ...measures], ...rows]));
}

interface PlotProps {
  selector: Selector;
  field: string;
  start?: Start;
  zoom?: Zoom;
}

export function Plot({ selector, field, start, zoom }: PlotProps) {
  const [series] = useState(() => new Series(zoom));
  const scan = useScan<SummaryPage>({
    // A zoomed plot still reads to the end of the log, since a reading may be stored long after its time.
    isLive: start?.to_time_ms === undefined,
    read: (cursor, end, signal) =>
      summaries(
        selector,
        { field, step_ms: series.stepMs, merged: series.isMerged },
        { start: series.zoom ? { time_ms: series.zoom.since } : start, cursor, end },
        signal,
      ),
    add: ({ items }) => {
      series.add(items);
      return true;
    },
  });
  const tools = (
    <>
      <Progress of={scan} />
      {zoom && (
        <a class="button small" href={link("/messages", { ...place.value.query, since: undefined, until: undefined })}>
          Reset zoom
        </a>
      )}
      <button type="button" class="small" onClick={() => save(series)}>
        Save as CSV
      </button>
    </>
  );
  return (
    <Card tools={tools}>
      <Problems of={scan} />
      {series.isGuessed && <Notice tone="warn">No schema fits, so these numbers are guessed as Protobuf.</Notice>}
      {series.lines.size > 0 ? (
        <Chart series={series} version={scan.version} />
      ) : !scan.last ? (
        !scan.error && <Loading />
      ) : zoom ? (
        <Empty title="No numbers in this part of the plot" />
      ) : (
        <Empty title="No numbers so far">
          Give a numeric field, such as celsius or cells.0.volts, or an earlier start. Without a field, the payload
          itself must be a number.
        </Empty>
      )}
    </Card>
  );
}
