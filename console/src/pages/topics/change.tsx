// What changes a topic, but for its configs.

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { useRead } from "../../api/hooks";
import type { Body, Changed, Item, Read } from "../../api/types";
import { count, plural } from "../../lib/format";
import { Change } from "../../ui/dialog";
import { type Fields, Input, Select } from "../../ui/form";
import { Card } from "../../ui/layout";
import { Notice } from "../../ui/notices";
import { Affected, Previewed } from "../../ui/previewed";

type Topic = Read<"/topics/show">;

const PROTECTION = "mainstem.deletion.protection";
const LIMITS: [string, string][] = [
  ["time", "Before a time"],
  ["offset", "Before an offset"],
  ["latest", "All"],
];
const DESTINATIONS: [string, string][] = [
  ["factor", "The replication factor"],
  ["replicas", "The brokers"],
];

export const isProtected = (topic: Topic) =>
  !!topic.configs?.some((it) => it.name === PROTECTION && it.value === "true");

function Protect({ topic }: { topic: Topic }) {
  const isOn = isProtected(topic);
  const run = async () => {
    const { name } = topic;
    await change("/topics/alter", isOn ? { name, unset: [PROTECTION] } : { name, set: { [PROTECTION]: "true" } });
    return { done: isOn ? "The topic can be deleted again." : "The topic is protected." };
  };
  return (
    <Change label={isOn ? "Unprotect" : "Protect"} run={run}>
      <p>
        Nobody can delete a protected topic: not here, not with the command line, and not with a Kafka client. Retention
        and the deletion of records still apply.
      </p>
    </Change>
  );
}

function AddPartitions({ topic: { name, partitions } }: { topic: Topic }) {
  const run = async (fields: Fields) => {
    const grown = await change("/topics/grow", { name, partitions: Number(fields.text("total")) });
    return { done: `The topic now has ${plural(grown.partitions, "partition")}.` };
  };
  return (
    <Change label="Add partitions" submit="Add" run={run}>
      <p>
        Partitions cannot be removed again. A key may then go to another partition, so a Kafka consumer can read its new
        records before its older ones. MQTT subscribers still get each topic in order.
      </p>
      <Input
        label="New total"
        name="total"
        aliases="partitions"
        kind="number"
        required
        hint={`It has ${plural(partitions, "partition")}.`}
      />
    </Change>
  );
}

function limitOf(fields: Fields): Body<"/records/delete">["before"] {
  const limit = fields.text("limit");
  if (limit === "time") return { time_ms: new Date(fields.text("time")).getTime() };
  return limit === "offset" ? { offset: Number(fields.text("offset")) } : "latest";
}

const lost = ({ partitions }: Changed<"/records/delete">) =>
  plural(
    partitions.reduce((sum, it) => sum + it.records, 0),
    "record",
  );

/** Keeps the records that have arrived since a preview. */
const startsOf = (previewed?: Changed<"/records/delete">) =>
  previewed && Object.fromEntries(previewed.partitions.map((it) => [it.partition, it.start_offset] as const));

function DeleteRecords({ name }: { name: string }) {
  const [limit, setLimit] = useState("time");
  const body = (fields: Fields) => ({ topic: name, partition: fields.number("partition"), before: limitOf(fields) });
  const preview = (result: Changed<"/records/delete">) => (
    <>
      <Notice tone="warn">This deletes {lost(result)}. It cannot be undone.</Notice>
      <Affected
        label="Lost records"
        items={result.partitions}
        columns={[
          ["Partition", (it) => it.partition],
          ["Records", (it) => count(it.records), "number"],
          ["New start offset", (it) => count(it.start_offset), "number"],
        ]}
      />
    </>
  );
  return (
    <Previewed
      label="Delete records"
      kind="danger"
      steps={["Preview", "Delete"]}
      body={body}
      send={(request, previewed) => change("/records/delete", { ...request, at_most: startsOf(previewed) })}
      preview={preview}
      done={(result) => `Deleted ${lost(result)}.`}
    >
      <p>Kafka consumers and MQTT sessions that have not read these records never get them.</p>
      <div class="fields">
        <Select label="Which records" name="limit" initial={limit} options={LIMITS} onChange={setLimit} />
        {limit === "time" && <Input label="Time" name="time" kind="time" required />}
        {limit === "offset" && <Input label="Offset" name="offset" kind="number" required />}
      </div>
      <Input label="Partition" name="partition" kind="number" placeholder="All" />
    </Previewed>
  );
}

function destinationOf(fields: Fields): Body<"/topics/reassign">["to"] {
  if (fields.text("to") === "factor") return { replication_factor: Number(fields.text("factor")) };
  const ids = fields
    .text("replicas")
    .split(/[\s,]+/)
    .filter(Boolean);
  if (!ids.every((id) => /^\d+$/.test(id))) throw new Error("Expected node ids, separated by commas.");
  return { replicas: ids.map(Number) };
}

function Moves({ label, items }: { label: string; items: Item<"/topics/reassignments">[] }) {
  return (
    <Affected
      label={label}
      items={items}
      columns={[
        ["Partition", (it) => it.partition],
        ["From nodes", (it) => it.previous.join(", ")],
        ["To nodes", (it) => it.replicas.join(", ")],
      ]}
    />
  );
}

function Reassign({ topic: { name, replication_factor } }: { topic: Topic }) {
  const [to, setTo] = useState("factor");
  const body = (fields: Fields) => ({ name, partition: fields.number("partition"), to: destinationOf(fields) });
  return (
    <Previewed
      label="Reassign"
      steps={["Preview", "Reassign"]}
      body={body}
      send={(request) => change("/topics/reassign", request)}
      isRechecked
      preview={({ partitions }: Changed<"/topics/reassign">) => <Moves label="New replicas" items={partitions} />}
      done={({ partitions }) => `Reassigning ${plural(partitions.length, "partition")}.`}
    >
      <p>
        The new brokers copy the records, and the others then delete theirs. Balancing no longer moves these partitions.
      </p>
      <div class="fields">
        <Select label="Change" name="to" initial={to} options={DESTINATIONS} onChange={setTo} />
        {to === "factor" && (
          <Input
            label="Replicas"
            name="factor"
            aliases="replication_factor"
            kind="number"
            initial={String(replication_factor)}
            required
          />
        )}
        {to === "replicas" && (
          <Input
            label="Node ids"
            name="replicas"
            placeholder="2, 3, 4"
            hint="The first is the preferred leader."
            required
          />
        )}
      </div>
      <Input label="Partition" name="partition" kind="number" placeholder="All" />
    </Previewed>
  );
}

export function TopicActions({ topic }: { topic: Topic }) {
  if (topic.internal) return <Reassign topic={topic} />;
  return (
    <>
      <AddPartitions topic={topic} />
      <Reassign topic={topic} />
      <Protect topic={topic} />
      <DeleteRecords name={topic.name} />
    </>
  );
}

/** Nothing, unless partitions are moving. */
export function Reassignments({ name }: { name: string }) {
  const moves = useRead("/topics/reassignments", { name, limit: 10_000 }).data?.items;
  if (!moves?.length) return null;
  const cancel = async () => {
    await change("/topics/reassign", { name, to: "previous" });
    return { done: "Cancelled the reassignments." };
  };
  const tools = (
    <Change label="Move back" title="Cancel reassignments" kind="small" run={cancel}>
      <p>The partitions that are still moving go back to their previous brokers.</p>
    </Change>
  );
  return (
    <Card title="Reassignments in progress" tools={tools}>
      <div class="part">
        <Moves label="Reassignments" items={moves} />
      </div>
    </Card>
  );
}
