import { read } from "../../api/client";
import { useLoad, useRead } from "../../api/hooks";
import type { Cluster, ClusterNode, Read, Status } from "../../api/types";
import { count, NONE } from "../../lib/format";
import { link, type Place } from "../../lib/router";
import { useStore } from "../../lib/store";
import { Card, Facts, Figures, Heading } from "../../ui/layout";
import { Failure, Loading, Missing, Notice } from "../../ui/notices";
import { Code } from "../../ui/text";
import { useBackups } from "../cluster/backups";
import { Drains } from "../cluster/drain";
import { Attention, VERDICTS } from "./attention";
import { TrafficCharts } from "./charts";
import { FirstStep } from "./first-step";
import { FleetTiles } from "./fleet";
import { LaggingGroups } from "./lagging";
import { NodePage } from "./node";
import { Nodes } from "./nodes";
import { latest } from "./traffic";
import { TroubleCounts } from "./troubled";

const USAGE_MS = 5_000;

/** The number of partitions beside it leaves out internal topics, and so may be lower. */
const troubled = (partitions: number) => (
  <>
    {count(partitions)} {partitions > 0 && <small>with internal topics</small>}
  </>
);

function Health({ status, cluster, health }: { status: Status; cluster: Cluster; health?: Read<"/cluster/health"> }) {
  const [word, tone] = health ? VERDICTS[health.verdict] : ([NONE, "plain"] as const);
  return (
    <>
      <div class="section-head">
        <h2>Cluster</h2>
      </div>
      <Figures
        of={[
          ["Health", <span class={`state ${tone}`}>{word}</span>],
          ["Nodes", count(new Set([...cluster.nodes, ...cluster.brokers, ...cluster.gateways]).size)],
          ["Topics", <a href={link("/topics")}>{count(status.user_topics)}</a>],
          ["Partitions", count(status.user_partitions)],
          ["Under-replicated", troubled(cluster.under_replicated)],
          ["Leaderless", troubled(cluster.leaderless)],
        ]}
      />
    </>
  );
}

const servesClients = (status: Status) => status.roles.some((role) => role !== "controller");

function ThisNode({ status }: { status: Status }) {
  const { kafka_advertised, mqtt, mqtt_tls, mqtt_ws, mqtt_wss, kafka_named, mqtt_named } = status.listeners;
  const named = Object.entries(kafka_named).map(([name, one]) => [`Kafka, ${name}`, one.advertised] as const);
  const listeners = [
    ["Kafka", kafka_advertised],
    ...named,
    ["MQTT", mqtt],
    ["MQTT over TLS", mqtt_tls],
    ["WebSocket", mqtt_ws],
    ["WebSocket over TLS", mqtt_wss],
    ...Object.entries(mqtt_named ?? {}).map(
      ([name, one]) => [`MQTT, ${name} (${one.transport})`, one.address] as const,
    ),
  ] as const;
  return (
    <Card title={servesClients(status) ? `Connect to node ${status.node_id}` : "This node"}>
      <div class="part columns">
        {servesClients(status) && (
          <Facts of={listeners.map(([name, address]) => address !== null && [name, <Code of={address} />])} />
        )}
        <Facts
          of={[
            ["Cluster id", <Code of={status.cluster_id} />],
            ["Data", <Code of={status.data_dir} />],
            ["Flush", status.flush],
          ]}
        />
      </div>
    </Card>
  );
}

export function Overview({ query }: Place) {
  return query.node ? <NodePage node={Number(query.node)} /> : <ClusterPage />;
}

/** Finds what a node uses now. */
function useUsage(hasTraffic: boolean) {
  // A node that is only a controller cannot ask the others.
  const usage = useLoad<Read<"/cluster/usage"> | undefined>(
    String(hasTraffic),
    (signal) => (hasTraffic ? read("/cluster/usage", undefined, signal) : Promise.resolve(undefined)),
    USAGE_MS,
  );
  return (node: ClusterNode) => usage.data?.items.find((one) => one.node === node.node);
}

interface FleetProps {
  health?: Read<"/cluster/health">;
  reporting: number[];
  isStale: boolean;
}

/** The tiles and the concerns share their data, so that they agree. */
function Fleet({ health, reporting, isStale }: FleetProps) {
  const links = useRead("/links", undefined);
  const backups = useBackups();
  const trouble = useRead("/mqtt/troubled/summary", undefined);
  const summary = trouble.error ? undefined : trouble.data;
  const traffic = useStore(latest);
  return (
    <>
      <FleetTiles allLinks={links} trouble={trouble} backups={backups} />
      <Missing nodes={traffic.data?.unreachable} />
      {!isStale && (
        <div class="concerns">
          <Attention
            health={health}
            links={links.data}
            backups={backups.data}
            trouble={summary}
            reporting={reporting}
          />
          <TroubleCounts of={summary} />
          <LaggingGroups />
        </div>
      )}
    </>
  );
}

function ClusterPage() {
  const status = useRead("/status", undefined);
  const cluster = useRead("/cluster/status", undefined);
  const nodes = useRead("/cluster/nodes", undefined);
  const health = useRead("/cluster/health", undefined);
  const traffic = useStore(latest);
  const error = status.error ?? cluster.error ?? nodes.error ?? health.error;
  const hasTraffic = !!status.data && servesClients(status.data);
  const used = useUsage(hasTraffic);
  const reporting = nodes.data?.filter(used).map(({ node }) => node) ?? [];
  return (
    <>
      <Heading title="Overview" about="See how your fleet is doing, and what needs attention." />
      <Failure error={error ?? (hasTraffic ? traffic.error : undefined)} isStale={!!status.data} />
      {!status.data && !error && <Loading />}
      {hasTraffic && status.data?.user_topics === 0 && <FirstStep />}
      {hasTraffic && <Fleet health={health.data} reporting={reporting} isStale={!!error} />}
      {status.data && !hasTraffic && !error && (
        <div class="concerns">
          <Attention health={health.data} reporting={reporting} />
        </div>
      )}
      {hasTraffic && <TrafficCharts />}
      {!error && status.data && cluster.data && (
        <Health status={status.data} cluster={cluster.data} health={health.data} />
      )}
      {status.data && !hasTraffic && (
        <Notice tone="plain">
          This node is only a controller. For traffic, messages, topics and clients, open the console of a broker.
        </Notice>
      )}
      {nodes.data && <Nodes of={nodes.data} used={used} hasTraffic={hasTraffic} />}
      <Drains nodes={nodes.data} />
      {status.data && <ThisNode status={status.data} />}
    </>
  );
}
