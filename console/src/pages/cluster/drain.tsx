import { change } from "../../api/client";
import { useRead } from "../../api/hooks";
import type { ClusterNode } from "../../api/types";
import { plural, size } from "../../lib/format";
import { Change } from "../../ui/dialog";
import type { Fields } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { warned } from "../../ui/warned";

function Progress({ node }: { node: number }) {
  const status = useRead("/cluster/drain/status", { node }).data;
  if (status?.state === "drained") return <Notice tone="good">Node {node} is drained, and can be removed.</Notice>;
  if (status?.state !== "draining") return null;
  const left = [
    plural(status.open_segments, "open segment"),
    `${plural(status.sealed_segments, "sealed segment")} of ${size(status.sealed_bytes)}`,
    ...(status.mqtt_clients === null ? [] : [plural(status.mqtt_clients, "MQTT client")]),
  ];
  return (
    <Notice tone="plain">
      Node {node} is draining. It still has {left.join(", ")}.
      {status.offline.length > 0 && ` These brokers are offline: ${status.offline.join(", ")}.`}
    </Notice>
  );
}

/** How far each drain is. */
export function Drains({ nodes = [] }: { nodes?: ClusterNode[] }) {
  const draining = nodes.filter((it) => it.broker && it.decommissioning);
  return (
    <>
      {draining.map((it) => (
        <Progress key={it.node} node={it.node} />
      ))}
    </>
  );
}

export function Drain({ of: { node, broker, decommissioning } }: { of: ClusterNode }) {
  if (!broker) return null;
  const stop = async () => {
    await change("/cluster/drain", { node, cancel: true });
    return { done: `Node ${node} is back in service.` };
  };
  const start = (fields: Fields) =>
    warned({ drain: { node } }, fields, "Drain", async () => {
      await change("/cluster/drain", { node });
      return { done: `Node ${node} is draining.` };
    });
  return decommissioning ? (
    <Change label="Stop drain" kind="small" run={stop}>
      <p>Node {node} takes segments and MQTT clients again.</p>
    </Change>
  ) : (
    <Change label="Drain" title="Drain node" kind="row" run={start}>
      <p>
        This moves all segments of <strong>node {node}</strong> to other brokers, and disconnects its MQTT clients. No
        records are lost.
      </p>
    </Change>
  );
}
