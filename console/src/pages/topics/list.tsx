import { change, session } from "../../api/client";
import { useListing } from "../../api/hooks";
import type { Topic } from "../../api/types";
import { mainstem } from "../../lib/commands";
import { compact, count, NONE, size } from "../../lib/format";
import { amend, go, link, type Place } from "../../lib/router";
import { Change } from "../../ui/dialog";
import { Check, type Fields, Input, Lines, Search } from "../../ui/form";
import { Card, Heading } from "../../ui/layout";
import { Badge, Empty, NoMatch } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Text } from "../../ui/text";

export const TopicLink = ({ name }: { name: string }) => (
  <a href={link("/topics/show", { name })}>
    <Text of={name} />
  </a>
);

export function TopicHealth({ topic }: { topic: Topic }) {
  if (topic.leaderless) return <Badge tone="bad">{count(topic.leaderless)} leaderless</Badge>;
  if (topic.under_replicated) return <Badge tone="warn">{count(topic.under_replicated)} under-replicated</Badge>;
  return <Badge tone="good">Healthy</Badge>;
}

async function create(fields: Fields) {
  const { name } = await change("/topics/create", {
    name: fields.text("name"),
    partitions: fields.number("partitions"),
    replication_factor: fields.number("replicas"),
    configs: Object.fromEntries(fields.pairs("configs").map(([key, value]) => [key, value.trim()])),
  });
  go("/topics/show", { name });
  return {
    done: (
      <>
        Created the topic <Text of={name} />.
      </>
    ),
  };
}

const COLUMNS: Column<Topic>[] = [
  [
    "Name",
    (topic) => (
      <>
        <TopicLink name={topic.name} /> {topic.internal && <Badge>Internal</Badge>}
      </>
    ),
  ],
  ["Health", (topic) => <TopicHealth topic={topic} />],
  ["Partitions", (topic) => count(topic.partitions), "number"],
  ["Replicas", (topic) => topic.replication_factor, "number"],
  ["Records", (topic) => count(topic.records), "number"],
  ["Records in", ({ per_second: rates }) => (rates ? `${compact(rates.records_in)}/s` : NONE), "number"],
  ["Size", (topic) => size(topic.size_bytes), "number"],
  ["Tiered", (topic) => size(topic.tiered_bytes), "number"],
  ["Messages", (topic) => <a href={link("/messages", { topic: topic.name })}>Messages</a>, "action"],
];

export function Topics({ query }: Place) {
  const internal = query.internal === "true" || undefined;
  const topics = useListing("/topics", { search: query.search, internal, rates: true });
  const tools = (
    <>
      <Search label="Search topics" />
      <Check
        key={internal}
        label="Show internal topics"
        name="internal"
        initial={internal}
        onChange={(on) => amend({ internal: on || undefined })}
      />
    </>
  );
  const none = (
    <Empty
      title={session.value ? "No topics that you may describe" : "No topics yet"}
      command={mainstem("topic create sensors")}
    >
      The first MQTT publish creates one, named after its first level. Or create one yourself:
    </Empty>
  );
  return (
    <>
      <Heading title="Topics" about="Kafka topics, which also hold every MQTT message.">
        <Change label="Create topic" submit="Create" icon="plus" kind="primary" run={create}>
          <Input label="Name" name="name" required hint="Letters, digits, dots, underscores and hyphens." />
          <div class="fields">
            <Input label="Partitions" name="partitions" kind="number" placeholder="Default" />
            <Input
              label="Replication factor"
              name="replicas"
              aliases="replication_factor"
              kind="number"
              placeholder="Default"
            />
          </div>
          <Lines
            label="Configs"
            name="configs"
            rows={3}
            placeholder="retention.ms=7d"
            hint="One name=value per line."
          />
        </Change>
      </Heading>
      <Card>
        <Listing
          label="Topics"
          tools={tools}
          of={topics}
          id={(topic) => topic.name}
          minor={["Partitions", "Replicas", "Tiered"]}
          empty={query.search ? <NoMatch hint="Search looks for the text anywhere in a name." /> : none}
          columns={COLUMNS}
        />
      </Card>
    </>
  );
}
