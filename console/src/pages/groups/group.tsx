import { change, session } from "../../api/client";
import { useListing, useRead } from "../../api/hooks";
import type { Group, Item } from "../../api/types";
import { ago, count, NONE, plural } from "../../lib/format";
import { link, type Place } from "../../lib/router";
import { ConfigTable } from "../../ui/configs";
import { BehindBy, Trend } from "../../ui/lag";
import { Card, Facts, Figures, Heading } from "../../ui/layout";
import { Empty, Failure, Loading, Notice } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { TopicLink } from "../topics/list";
import { DeleteGroup, DeleteOffsets } from "./delete";
import { GroupState, Lag } from "./list";
import { Reset } from "./reset";

function Offsets({ id, isShare }: { id: string; isShare: boolean }) {
  const offsets = useListing("/groups/offsets", { id });
  const unread = ({ topic, partition, committed, lag }: Item<"/groups/offsets">) =>
    !!lag && <a href={link("/messages", { topic, partition, from: "offset", at: committed })}>Unread</a>;
  const owned: Column<Item<"/groups/offsets">>[] = [
    ["Member", (it) => <Code of={it.member_id} max={32} />],
    ["Committed", (it) => (it.committed === null ? "No commit" : count(it.committed)), "number"],
  ];
  const shared: typeof owned = [
    ["First unfinished", (it) => (it.committed === null ? "Not started" : count(it.committed)), "number"],
  ];
  const none = session.value
    ? "The group has no commits and no assigned partitions in topics that you may describe."
    : "The group has not committed, and has no partitions assigned.";
  return (
    <Card title="Offsets">
      <Listing
        label="Offsets"
        of={offsets}
        id={(it) => `${it.topic}-${it.partition}`}
        empty={<Empty title="No offsets">{none}</Empty>}
        columns={[
          ["Topic", (it) => <TopicLink name={it.topic} />],
          ["Partition", (it) => it.partition],
          ...(isShare ? shared : owned),
          ["Start offset", (it) => count(it.start_offset), "number"],
          ["End offset", (it) => count(it.end_offset), "number"],
          ["Lag", (it) => <Lag lag={it.lag} among={offsets.data?.items} />, "number"],
          ["Behind by", (it) => <BehindBy of={it.lag_time} />, "number"],
          ["Unread messages", unread, "action"],
        ]}
      />
    </Card>
  );
}

function Members({ id }: { id: string }) {
  const members = useListing("/groups/members", { id }, "members");
  const assigned = ({ assignment }: Item<"/groups/members">) =>
    Object.entries(assignment)
      .map(([topic, partitions]) => `${topic}: ${partitions.join(", ")}`)
      .join("; ") || null;
  return (
    <Card title="Members">
      <Listing
        label="Members"
        of={members}
        id={(it) => it.member_id}
        empty={<Empty title="No members">No consumer is running, so the offsets can be reset.</Empty>}
        columns={[
          ["Member", (it) => <Code of={it.member_id} />],
          ["Client id", (it) => <Text of={it.client_id} />],
          ["Instance id", (it) => <Text of={it.instance_id} />],
          ["Host", (it) => <Code of={it.host} />, "nowrap"],
          ["Partitions", (it) => <Text of={assigned(it)} max={300} />],
        ]}
      />
    </Card>
  );
}

function Configs({ group: { id, group_type } }: { group: Group }) {
  const { data: configs, error } = useRead("/groups/configs", { id });
  return (
    <Card title="Configs">
      <Failure error={error} isStale={!!configs} />
      {configs && (
        <ConfigTable
          configs={configs.filter((config) => config.name.startsWith(`${group_type}.`))}
          own="group"
          alter={(edit) => change("/groups/configs/alter", { ...edit, name: id })}
        />
      )}
    </Card>
  );
}

export function GroupPage({ query }: Place) {
  const id = query.id ?? "";
  const { data: group, error } = useRead("/groups/show", { id });
  return (
    <>
      <Heading title={<Text of={id} max={200} />} parent={["Consumer groups", link("/groups")]}>
        {group && <Reset group={group} />}
        {group && <DeleteOffsets group={group} />}
        {group && <DeleteGroup group={group} />}
      </Heading>
      <Failure error={error} isStale={!!group} />
      {!group ? (
        !error && <Loading />
      ) : (
        <>
          <Figures
            of={[
              ["State", <GroupState group={group} />],
              ["Lag", count(group.lag)],
              ["Behind by", <BehindBy of={group.lag_time} />],
              ["Trend", <Trend of={group} />],
              ["Last commit", group.last_commit_ms === null ? NONE : ago(group.last_commit_ms)],
              ["Members", count(group.members)],
            ]}
          />
          {group.lost > 0 && (
            <Notice tone="warn">
              The group may have lost up to {plural(group.lost, "record")}: that many offsets were deleted unread,
              including any transaction markers. The lag counts only what is still stored.
            </Notice>
          )}
          {!!group.uncommitted_partitions && (
            <Notice tone="warn">
              The lag omits {plural(group.uncommitted_partitions, "partition")} without a commit.
            </Notice>
          )}
          <Offsets id={id} isShare={group.group_type === "share"} />
          <Members id={id} />
          <Card title="Coordination">
            <div class="part columns">
              <Facts
                of={[
                  ["Coordinator", `Node ${group.node}`],
                  ["Protocol", group.group_type],
                  ["Protocol type", <Text of={group.protocol_type || null} max={20} />],
                ]}
              />
            </div>
          </Card>
          {group.group_type !== "classic" && <Configs group={group} />}
        </>
      )}
    </>
  );
}
