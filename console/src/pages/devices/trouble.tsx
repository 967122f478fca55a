// The verdicts on devices, and the list of the devices that are in trouble.

import { useListing } from "../../api/hooks";
import type { Item, Read } from "../../api/types";
import { atLeast, dateTime } from "../../lib/format";
import { link } from "../../lib/router";
import { Search } from "../../ui/form";
import { Card } from "../../ui/layout";
import { Badge, Empty, NoMatch, Notice, type Tone } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Text } from "../../ui/text";

type Troubled = Item<"/mqtt/troubled">;
type DeviceVerdict = Troubled["verdict"];
export type TroubleSummary = Read<"/mqtt/troubled/summary">;
type Trouble = TroubleSummary["counts"][number]["state"];

const SENTENCE_MAX = 1_000;
const TROUBLES: Trouble[] = ["lost", "rejected", "flapping", "shared_id", "withheld", "throttled"];

const STATES: Record<DeviceVerdict["state"], [name: string, tone: Tone]> = {
  online: ["Online", "good"],
  offline: ["Offline", "plain"],
  lost: ["Lost", "bad"],
  rejected: ["Rejected", "bad"],
  flapping: ["Flapping", "warn"],
  shared_id: ["Shared id", "warn"],
  withheld: ["Withheld", "warn"],
  throttled: ["Throttled", "warn"],
};

export const troubleLink = (trouble?: Trouble) => link("/devices", { state: "troubled", trouble });

export function troubleTotal({ counts }: TroubleSummary): string {
  const total = counts.reduce((sum, { devices }) => sum + devices, 0);
  const isComplete = counts.every(({ complete }) => complete);
  return atLeast(total, isComplete);
}

export function StateBadge({ of: state }: { of: DeviceVerdict["state"] }) {
  const [name, tone] = STATES[state];
  return <Badge tone={tone}>{name}</Badge>;
}

export function Verdict({ of: verdict }: { of: DeviceVerdict }) {
  const [, tone] = STATES[verdict.state];
  return (
    <section class={`notice ${tone}`} aria-label="Verdict">
      <strong>
        <Text of={verdict.text} max={SENTENCE_MAX} />
      </strong>
    </section>
  );
}

const COLUMNS: Column<Troubled>[] = [
  [
    "Client id",
    (device) => (
      <a href={link("/devices/show", { id: device.client_id })}>
        <Text of={device.client_id} />
      </a>
    ),
  ],
  ["State", ({ verdict }) => <StateBadge of={verdict.state} />],
  ["Why", ({ verdict }) => <Text of={verdict.text} max={SENTENCE_MAX} />],
  ["Time", ({ verdict }) => dateTime(verdict.at_ms), "nowrap"],
];

export function TroubledDevices({ prefix, trouble }: { prefix?: string; trouble?: string }) {
  const state = TROUBLES.find((name) => name === trouble);
  const devices = useListing("/mqtt/troubled", { prefix, state });
  const none = (
    <Empty title={state ? "No device is in this state" : "No device is in trouble"}>
      Devices appear here when they are lost, rejected, flapping or throttled, share an id, or have topics withheld.
    </Empty>
  );
  return (
    <Card>
      {state && (
        <Notice tone="plain">
          Only <StateBadge of={state} /> is listed. <a href={troubleLink()}>Show every device in trouble</a>
        </Notice>
      )}
      <Listing
        label="Devices in trouble"
        of={devices}
        tools={<Search label="Client id starts with" name="prefix" />}
        id={(device) => device.client_id}
        empty={prefix ? <NoMatch hint="Search looks at the start of a client id." /> : none}
        columns={COLUMNS}
        minor={["Time"]}
      />
    </Card>
  );
}

/** A clean session ends with its connection, so the list of sessions lacks these devices. */
export function LostWithoutSession({ prefix }: { prefix?: string }) {
  const devices = useListing("/mqtt/troubled", { prefix, state: "lost", has_session: false });
  if (!devices.data?.items.length && devices.number === 1) return null;
  return (
    <Card title="Lost, without a session">
      <Listing
        label="Lost, without a session"
        of={devices}
        id={(device) => device.client_id}
        empty={null}
        columns={COLUMNS}
        minor={["Time"]}
      />
    </Card>
  );
}
