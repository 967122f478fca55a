import { useState } from "preact/hooks";

import { change } from "../../api/client";
import type { Body, Changed, Group } from "../../api/types";
import { count, plural } from "../../lib/format";
import { type Fields, Input, Select } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { Affected, Previewed } from "../../ui/previewed";

const TARGETS: [string, string][] = [
  ["earliest", "The start"],
  ["latest", "The end"],
  ["time", "A time"],
  ["offset", "An offset"],
];

function targetOf(fields: Fields): Body<"/groups/reset">["to"] {
  const to = fields.text("to");
  if (to === "earliest" || to === "latest") return to;
  return to === "time"
    ? { time_ms: new Date(fields.text("time")).getTime() }
    : { offset: Number(fields.text("offset")) };
}

const preview = ({ offsets }: Changed<"/groups/reset">) => (
  <Affected
    label="New offsets"
    items={offsets}
    columns={[
      ["Partition", (it) => `${it.topic}-${it.partition}`],
      ["Committed", (it) => count(it.previous), "number"],
      ["New offset", (it) => count(it.offset), "number"],
    ]}
  />
);

export function Reset({ group: { id, members } }: { group: Group }) {
  const [to, setTo] = useState("earliest");
  const body = (fields: Fields) => ({
    id,
    topic: fields.optional("topic"),
    partition: fields.number("partition"),
    to: targetOf(fields),
  });
  return (
    <Previewed
      label="Reset offsets"
      steps={["Preview", "Reset"]}
      body={body}
      send={(request, previewed) => change("/groups/reset", { ...request, previewed: previewed?.offsets })}
      preview={preview}
      done={({ offsets }) => `Reset the offsets of ${plural(offsets.length, "partition")}.`}
    >
      {members > 0 && (
        <Notice tone="warn">Stop the group's consumers first: it has {plural(members, "member")}.</Notice>
      )}
      <div class="fields">
        <Select label="Move to" name="to" initial={to} options={TARGETS} onChange={setTo} />
        {to === "time" && <Input label="Time" name="time" kind="time" required />}
        {to === "offset" && <Input label="Offset" name="offset" kind="number" required />}
      </div>
      <div class="fields">
        <Input label="Topic" name="topic" placeholder="All topics with commits" />
        <Input label="Partition" name="partition" kind="number" placeholder="All" />
      </div>
    </Previewed>
  );
}
