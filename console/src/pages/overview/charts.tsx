import { useMemo } from "preact/hooks";

import { compact, count, recent, size } from "../../lib/format";
import { adjust, useParameter } from "../../lib/router";
import { useStore } from "../../lib/store";
import { Choice } from "../../ui/form";
import { Failure, Notice } from "../../ui/notices";
import { BINARY, type ChartProps, Charts, DECIMAL, type Line } from "./chart";
import { samples, useHistory } from "./traffic";

type Span = "day" | "live";

const SPANS: [Span, string][] = [
  ["day", "24 hours"],
  ["live", "5 minutes"],
];
const flows = (unit: "records" | "bytes"): Line[] => [
  ["Kafka in", "kafka", `kafka.${unit}_in`],
  ["MQTT in", "mqtt", `mqtt.${unit}_in`],
  ["Kafka out", "kafka", `kafka.${unit}_out`],
  ["MQTT out", "mqtt", `mqtt.${unit}_out`],
];
const CONNECTIONS: Line[] = [
  ["Kafka", "kafka", "kafka.connections"],
  ["MQTT", "mqtt", "mqtt.connections"],
];
export const TRAFFIC_CHARTS: ChartProps[] = [
  { title: "Records per second", lines: flows("records"), format: compact, steps: DECIMAL },
  { title: "Network bytes per second", lines: flows("bytes"), format: size, steps: BINARY },
  { title: "Connections", lines: CONNECTIONS, format: count, steps: DECIMAL },
];

/** The traffic of the whole cluster. */
export function TrafficCharts() {
  const span = useParameter("span") === "live" ? "live" : "day";
  const setSpan = (to: Span) => adjust({ span: to === "live" ? to : undefined });
  const { points, error } = useHistory();
  const live = useStore(samples);
  const history = useMemo(() => {
    if (span === "live" || points.length === 0) return live;
    // The first sample has no rates yet, and would cut the lines. While it is the only one, it keeps the legend current.
    const fine = live.length > 1 ? live.slice(1) : live;
    const since = fine[0]?.seconds ?? Infinity;
    return [...points.filter((one) => one.seconds < since), ...fine];
  }, [span, points, live]);
  const partial = history.findLast((one) => one.isPartial);
  return (
    <>
      <Charts
        title="Traffic of Kafka and MQTT clients"
        of={TRAFFIC_CHARTS}
        history={history}
        tools={<Choice label="Time span" value={span} options={SPANS} onChange={setSpan} />}
      />
      {partial && (
        <Notice tone="plain">
          The charts are incomplete up to {recent(partial.seconds * 1_000).replace(/\.\d+$/, "")}, because a node is
          down, or has started or left since. A figure with a + is only a lower bound.
        </Notice>
      )}
      {/* The page reports a node that does not answer at all. */}
      {live.length > 0 && points.length === 0 && <Failure error={error} />}
    </>
  );
}
