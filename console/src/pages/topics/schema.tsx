// A topic's schema, and the messages that did not fit it.

import { read } from "../../api/client";
import { useLoad, usePages } from "../../api/hooks";
import type { LogRecord } from "../../api/types";
import { bytesOf, decode } from "../../lib/bytes";
import { dateTime, NONE, yesNo } from "../../lib/format";
import { link } from "../../lib/router";
import { Age } from "../../ui/age";
import { Card, Facts } from "../../ui/layout";
import { Empty, Failure, Loading } from "../../ui/notices";
import { Listing, Table } from "../../ui/table";
import { Bytes, Code, escaped, Text } from "../../ui/text";
import { TopicLink } from "./list";
import { ACTIONS, CheckSchema, RemoveSchema, type SchemaInfo, SetSchema } from "./schema-change";

const FORMATS = { protobuf: "Protobuf", avro: "Avro", json: "JSON Schema" };
/** The bytes of a dead letter's value and headers that the list reads. */
const EXCERPT_BYTES = 2048;

/** Only the headers of an MQTT publish are the broker's own. */
function header(record: LogRecord, wanted: string): string | null {
  const found = record.kafka?.headers.find(([name]) => "text" in name && name.text === wanted)?.[1];
  return found && record.source === "mqtt" ? decode(bytesOf(found), found.truncated) : null;
}

function Publisher({ id }: { id: string | null }) {
  if (id === "") return <span class="faint">An operator</span>;
  return id === null ? (
    <Text of={id} />
  ) : (
    <a href={link("/devices/show", { id })}>
      <Text of={id} />
    </a>
  );
}

function DeadLetters({ topic }: { topic: string }) {
  const letters = usePages(topic, async ({ cursor, limit }, signal) => {
    const start = cursor ? { cursor } : { direction: "backward" as const };
    const page = await read("/records", { topic, limit, bytes_max: EXCERPT_BYTES, ...start }, signal);
    const [missing] = page.unavailable;
    if (missing) throw new Error(`Partition ${missing.partition} cannot be read: ${missing.error}`);
    return { items: page.items, next: page.more ? page.next : null, unreachable: [] };
  });
  return (
    <Card title="Invalid messages" tools={<TopicLink name={topic} />}>
      <p class="part faint">These outlast a deleted topic, so older ones may be from another topic of this name.</p>
      <Listing
        label="Invalid messages"
        of={letters}
        id={(record) => `${record.partition} ${record.offset}`}
        empty={<Empty title="No dead letters" />}
        columns={[
          ["Time", (record) => dateTime(record.timestamp_ms), "nowrap"],
          ["Device", (record) => <Publisher id={header(record, "mqtt.client")} />],
          ["MQTT topic", (record) => <Code of={header(record, "mqtt.topic")} />],
          ["Error", (record) => <Text of={header(record, "mqtt.error")} max={300} />],
          ["Payload", (record) => <Bytes of={record.value} max={48} />],
        ]}
      />
    </Card>
  );
}

function Versions({ schema }: { schema: SchemaInfo }) {
  return (
    <>
      <div class="part">
        <Facts
          of={[
            ["Format", FORMATS[schema.format]],
            ["Invalid messages", ACTIONS.find(([action]) => action === schema.on_invalid)?.[1]],
            ["Framed", yesNo(schema.frame)],
          ]}
        />
      </div>
      <Table
        label="Versions"
        items={schema.versions}
        id={({ version }) => version}
        columns={[
          ["Version", ({ version }) => <strong>{version}</strong>],
          ["Registry id", ({ id }) => id ?? NONE],
          ["Subject", ({ subject }) => <Code of={subject} />],
          ["Message", ({ message }) => <Code of={message} />],
        ]}
      />
    </>
  );
}

const Files = ({ schema }: { schema: SchemaInfo }) => (
  <Card title="Newest version">
    {schema.versions[0]?.files.map(({ name, text }) => (
      <div class="part" key={name}>
        <Code of={name} />
        <pre class="payload" tabIndex={0}>
          {escaped(text.replaceAll("\r\n", "\n"), true)}
        </pre>
      </div>
    ))}
  </Card>
);

export function Schema({ name, isDenied }: { name: string; isDenied: boolean }) {
  const load = async (signal: AbortSignal) => {
    const all = await read("/schemas", undefined, signal);
    return all.some(({ topic }) => topic === name) ? read("/schemas/show", { topic: name }, signal) : null;
  };
  const loaded = useLoad(name, load, 0);
  const { data: schema, error, isLoading } = loaded;
  if (isDenied)
    return (
      <Card>
        <Empty title="Denied">A schema needs DescribeConfigs on the topic.</Empty>
      </Card>
    );
  if (error) return <Failure error={error} />;
  if (schema === undefined || isLoading) return <Loading />;
  const tools = (
    <div class="actions">
      <CheckSchema topic={name} />
      <SetSchema topic={name} present={schema} />
      {schema && <RemoveSchema topic={name} />}
    </div>
  );
  return (
    <>
      <Card title="Schema" tools={tools}>
        {schema ? (
          <Versions schema={schema} />
        ) : (
          <Empty title="No schema">
            With a Protobuf, Avro or JSON schema, this topic's payloads can be decoded, checked and framed.
          </Empty>
        )}
        <Age of={loaded} />
      </Card>
      {schema?.dead_letter_topic && <DeadLetters topic={schema.dead_letter_topic} />}
      {schema && <Files schema={schema} />}
    </>
  );
}
