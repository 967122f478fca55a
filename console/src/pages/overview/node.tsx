import { useMemo } from "preact/hooks";

import { useRead } from "../../api/hooks";
import { compact, count, size } from "../../lib/format";
import { link } from "../../lib/router";
import { Figures, Heading } from "../../ui/layout";
import { Empty, Failure, Loading, Missing } from "../../ui/notices";
import { Text } from "../../ui/text";
import { BINARY, type ChartProps, Charts, DECIMAL } from "./chart";
import { TRAFFIC_CHARTS } from "./charts";
import { MemoryByKind } from "./memory";
import { usageOf, useHistory } from "./traffic";

export const percent = (value: number) => `${compact(value)}%`;

const CHARTS: ChartProps[] = [
  { title: "CPU", lines: [["Of one core", "kafka", "cpu"]], format: percent, steps: DECIMAL },
  { title: "Memory", lines: [["Resident", "kafka", "memory"]], format: size, steps: BINARY },
  { title: "Disk", lines: [["Used", "kafka", "disk"]], format: size, steps: BINARY },
  {
    title: "Failures per minute",
    lines: [
      ["Dropped", "warn", "dropped"],
      ["Logins", "bad", "logins"],
    ],
    format: compact,
    steps: DECIMAL,
  },
  ...TRAFFIC_CHARTS,
];

export function NodePage({ node }: { node: number }) {
  const { data, error } = useRead("/cluster/usage", undefined);
  const usage = data?.items.find((one) => one.node === node);
  const { points, newest, error: historyError } = useHistory(node);
  const history = useMemo(() => {
    if (!usage) return points;
    const seconds = usage.time_ms / 1_000;
    return [...points.filter((one) => one.seconds < seconds), { seconds, values: usageOf(newest, usage) }];
  }, [points, newest, usage]);
  return (
    <>
      <Heading
        title={`Node ${node}`}
        parent={["Overview", link("/")]}
        about="See the load of this node since it started, for up to 24 hours."
      />
      <Failure error={error ?? historyError} isStale={!!data} />
      <Missing nodes={data?.unreachable.filter((one) => one.node === node)} />
      {!data && !error && <Loading />}
      {data && !usage && <Empty title="No figures">Only brokers and gateways that are up report them.</Empty>}
      {usage && (
        <>
          <Figures
            of={[
              ["Version", <Text of={usage.version} />],
              ["CPU", percent(usage.cpu_percent)],
              ["Memory", size(usage.memory_bytes)],
              [
                "Free disk",
                <>
                  {size(usage.disk_available_bytes)} <small>of {size(usage.disk_size_bytes)}</small>
                </>,
              ],
              ["Dropped messages", count(usage.dropped_messages)],
              ["Failed logins", count(usage.failed_logins)],
            ]}
          />
          <Charts title="History" of={CHARTS} history={history} />
          <MemoryByKind of={usage} />
        </>
      )}
    </>
  );
}
