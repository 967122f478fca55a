import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { useRead, useSlices } from "../../api/hooks";
import type { Body, Read } from "../../api/types";
import { mainstem } from "../../lib/commands";
import { size } from "../../lib/format";
import { Change } from "../../ui/dialog";
import { type Fields, Input, Select } from "../../ui/form";
import { Card, Heading } from "../../ui/layout";
import { Empty } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { warned } from "../../ui/warned";

type Entity = Read<"/quotas">[number]["entity"];
type Key = Body<"/quotas/remove">["keys"][number];
interface Quota {
  entity: Entity;
  name: Key;
  value: number;
}

const PARTS = [
  ["user", "User"],
  ["client-id", "Client id"],
  ["ip", "IP address"],
] as const;
const KINDS: [string, string][] = [
  ["user", "A user"],
  ["client-id", "A client id"],
  ["user client-id", "A user with a client id"],
  ["ip", "An IP address"],
];
const OF_CLIENTS: [Key, string][] = [
  ["mqtt_message_rate", "MQTT publishes per second"],
  ["producer_byte_rate", "Bytes written per second"],
  ["consumer_byte_rate", "Bytes read per second"],
  ["max_connections", "Connections"],
  ["request_percentage", "Percent of a thread for Kafka requests"],
  ["controller_mutation_rate", "Partitions changed per second"],
];
const OF_ADDRESSES: [Key, string][] = [["connection_creation_rate", "New connections per second"]];
const MEANINGS = new Map([...OF_CLIENTS, ...OF_ADDRESSES]);

const exact = new Intl.NumberFormat("en", { maximumSignificantDigits: 21 });

/** A limit with every digit. A rate of bytes has a larger unit only if that loses none. */
function limitOf({ name, value }: Quota): string {
  if (!name.endsWith("byte_rate")) return exact.format(value);
  const units = value / 1024 ** Math.floor(Math.log2(value) / 10);
  return value >= 1 && Number.isInteger(units) ? `${size(value)}/s` : `${exact.format(value)} B/s`;
}

function SetQuota() {
  const [kind, setKind] = useState("user");
  const parts = PARTS.filter(([part]) => kind.split(" ").includes(part));
  const run = (fields: Fields) => {
    const value = fields.text("value").trim();
    const entity: Entity = {};
    for (const [part] of parts) entity[part] = fields.optional(part) ?? null;
    return warned({ set_quota: entity }, fields, "Set", async () => {
      await change("/quotas/set", { entity, quotas: { [fields.text("quota")]: value } });
      return { done: "Set the quota." };
    });
  };
  return (
    <Change label="Set quota" submit="Set" icon="plus" kind="primary" run={run}>
      <Select label="Applies to" name="kind" initial={kind} options={KINDS} onChange={setKind} />
      {parts.map(([part, label]) => (
        <Input key={part} label={label} name={part} hint="Leave it empty for each one without a quota of its own." />
      ))}
      <div class="fields">
        <Select label="Quota" name="quota" options={kind === "ip" ? OF_ADDRESSES : OF_CLIENTS} />
        <Input
          label="Limit"
          name="value"
          aliases={[...MEANINGS.keys()].join(" ")}
          hint="Bytes may have a unit, as in 10MB."
          required
        />
      </div>
    </Change>
  );
}

function Whom({ entity }: { entity: Entity }) {
  return (
    <>
      {PARTS.filter(([part]) => part in entity).map(([part, label]) => (
        <div key={part}>
          {label}: {entity[part] === null ? <em>default</em> : <Text of={entity[part] ?? null} />}
        </div>
      ))}
    </>
  );
}

function Remove({ quota: { entity, name } }: { quota: Quota }) {
  const run = async () => {
    await change("/quotas/remove", { entity, keys: [name] });
    return { done: "Removed the quota." };
  };
  return (
    <Change label="Remove" title="Remove quota" kind="row" run={run}>
      <p>
        This removes the limit <Code of={name} />. A default quota then applies, if there is one.
      </p>
      <Whom entity={entity} />
    </Change>
  );
}

export function Quotas() {
  const loaded = useRead("/quotas", undefined);
  const rows = loaded.data?.flatMap(({ entity, quotas }) =>
    Object.entries(quotas).map(([name, value]): Quota => ({ entity, name: name as Key, value })),
  );
  const quotas = useSlices({ ...loaded, data: rows });
  const none = (
    <Empty title="No quotas" command={mainstem("quota set --user-default mqtt_message_rate=100")}>
      No client is limited. To limit every user:
    </Empty>
  );
  return (
    <>
      <Heading title="Quotas" about="Limit how much a user or client may send and receive at each node.">
        <SetQuota />
      </Heading>
      <Card>
        <Listing
          label="Quotas"
          of={quotas}
          id={(it) => JSON.stringify([it.entity, it.name])}
          empty={none}
          columns={[
            ["Applies to", (it) => <Whom entity={it.entity} />],
            [
              "Quota",
              (it) => (
                <>
                  <Code of={it.name} />
                  <small>{MEANINGS.get(it.name)}</small>
                </>
              ),
            ],
            ["Limit", limitOf, "number"],
            ["Actions", (it) => <Remove quota={it} />, "action"],
          ]}
        />
      </Card>
    </>
  );
}
