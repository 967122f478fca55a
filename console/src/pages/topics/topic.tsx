import { change } from "../../api/client";
import { useListing, useRead } from "../../api/hooks";
import type { Read } from "../../api/types";
import { count, size } from "../../lib/format";
import { go, link, type Place } from "../../lib/router";
import { ConfigTable } from "../../ui/configs";
import { Change } from "../../ui/dialog";
import { type Fields, Input, Search } from "../../ui/form";
import { Card, Heading, Tabs } from "../../ui/layout";
import { Badge, Empty, Failure, Loading } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Text } from "../../ui/text";
import { warned } from "../../ui/warned";
import { isProtected, Reassignments, TopicActions } from "./change";
import { TopicFigures } from "./figures";
import { Schema } from "./schema";
import { Segments } from "./segments";

const TABS = ["partitions", "segments", "configs", "schema"];

function Partitions({ name }: { name: string }) {
  const partitions = useListing("/topics/partitions", { name });
  const replica = (node: number, isr: number[]) =>
    isr.includes(node) ? (
      <Badge key={node}>{node}</Badge>
    ) : (
      <Badge key={node} tone="warn">
        {node} out of sync
      </Badge>
    );
  return (
    <Card>
      <Listing
        label="Partitions"
        of={partitions}
        id={(it) => it.partition}
        empty={<Empty title="No partitions" />}
        columns={[
          ["Partition", (it) => <strong>{it.partition}</strong>],
          ["Leader", (it) => (it.leader === null ? <Badge tone="bad">None</Badge> : `Node ${it.leader}`), "nowrap"],
          ["Replicas", (it) => <div class="badges">{it.replicas.map((node) => replica(node, it.isr))}</div>],
          ["Start offset", (it) => count(it.start_offset), "number"],
          ["End offset", (it) => count(it.end_offset), "number"],
          [
            "Segments",
            (it) => (
              <a href={link("/topics/show", { name, tab: "segments", partition: it.partition })}>
                {count(it.segments)}
              </a>
            ),
            "number",
          ],
          ["Size", (it) => size(it.size_bytes), "number"],
          ["Tiered", (it) => size(it.tiered_bytes), "number"],
          [
            "Messages",
            (it) => <a href={link("/messages", { topic: name, partition: it.partition })}>Messages</a>,
            "action",
          ],
        ]}
      />
    </Card>
  );
}

function Configs({ topic: { name, configs }, search }: { topic: Read<"/topics/show">; search?: string }) {
  if (!configs)
    return (
      <Card>
        <Empty title="Denied">Configs need DescribeConfigs on the topic.</Empty>
      </Card>
    );
  return (
    <Card tools={<Search label="Search configs" />}>
      <ConfigTable
        configs={configs}
        search={search}
        own="topic"
        alter={(edit) => change("/topics/alter", { ...edit, name })}
      />
    </Card>
  );
}

export function TopicPage({ query }: Place) {
  const name = query.name ?? "";
  const { data: topic, error } = useRead("/topics/show", { name });
  const tab = TABS.find((one) => one === query.tab) ?? "partitions";
  const remove = async () => {
    await change("/topics/delete", { name });
    go("/topics");
    return {
      done: (
        <>
          Deleted the topic <Text of={name} />.
        </>
      ),
    };
  };
  const confirm = async (fields: Fields) => {
    if (fields.text("name") !== name) throw new Error("That is not the name of this topic.");
    return warned({ delete_topic: { name } }, fields, "Delete", remove);
  };
  return (
    <>
      <Heading title={<Text of={name} max={249} />} parent={["Topics", link("/topics")]}>
        {topic && (
          <a class="button" href={link("/messages", { topic: name })}>
            View messages
          </a>
        )}
        {topic && <TopicActions topic={topic} />}
        {topic && !topic.internal && !isProtected(topic) && (
          <Change label="Delete" title="Delete topic" kind="danger" run={confirm}>
            <p>
              This deletes{" "}
              <strong>
                <Text of={name} max={249} />
              </strong>{" "}
              with all its records, for Kafka and MQTT clients. It cannot be undone.
            </p>
            <Input label="Type the name to confirm" name="name" required />
          </Change>
        )}
      </Heading>
      <Failure error={error} isStale={!!topic} />
      {!topic ? (
        !error && <Loading />
      ) : (
        <>
          <TopicFigures topic={topic} />
          <Reassignments name={name} />
          <Tabs current={tab} names={TABS} href={(one) => link("/topics/show", { name, tab: one })} />
          {tab === "partitions" && <Partitions name={name} />}
          {tab === "segments" && <Segments topic={topic} partition={Number(query.partition ?? 0)} />}
          {tab === "schema" && <Schema name={name} isDenied={!topic.configs} />}
          {tab === "configs" && <Configs topic={topic} search={query.search} />}
        </>
      )}
    </>
  );
}
