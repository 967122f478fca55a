import { change } from "../../api/client";
import type { Changed, Group } from "../../api/types";
import { count, plural } from "../../lib/format";
import { go } from "../../lib/router";
import { Change } from "../../ui/dialog";
import { type Fields, Input } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { Affected, Previewed } from "../../ui/previewed";
import { Text } from "../../ui/text";

const restart = (type: Group["group_type"]) =>
  `A consumer without an offset starts where ${type === "share" ? "the group's share." : "its "}auto.offset.reset says, and so repeats or skips records.`;

export function DeleteOffsets({ group: { id, group_type } }: { group: Group }) {
  const body = (fields: Fields) => ({ id, topic: fields.text("topic"), partition: fields.number("partition") });
  const preview = ({ offsets }: Changed<"/groups/offsets/delete">) => (
    <Affected
      label="Lost offsets"
      items={offsets}
      columns={[
        ["Partition", (it) => `${it.topic}-${it.partition}`],
        ["Committed", (it) => count(it.offset), "number"],
      ]}
    />
  );
  return (
    <Previewed
      label="Delete offsets"
      kind="danger"
      steps={["Preview", "Delete"]}
      body={body}
      send={(request) => change("/groups/offsets/delete", request)}
      isRechecked
      preview={preview}
      done={({ offsets }) => `Deleted ${plural(offsets.length, "offset")}.`}
    >
      <p>This deletes the group's committed offsets in one topic. {restart(group_type)}</p>
      <div class="fields">
        <Input label="Topic" name="topic" required />
        {group_type !== "share" && <Input label="Partition" name="partition" kind="number" placeholder="All" />}
      </div>
    </Previewed>
  );
}

export function DeleteGroup({ group: { id, members, group_type } }: { group: Group }) {
  const run = async () => {
    await change("/groups/delete", { id });
    go("/groups");
    return {
      done: (
        <>
          Deleted the group <Text of={id} />.
        </>
      ),
    };
  };
  return (
    <Change label="Delete" title="Delete group" kind="danger" run={run}>
      {members > 0 && (
        <Notice tone="warn">Stop the group's consumers first: it has {plural(members, "member")}.</Notice>
      )}
      <p>
        This deletes{" "}
        <strong>
          <Text of={id} />
        </strong>{" "}
        with all its committed offsets. It cannot be undone, but the records stay. {restart(group_type)}
      </p>
    </Change>
  );
}
