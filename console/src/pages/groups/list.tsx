import { session } from "../../api/client";
import { useListing } from "../../api/hooks";
import type { Group } from "../../api/types";
import { kcat } from "../../lib/commands";
import { count } from "../../lib/format";
import { link, type Place } from "../../lib/router";
import { Search } from "../../ui/form";
import { BehindBy, Trend } from "../../ui/lag";
import { Card, Heading } from "../../ui/layout";
import { Badge, Empty, NoMatch } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Text } from "../../ui/text";
import { Transactions } from "./transactions";

export function GroupState({ group: { state } }: { group: Group }) {
  return <Badge tone={state === "Stable" ? "good" : state === "Empty" ? "plain" : "warn"}>{state}</Badge>;
}

/** The bar compares a row with the others of its page. */
export function Lag({
  lag,
  among = [],
  isPartial,
}: {
  lag: number | null;
  among?: { lag: number | null }[];
  isPartial?: boolean;
}) {
  const max = Math.max(1, ...among.map((one) => one.lag ?? 0));
  return (
    <span class="lag">
      {isPartial && lag !== null ? (
        <span title="Partitions without a commit are not counted.">{count(lag)}+</span>
      ) : (
        count(lag)
      )}
      <progress value={lag ?? 0} max={max} aria-hidden="true" />
    </span>
  );
}

export function Groups({ query }: Place) {
  const groups = useListing("/groups", { search: query.search });
  const none = (
    <Empty
      title={session.value ? "No consumer groups that you may describe" : "No consumer groups yet"}
      command={kcat("-X auto.offset.reset=earliest -G dashboard sensors")}
    >
      A group appears when a Kafka consumer joins it or commits an offset:
    </Empty>
  );
  return (
    <>
      <Heading title="Consumer groups" about="See which Kafka consumers keep up, and how far the others lag." />
      <Card>
        <Listing
          label="Consumer groups"
          tools={<Search label="Search groups" />}
          of={groups}
          id={(group) => `${group.node}/${group.id}`}
          empty={query.search ? <NoMatch hint="Search looks for the text anywhere in a group id." /> : none}
          minor={["Protocol", "Coordinator"]}
          columns={[
            [
              "Group",
              (group) => (
                <a href={link("/groups/show", { id: group.id })}>
                  <Text of={group.id} />
                </a>
              ),
            ],
            ["State", (group) => <GroupState group={group} />],
            ["Protocol", (group) => group.group_type],
            ["Coordinator", (group) => `Node ${group.node}`, "nowrap"],
            ["Members", (group) => count(group.members), "number"],
            [
              "Lag",
              (group) => <Lag lag={group.lag} isPartial={!!group.uncommitted_partitions} among={groups.data?.items} />,
              "number",
            ],
            ["Behind by", (group) => <BehindBy of={group.lag_time} />, "number"],
            ["Trend", (group) => <Trend of={group} />],
          ]}
        />
      </Card>
      <Transactions />
    </>
  );
}
