import type { Read } from "../../api/types";
import { size } from "../../lib/format";
import { Card } from "../../ui/layout";
import { Table } from "../../ui/table";

const KINDS: Record<string, string> = {
  login: "Connections before their login",
  input: "MQTT input",
  delivery: "MQTT delivery",
  request: "Kafka and admin requests",
  fetch: "Fetched records",
  forwarded: "Forwarded by other nodes",
  replication: "Replication",
  link: "Links",
  cache: "Caches",
};

interface Row {
  name: string;
  used: number;
  share: number | null;
}

/**
 * What each kind of traffic is charged, and what the node holds outside of its budget. A record that two
 * kinds hold counts for both, so the rest is a lower bound.
 */
export function MemoryByKind({ of: usage }: { of: Read<"/cluster/usage">["items"][number] }) {
  if (!usage.memory?.length) return null;
  const rows: Row[] = usage.memory.map((one) => ({
    name: KINDS[one.kind] ?? one.kind,
    used: one.used_bytes,
    share: one.share_bytes,
  }));
  const charged = rows.reduce((sum, row) => sum + row.used, 0);
  const rest = { name: "Stored state and the rest", used: Math.max(0, usage.memory_bytes - charged), share: null };
  return (
    <Card title="Memory by kind">
      <Table
        label="Memory by kind"
        items={[...rows, rest]}
        id={(row) => row.name}
        columns={[
          ["Kind", (row) => row.name],
          ["Counted", (row) => (row === rest ? `at least ${size(row.used)}` : size(row.used)), "number"],
          ["Share", (row) => size(row.share), "number"],
        ]}
      />
    </Card>
  );
}
