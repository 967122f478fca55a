import { change } from "../../api/client";
import { reload, useRead, useSlices } from "../../api/hooks";
import { mainstem } from "../../lib/commands";
import { count } from "../../lib/format";
import { amend, type Place } from "../../lib/router";
import { Change } from "../../ui/dialog";
import { Check, type Fields, Input, onFields } from "../../ui/form";
import { Card, Facts, Heading } from "../../ui/layout";
import { Badge, Empty, Failure, Loading } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { warned } from "../../ui/warned";
import { TopicLink } from "../topics/list";

function add(fields: Fields) {
  const route = {
    filter: fields.text("filter"),
    topic: fields.text("topic"),
    key: fields.optional("key"),
    partitions: fields.number("partitions"),
    from_now: fields.isChecked("from-now"),
  };
  return warned({ add_route: route }, fields, "Add", async () => {
    const { filter } = await change("/mqtt/routes/add", route);
    return {
      done: (
        <>
          Added the route <Text of={filter} />.
        </>
      ),
    };
  });
}

function Remove({ filter }: { filter: string }) {
  const remove = async () => {
    await change("/mqtt/routes/remove", { filter });
    return {
      done: (
        <>
          Removed the route <Text of={filter} />.
        </>
      ),
    };
  };
  return (
    <Change label="Remove" title="Remove route" kind="row" run={remove}>
      <p>
        New messages that match{" "}
        <strong>
          <Text of={filter} />
        </strong>{" "}
        will follow the next route, or the default rule. Stored records stay.
      </p>
    </Change>
  );
}

function Tested({ topic }: { topic: string }) {
  const { data, error } = useRead("/mqtt/routes/test", { topic });
  if (error) return <Failure error={error} />;
  if (!data) return <Loading />;
  return (
    <div class="part" role="status">
      <Facts
        of={[
          ["Kafka topic", <Code of={data.topic} max={249} />],
          ["Key", <Code of={data.key} max={300} />],
          ["Partition", data.partition],
          [
            "Rule",
            <>
              <Badge tone={data.route ? "mqtt" : "plain"}>{data.rule}</Badge> <Text of={data.reason} max={600} />
            </>,
          ],
        ]}
      />
    </div>
  );
}

function testTopic(fields: Fields) {
  amend({ test: fields.text("topic") });
  reload();
}

export function Routes({ query: { test } }: Place) {
  const loaded = useRead("/mqtt/routes", undefined);
  const routes = useSlices(loaded);
  const none = (
    <Empty
      title="No routes"
      command={mainstem("mqtt route add --filter 'site/{s}/device/{d}/#' --topic telemetry --key '{d}'")}
    >
      By default the first level of an MQTT topic is the Kafka topic, and the rest is the key. For another layout:
    </Empty>
  );
  return (
    <>
      <Heading
        title="Routes"
        about="Choose the Kafka topic and key that store an MQTT topic. The first matching route wins."
      >
        <Change label="Add route" submit="Add" icon="plus" kind="primary" run={add}>
          <Input
            label="MQTT filter"
            name="filter"
            placeholder="site/{s}/device/{d}/#"
            hint="{name} or + is one level; {name...} or # is the rest."
            required
          />
          <Input label="Kafka topic" name="topic" placeholder="telemetry" hint="Created if it is missing." required />
          <div class="fields">
            <Input label="Key" name="key" placeholder="{d}" hint="By default the whole MQTT topic." />
            <Input label="Partitions" name="partitions" kind="number" placeholder="1" />
          </div>
          <Check label="From now: accept a filter that covers stored data" name="from-now" />
        </Change>
      </Heading>
      <Card>
        <Listing
          label="Routes"
          of={routes}
          id={(it) => it.filter}
          empty={none}
          columns={[
            ["MQTT filter", (it) => <Code of={it.filter} max={200} />],
            ["Kafka topic", (it) => <TopicLink name={it.topic} />],
            ["Key", (it) => (it.key === null ? <span class="faint">The MQTT topic</span> : <Code of={it.key} />)],
            ["Partitions", (it) => count(it.partitions), "number"],
            ["Actions", (it) => <Remove filter={it.filter} />, "action"],
          ]}
        />
      </Card>
      <Card title="Where does a topic go?">
        <form class="part inline source" onSubmit={onFields(testTopic)}>
          <Input
            label="MQTT topic to test"
            name="topic"
            initial={test}
            placeholder="site/berlin/device/pump/temp"
            required
          />
          <button>Test</button>
        </form>
        {test !== undefined && <Tested key={test} topic={test} />}
      </Card>
    </>
  );
}
