import { read, session } from "../../api/client";
import { useListing, usePages } from "../../api/hooks";
import type { Item } from "../../api/types";
import { mosquitto } from "../../lib/commands";
import { atLeast, count } from "../../lib/format";
import { link, type Place } from "../../lib/router";
import { plainFilter } from "../../lib/topics";
import { Age } from "../../ui/age";
import { Search } from "../../ui/form";
import { BehindBy, Trend } from "../../ui/lag";
import { Card, Heading } from "../../ui/layout";
import { Empty, NoMatch } from "../../ui/notices";
import { type Column, Listing, Table } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { Presence } from "../devices/state";

type Shared = Item<"/mqtt/subscriptions/shared">;
type Subscription = Item<"/mqtt/subscriptions">;

const messages = ({ filter }: { filter: string }) => (
  <a href={link("/messages", { filter: plainFilter(filter) })}>Messages</a>
);

const SHARED_COLUMNS: Column<Shared>[] = [
  ["Filter", (shared) => <Code of={shared.filter} max={300} />],
  ["Members online", (shared) => count(shared.online_members), "number"],
  ["Members offline", (shared) => count(shared.offline_members), "number"],
  ["Waiting", ({ waiting }) => atLeast(waiting.messages, waiting.complete), "number"],
  ["Behind by", (shared) => <BehindBy of={shared.lag_time} />, "number"],
  ["Trend", (shared) => <Trend of={shared} />],
  ["Messages", messages, "action"],
];

const COLUMNS: Column<Subscription>[] = [
  [
    "Client id",
    ({ client_id: id }) => (
      <a href={link("/devices/show", { id })}>
        <Text of={id} />
      </a>
    ),
  ],
  ["Filter", (subscription) => <Code of={subscription.filter} max={300} />],
  ["State", (subscription) => <Presence online={subscription.online} />],
  ["QoS", (subscription) => subscription.qos, "number"],
  ["Node", (subscription) => subscription.node, "number"],
  ["Messages", messages, "action"],
];

export function SharedOfDevice({ of: items }: { of: Shared[] }) {
  if (items.length === 0) return null;
  return (
    <Card title="Shared subscriptions">
      <Table label="Shared subscriptions" items={items} id={(shared) => shared.filter} columns={SHARED_COLUMNS} />
    </Card>
  );
}

/** Most fleets have no shared subscription, and get no card. */
function AllShared() {
  const all = useListing("/mqtt/subscriptions/shared", {}, "shared");
  if (!all.error && !all.previous && !all.data?.items.length) return null;
  return (
    <Card title="Shared subscriptions">
      <Listing
        label="Shared subscriptions"
        of={all}
        id={(shared) => shared.filter}
        empty={null}
        columns={SHARED_COLUMNS}
      />
    </Card>
  );
}

export function Subscriptions({ query: { client, topic } }: Place) {
  const subscriptions = usePages<Subscription>(
    JSON.stringify([client, topic]),
    (paging, signal) => read("/mqtt/subscriptions", { client_id: client, topic, ...paging }, signal),
    // A search by topic examines every session, so the page does not repeat the search.
    topic ? 0 : undefined,
  );
  const noMatch = <NoMatch hint="Give a whole client id, or a whole topic name without wildcards." />;
  const none = (
    <Empty
      title={session.value ? "No subscriptions that you may describe" : "No subscriptions yet"}
      command={mosquitto("sub", "-i dev1 -c -q 1 -t commands/dev1 -v")}
    >
      A subscription is listed for as long as its session lasts. Create one:
    </Empty>
  );
  return (
    <>
      <Heading
        title="Subscriptions"
        about="See who subscribes to a topic, and how far shared subscriptions are behind."
      />
      <AllShared />
      <Card title="By client">
        <Listing
          label="Subscriptions"
          of={subscriptions}
          tools={
            <>
              <Search label="Matches topic" name="topic" />
              <Search label="Client id" name="client" />
            </>
          }
          id={(subscription) => JSON.stringify([subscription.client_id, subscription.filter])}
          empty={(client ?? topic) ? noMatch : none}
          columns={COLUMNS}
          minor={["Node"]}
        />
        {topic && <Age of={subscriptions} />}
      </Card>
    </>
  );
}
