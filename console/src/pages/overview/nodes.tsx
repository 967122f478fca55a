import type { ClusterNode, Item } from "../../api/types";
import { count, NONE, size } from "../../lib/format";
import { link } from "../../lib/router";
import { useStore } from "../../lib/store";
import { Card } from "../../ui/layout";
import { Badge } from "../../ui/notices";
import { type Column, Table } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { Drain } from "../cluster/drain";
import { Elect } from "../cluster/elect";
import { percent } from "./node";
import { latest } from "./traffic";

function NodeName({ node: { node, address, rack }, hasPage }: { node: ClusterNode; hasPage: boolean }) {
  return (
    <>
      <strong class="nowrap">{hasPage ? <a href={link("/", { node })}>Node {node}</a> : `Node ${node}`}</strong>
      {address && (
        <small>
          <Code of={address} />
        </small>
      )}
      {rack && (
        <small>
          Rack <Text of={rack} />
        </small>
      )}
    </>
  );
}

function NodeState({ node, isSilent }: { node: ClusterNode; isSilent: boolean }) {
  if (node.fenced) return <Badge tone="bad">Fenced</Badge>;
  if (isSilent) return <Badge tone="bad">Unreachable</Badge>;
  if (node.decommissioning) return <Badge tone="warn">Decommissioning</Badge>;
  if (node.draining) return <Badge tone="warn">Draining</Badge>;
  // A node that only votes sends no heartbeats.
  return node.fenced === null ? <Badge>In the quorum</Badge> : <Badge tone="good">Up</Badge>;
}

function roles(node: ClusterNode): string {
  const vote = node.leads ? "quorum leader" : node.voter ? "voter" : node.controller && "controller";
  return [node.broker && "broker", node.gateway && "gateway", vote].filter(Boolean).join(", ");
}

interface NodesProps {
  of: ClusterNode[];
  used: (node: ClusterNode) => Item<"/cluster/usage"> | undefined;
  hasTraffic: boolean;
}

export function Nodes({ of: nodes, used, hasTraffic }: NodesProps) {
  const traffic = useStore(latest).data;
  const silent = traffic?.unreachable.map((one) => one.node) ?? [];
  const cpu = (node: ClusterNode) => {
    const own = used(node);
    return own ? percent(own.cpu_percent) : NONE;
  };
  const connections = (node: ClusterNode) => {
    const own = traffic?.items.find((one) => one.node === node.node);
    return count(own ? own.kafka.connections + own.mqtt.connections : null);
  };
  const columns: Column<ClusterNode>[] = [
    ["Node", (node) => <NodeName node={node} hasPage={!!used(node)} />],
    ["State", (node) => <NodeState node={node} isSilent={silent.includes(node.node)} />],
    ["Roles", roles],
    ["Connections", connections, "number"],
    ["Leads", (node) => count(node.leaders), "number"],
    ["Version", (node) => <Text of={used(node)?.version ?? null} />, "nowrap"],
    ["CPU", cpu, "number"],
    ["Memory", (node) => size(used(node)?.memory_bytes ?? null), "number"],
    ["Free disk", (node) => size(used(node)?.disk_available_bytes ?? null), "number"],
  ];
  // A single broker has no other to hand its segments to.
  const hasPeers = nodes.filter((node) => node.broker).length > 1;
  if (hasPeers || nodes.some((node) => node.decommissioning))
    columns.push(["Actions", (node) => <Drain of={node} />, "action"]);
  return (
    <Card title="Nodes" tools={hasTraffic && <Elect />}>
      <Table label="Nodes" items={nodes} id={(node) => node.node} columns={columns} />
      <p class="pager">Leads counts the partitions that a node leads, including those of internal topics.</p>
    </Card>
  );
}
