import { useState } from "preact/hooks";

import { change } from "../../api/client";
import type { Body, Changed, Group } from "../../api/types";
import { count, plural } from "../../lib/format";
import { Change } from "../../ui/dialog";
import { type Fields, Input, Select } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { Table } from "../../ui/table";

const PREVIEW_ROWS_MAX = 20;
const TARGETS: [string, string][] = [
  ["earliest", "The start"],
  ["latest", "The end"],
  ["time", "A time"],
  ["offset", "An offset"],
];

type Moved = Changed<"/groups/reset">["offsets"];

function targetOf(fields: Fields): Body<"/groups/reset">["to"] {
  const to = fields.text("to");
  if (to === "earliest" || to === "latest") return to;
  return to === "time"
    ? { time_ms: new Date(fields.text("time")).getTime() }
    : { offset: Number(fields.text("offset")) };
}

function Preview({ offsets }: { offsets: Moved }) {
  return (
    <div class="card">
      <Table
        label="New offsets"
        items={offsets.slice(0, PREVIEW_ROWS_MAX)}
        id={(it) => `${it.topic}-${it.partition}`}
        columns={[
          ["Partition", (it) => `${it.topic}-${it.partition}`],
          ["Committed", (it) => count(it.previous), "number"],
          ["New offset", (it) => count(it.offset), "number"],
        ]}
      />
      {offsets.length > PREVIEW_ROWS_MAX && <p class="pager">and {count(offsets.length - PREVIEW_ROWS_MAX)} more</p>}
    </div>
  );
}

/** A dry run comes first; any edit asks for another. */
export function Reset({ group: { id, members } }: { group: Group }) {
  const [to, setTo] = useState("earliest");
  const [preview, setPreview] = useState<{ request: string; offsets: Moved }>();
  const run = async (fields: Fields) => {
    const body = { id, topic: fields.optional("topic"), partition: fields.number("partition"), to: targetOf(fields) };
    const request = JSON.stringify(body);
    const { offsets, dry_run } = await change("/groups/reset", { ...body, dry_run: preview?.request !== request });
    if (!dry_run) return { done: `Reset the offsets of ${plural(offsets.length, "partition")}.` };
    setPreview({ request, offsets });
    return undefined;
  };
  const forget = () => setPreview(undefined);
  return (
    <Change label="Reset offsets" submit={preview ? "Reset" : "Preview"} run={run} onOpen={forget}>
      {members > 0 && (
        <Notice tone="warn">Stop the group's consumers first: it has {plural(members, "member")}.</Notice>
      )}
      <div class="form" onInput={forget}>
        <div class="fields">
          <Select label="Move to" name="to" initial={to} options={TARGETS} onChange={setTo} />
          {to === "time" && <Input label="Time" name="time" kind="time" required />}
          {to === "offset" && <Input label="Offset" name="offset" kind="number" required />}
        </div>
        <div class="fields">
          <Input label="Topic" name="topic" placeholder="All with commits" />
          <Input label="Partition" name="partition" kind="number" placeholder="All" />
        </div>
      </div>
      {preview && <Preview offsets={preview.offsets} />}
    </Change>
  );
}
