// The dialogs that set, try and remove a topic's schema.

import { change } from "../../api/client";
import type { Read } from "../../api/types";
import { count, plural } from "../../lib/format";
import { Change } from "../../ui/dialog";
import { Check, type Fields, Input, Select } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { Table } from "../../ui/table";
import { Code, Text } from "../../ui/text";

export type SchemaInfo = Read<"/schemas/show">;

/** The size of a request. The node has a lower limit for a schema without its comments. */
const SOURCE_BYTES_MAX = 1024 * 1024;
const REFERENCE = /(?:\bimport\s+(?:\w+\s+)?|"\$ref"\s*:\s*)["']([^"'#]+)/g;
const CHECKED_RECORDS = 10_000;
export const ACTIONS: [SchemaInfo["on_invalid"], string][] = [
  ["off", "Not checked"],
  ["count", "Counted and stored"],
  ["dead-letter", "Moved to the dead-letter topic"],
  ["reject", "Rejected"],
];

/** A browser tells no directories, so each further file gets the path of the import or `$ref` that ends in its name. */
async function sourceOf(fields: Fields) {
  const chosen = [...fields.files("file"), ...fields.files("imports")];
  if (chosen.length > 0 && fields.files("file").length === 0) throw new Error("Imported files need a schema file.");
  if (chosen.reduce((sum, file) => sum + file.size, 0) > SOURCE_BYTES_MAX)
    throw new Error("The files of a schema may have 1 MiB together, with their comments.");
  const files = await Promise.all(chosen.map(async (file) => ({ name: file.name, text: await file.text() })));
  const imports = files.flatMap(({ text }) => [...text.matchAll(REFERENCE)]);
  for (const file of files.slice(1))
    file.name = imports.find(([, path]) => path?.split("/").at(-1) === file.name)?.[1] ?? file.name;
  return {
    files,
    message: fields.optional("message"),
    subject: fields.optional("subject"),
    version: fields.number("version"),
  };
}

const Source = () => (
  <>
    <Input label="Schema file" name="file" kind="file" hint="Protobuf, Avro or JSON Schema." />
    <Input
      label="Imported files"
      name="imports"
      kind="files"
      hint="Also those that a $ref or an Avro type's name refers to."
    />
    <div class="fields">
      <Input label="Or a registry's subject" name="subject" />
      <Input label="Version" name="version" kind="number" placeholder="Latest" />
    </div>
    <Input label="Protobuf message" name="message" hint="By default the present one, or the file's first." />
  </>
);

export function SetSchema({ topic, present }: { topic: string; present: SchemaInfo | null }) {
  const run = async (fields: Fields) => {
    const action = ACTIONS.find(([one]) => one === fields.text("on-invalid"))?.[0];
    const { warnings } = await change("/schemas/set", {
      topic,
      source: await sourceOf(fields),
      register: fields.isChecked("register"),
      on_invalid: action,
      frame: fields.isChecked("frame"),
      drop_older: fields.isChecked("drop-older"),
    });
    if (warnings.length === 0) return { done: "The schema is set." };
    return {
      show: (
        <Notice tone="warn">
          The schema is set, but <Text of={warnings.join("; and ")} max={4000} />.
        </Notice>
      ),
    };
  };
  return (
    <Change label="Set schema" submit="Set" kind="primary" run={run}>
      {present && <p>A file or a subject adds a version. Without one, only the options change.</p>}
      <Source />
      <Select label="Invalid messages" name="on-invalid" options={ACTIONS} initial={present?.on_invalid} />
      <Check label="Add the file to the registry" name="register" />
      <Check label="Frame: give Kafka readers the registry's prefix" name="frame" initial={present?.frame} />
      {present && <Check label="Drop the older versions" name="drop-older" />}
    </Change>
  );
}

export function CheckSchema({ topic }: { topic: string }) {
  const run = async (fields: Fields) => {
    const result = await change("/schemas/check", { topic, source: await sourceOf(fields), limit: CHECKED_RECORDS });
    const show = (
      <>
        <Notice tone={result.invalid > 0 || result.unavailable.length > 0 ? "warn" : "good"}>
          Invalid: {count(result.invalid)} of {result.complete ? "all" : "the newest"}{" "}
          {plural(result.checked, "record")}.{result.unavailable.length > 0 && " Some partitions could not be read."}
        </Notice>
        {result.warnings?.map((warning) => (
          <Notice tone="warn" key={warning}>
            <Text of={warning} max={1000} />.
          </Notice>
        ))}
        {result.invalid > 0 && (
          <Table
            label="Invalid records"
            items={result.examples}
            id={(record) => `${record.partition} ${record.offset}`}
            columns={[
              ["MQTT topic", (record) => <Code of={record.mqtt_topic} />],
              ["Error", (record) => <Text of={record.error} max={300} />],
            ]}
          />
        )}
      </>
    );
    return { show };
  };
  return (
    <Change label="Check records" submit="Check" run={run}>
      <p>This tries the newest records against a schema, or else against the topic's own. It changes nothing.</p>
      <Source />
    </Change>
  );
}

export function RemoveSchema({ topic }: { topic: string }) {
  const run = async () => {
    await change("/schemas/remove", { topic });
    return { done: "Removed the schema." };
  };
  return (
    <Change label="Remove schema" submit="Remove" kind="danger" run={run}>
      <p>
        This removes every version. New messages are then neither checked nor framed. Records and dead letters stay.
      </p>
    </Change>
  );
}
