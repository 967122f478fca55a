import { change } from "../../api/client";
import { useRead, useSlices } from "../../api/hooks";
import type { Read } from "../../api/types";
import { mainstem } from "../../lib/commands";
import { dateTime } from "../../lib/format";
import { Change } from "../../ui/dialog";
import { type Fields, Input, Select } from "../../ui/form";
import { Card, Heading } from "../../ui/layout";
import { Empty } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Text } from "../../ui/text";
import { warned } from "../../ui/warned";

type Ban = Read<"/bans">[number];

const KINDS: Record<Ban["kind"], string> = { client: "Client id", user: "User", ip: "IP address" };
const DURATIONS: [string, string][] = [
  ["3600", "One hour"],
  ["86400", "One day"],
  ["604800", "One week"],
  ["", "Until it is lifted"],
];

function add(fields: Fields) {
  const target = { kind: fields.text("kind") as Ban["kind"], value: fields.text("value") };
  return warned({ add_ban: target }, fields, "Ban", async () => {
    await change("/bans/add", { ...target, seconds: fields.number("seconds") });
    return { done: "Added the ban." };
  });
}

function Lift({ ban: { kind, value } }: { ban: Ban }) {
  const run = async () => {
    await change("/bans/remove", { kind, value });
    return { done: "Lifted the ban." };
  };
  return (
    <Change label="Lift" title="Lift ban" kind="row" run={run}>
      <p>
        This lets{" "}
        <strong>
          <Text of={value} />
        </strong>{" "}
        connect again.
      </p>
    </Change>
  );
}

export function Bans() {
  const bans = useSlices(useRead("/bans", undefined));
  const none = (
    <Empty title="No bans" command={mainstem("ban list")}>
      Nobody is banned. The command line shows the same:
    </Empty>
  );
  return (
    <>
      <Heading title="Bans" about="Users, client ids and addresses that may not connect, by Kafka or MQTT.">
        <Change label="Add ban" submit="Ban" icon="plus" kind="primary" run={add}>
          <p>This closes the matching connections at every node, and rejects new ones.</p>
          <div class="fields">
            <Select label="Kind" name="kind" options={Object.entries(KINDS)} />
            <Select label="Duration" name="seconds" options={DURATIONS} />
          </div>
          <Input label="Name or address" name="value" required />
        </Change>
      </Heading>
      <Card>
        <Listing
          label="Bans"
          of={bans}
          id={(it) => `${it.kind} ${it.value}`}
          empty={none}
          columns={[
            ["Name or address", (it) => <Text of={it.value} />],
            ["Kind", (it) => KINDS[it.kind]],
            ["Ends", (it) => (it.until_ms === null ? "When it is lifted" : dateTime(it.until_ms)), "nowrap"],
            ["Actions", (it) => <Lift ban={it} />, "action"],
          ]}
        />
      </Card>
    </>
  );
}
