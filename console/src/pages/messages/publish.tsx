import { useState } from "preact/hooks";

import { ApiError, change, read } from "../../api/client";
import type { Binary } from "../../api/types";
import { fromHex } from "../../lib/bytes";
import { isJson } from "../../lib/json";
import { Change, type Outcome } from "../../ui/dialog";
import { Check, Choice, Fields, Input, Lines, Select } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { Text } from "../../ui/text";
import { Published } from "./recipients";
import type { Selector } from "./records";

const ENCODINGS: [string, string][] = [
  ["text", "Text"],
  ["json", "JSON"],
  ["hex", "Hex"],
  ["base64", "Base64"],
];

const BY_SCHEMA: [string, string] = ["schema", "JSON, encoded by the schema"];

function payloadOf(fields: Fields): Binary {
  const [text, encoding] = [fields.text("payload"), fields.text("encoding")];
  if (encoding === "hex") return fromHex(text);
  if (encoding === "base64") return { base64: text.replace(/\s/g, "") };
  if (encoding === "json" && !isJson(text)) throw new Error("The payload is not valid JSON.");
  return { text };
}

export const mqttPayloadOf = (fields: Fields) =>
  fields.text("encoding") === "schema" ? { encode: fields.text("payload") } : payloadOf(fields);

/** The field from which `payloadOf` takes the encoding. */
export const Encoding = ({ initial, isMqtt }: { initial?: string; isMqtt: boolean }) => (
  <Select label="Encoding" name="encoding" initial={initial} options={isMqtt ? [...ENCODINGS, BY_SCHEMA] : ENCODINGS} />
);

async function publish(fields: Fields) {
  const report = await change(
    "/mqtt/publish",
    {
      topic: fields.text("mqtt-topic"),
      payload: mqttPayloadOf(fields),
      qos: ([0, 1, 2] as const).find((qos) => qos === fields.number("qos")),
      retain: fields.isChecked("retain"),
      properties: { content_type: fields.optional("content-type"), user_properties: fields.pairs("pairs") },
    },
    { recipients: true },
  );
  return <Published of={report} />;
}

async function produce(fields: Fields) {
  const key = fields.optional("key");
  const { topic, records } = await change("/records/produce", {
    topic: fields.text("kafka-topic"),
    partition: fields.number("partition"),
    records: [
      {
        key: key === undefined ? null : { text: key },
        value: fields.isChecked("tombstone") ? null : payloadOf(fields),
        headers: fields.pairs("pairs").map(([name, text]) => [name, { text }]),
      },
    ],
  });
  return records.map(({ partition, offset }) => `Produced to ${topic}-${partition} at offset ${offset}.`);
}

/** After any other error, the record's own request reports what is wrong. */
async function isMissing(topic: string): Promise<boolean> {
  try {
    await read("/topics/partitions", { name: topic, limit: 1 });
    return false;
  } catch (error) {
    return error instanceof ApiError && error.status === 404;
  }
}

/** Asks before a record creates its topic, whose name may be mistyped. */
async function unlessMissing(topic: string, send: () => Promise<Outcome>): Promise<Outcome> {
  if (!(await isMissing(topic))) return send();

  const ask = (
    <Notice tone="warn">
      The topic <Text of={topic} max={249} /> does not exist. This record creates it, if the node allows that.
    </Notice>
  );
  return { ask, submit: "Create and publish", confirm: send };
}

function PublishTo({ selector }: { selector: Selector }) {
  const [chosen, setChosen] = useState<"mqtt" | "kafka">();
  const [last, setLast] = useState(new Fields());
  const protocol = chosen ?? (selector.topic === undefined ? "mqtt" : "kafka");
  const send = async (fields: Fields) => {
    const done = await (protocol === "mqtt" ? publish(fields) : produce(fields));
    setLast(fields);
    return { done };
  };
  const run = (fields: Fields) =>
    protocol === "mqtt" ? send(fields) : unlessMissing(fields.text("kafka-topic"), () => send(fields));

  const named = (name: string, fallback?: string) => ({ name, initial: last.optional(name) ?? fallback });
  const exact = /[+#]/.test(selector.filter ?? "") ? undefined : selector.filter;
  return (
    <Change label="Publish" title="Publish a message" icon="send" kind="primary" run={run} isPublish>
      <Choice
        label="Protocol"
        value={protocol}
        options={[
          ["mqtt", "MQTT"],
          ["kafka", "Kafka"],
        ]}
        onChange={setChosen}
      />
      {protocol === "mqtt" ? (
        <div class="form" key="mqtt">
          <Input label="MQTT topic" {...named("mqtt-topic", exact)} placeholder="sensors/kitchen/temp" required />
          <div class="fields">
            <Select label="QoS" {...named("qos", "1")} options={["0", "1", "2"]} />
            <Input label="Content type" {...named("content-type")} placeholder="Optional" />
          </div>
          <Check label="Retain" name="retain" initial={last.isChecked("retain")} />
        </div>
      ) : (
        <div class="form" key="kafka">
          <Input label="Kafka topic" {...named("kafka-topic", selector.topic)} placeholder="sensors" required />
          <div class="fields">
            <Input label="Key" {...named("key")} placeholder="None" hint="MQTT subscribers see topic/key." />
            <Input label="Partition" {...named("partition")} kind="number" placeholder="By key" />
          </div>
          <Check label="Tombstone: a null value instead of the payload" name="tombstone" />
        </div>
      )}
      <Lines label="Payload" {...named("payload")} rows={4} />
      <div class="fields">
        <Encoding initial={last.optional("encoding")} isMqtt={protocol === "mqtt"} />
        <Lines
          label={protocol === "mqtt" ? "User properties" : "Headers"}
          {...named("pairs")}
          rows={2}
          hint="One name=value per line."
        />
      </div>
    </Change>
  );
}

/** It begins with what is being watched. The last message sent is offered again only while that stays the same. */
export const Publish = ({ selector }: { selector: Selector }) => (
  <PublishTo key={JSON.stringify([selector.topic, selector.filter])} selector={selector} />
);
