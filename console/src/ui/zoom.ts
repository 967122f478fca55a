// Zooming into a chart by dragging across it.

import type uPlot from "uplot";

/** A shorter drag is a click. */
const DRAG_PIXELS_MIN = 8;

/** A part of a chart's time axis, in the unit of that axis. */
export interface Zoom {
  since: number;
  until: number;
}

/** uPlot's own selection follows only a mouse, while pointer events also follow a finger. */
export function zoomByDragging(chart: uPlot, onZoom: (zoom: Zoom) => void): void {
  const { over } = chart;
  let start: number | undefined;
  const pixelOf = ({ clientX }: PointerEvent) =>
    Math.min(Math.max(clientX - over.getBoundingClientRect().left, 0), over.clientWidth);
  const select = (left: number, width: number) => chart.setSelect({ left, width, top: 0, height: over.clientHeight });
  const end = () => {
    start = undefined;
    select(0, 0);
  };
  over.onpointerdown = (event) => {
    if (event.button !== 0) return;
    start = pixelOf(event);
    over.setPointerCapture(event.pointerId);
  };
  over.onpointermove = (event) => {
    if (start !== undefined) select(Math.min(start, pixelOf(event)), Math.abs(pixelOf(event) - start));
  };
  over.onpointercancel = end;
  over.onpointerup = (event) => {
    const pixels = [start ?? pixelOf(event), pixelOf(event)];
    const left = Math.min(...pixels);
    const right = Math.max(...pixels);
    end();
    const zoom = { since: chart.posToVal(left, "x"), until: chart.posToVal(right, "x") };
    if (right - left >= DRAG_PIXELS_MIN && zoom.since < zoom.until) onZoom(zoom);
  };
}
