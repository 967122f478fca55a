import { useListing, useRead } from "../../api/hooks";
import type { Segment, Topic } from "../../api/types";
import { count, dateTime, NONE, size } from "../../lib/format";
import { amend, link } from "../../lib/router";
import { Input, onFields } from "../../ui/form";
import { Card } from "../../ui/layout";
import { Badge, Empty, type Tone } from "../../ui/notices";
import { Pages, Table } from "../../ui/table";

const STATES: Record<Segment["state"], [string, Tone]> = {
  active: ["Active", "good"],
  sealing: ["Sealing", "warn"],
  sealed: ["Sealed", "plain"],
  tiered: ["Tiered", "kafka"],
};

const PARTITIONS_READ_MAX = 1_000;

const idOf = (segment: Segment) => `${segment.base_offset}/${segment.epoch ?? ""}`;

function offsets({ base_offset: base, end_offset: end }: Segment): string {
  if (end === null) return `from ${count(base)}`;
  return end === base ? `none, at ${count(base)}` : `${count(base)} to ${count(end - 1)}`;
}

function Copies({ segment }: { segment: Segment }) {
  return (
    <div class="badges">
      {segment.copies.map(({ node, live, complete }) => {
        const notes = [node === segment.leader && "leader", !live && "down", !complete && "incomplete"].filter(Boolean);
        return (
          <Badge key={node} tone={!live ? "bad" : complete ? "plain" : "warn"}>
            {[`Node ${node}`, ...notes].join(", ")}
          </Badge>
        );
      })}
      {segment.in_store && <Badge tone="kafka">Object store</Badge>}
    </div>
  );
}

/** The table at a glance, oldest on the left. */
function Chain({ segments }: { segments: Segment[] }) {
  return (
    <div class="chain" aria-hidden="true">
      <div>
        {segments.toReversed().map((it) => (
          <span key={idOf(it)} class={STATES[it.state][1]} title={`${it.state}: ${offsets(it)}`}>
            <b>{STATES[it.state][0]}</b>
          </span>
        ))}
      </div>
      <p>
        <span>Older</span>
        <span>Newer</span>
      </p>
    </div>
  );
}

/** The metadata has no size for the active segment, so it is the part of its partition that is not sealed. */
function useActiveBytes(name: string, partition: number, segments: Segment[] = []): number | null {
  const { data } = useRead("/topics/partitions", { name, limit: Math.min(partition + 1, PARTITIONS_READ_MAX) });
  const own = data?.items.find((one) => one.partition === partition);
  if (typeof own?.size_bytes !== "number" || segments.some(({ state }) => state === "sealing")) return null;
  return Math.max(0, own.size_bytes - own.sealed_bytes);
}

export function Segments({ topic: { name, partitions }, partition }: { topic: Topic; partition: number }) {
  const segments = useListing("/topics/segments", { name, partition });
  const activeBytes = useActiveBytes(name, partition, segments.data?.items);
  const tools = (
    <form
      class="inline"
      key={partition}
      onSubmit={onFields((fields) => amend({ partition: fields.text("partition") }))}
    >
      <Input
        label={`Partition, 0 to ${partitions - 1}`}
        name="partition"
        kind="number"
        initial={String(partition)}
        required
      />
      <button>Show</button>
    </form>
  );
  const read = (it: Segment) => link("/messages", { topic: name, partition, from: "offset", at: it.base_offset });
  return (
    <Card title={`${name}-${partition}`} tools={partitions > 1 && tools}>
      <Pages of={segments} empty={<Empty title="No segments" />}>
        {(items) => (
          <>
            <Chain segments={items} />
            <Table
              label="Segments"
              items={items}
              id={idOf}
              columns={[
                ["State", (it) => <Badge tone={STATES[it.state][1]}>{STATES[it.state][0]}</Badge>],
                ["Offsets", offsets, "nowrap"],
                ["Copies", (it) => <Copies segment={it} />],
                ["Newest record", (it) => dateTime(it.max_timestamp_ms)],
                ["Epoch", (it) => it.epoch ?? NONE, "number"],
                ["Size", ({ state, bytes }) => size(state === "active" ? activeBytes : bytes), "number"],
                ["Messages", (it) => <a href={read(it)}>Messages</a>, "action"],
              ]}
            />
          </>
        )}
      </Pages>
    </Card>
  );
}
