// The verdicts on devices, and the list of the devices that are in trouble.

import { useState } from "preact/hooks";

import { read } from "../../api/client";
import { usePages } from "../../api/hooks";
import type { Item, Parameters, Read } from "../../api/types";
import { atLeast, dateTime, duration } from "../../lib/format";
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
const TROUBLES: Trouble[] = ["lost", "rejected", "flapping", "shared_id", "withheld", "throttled", "failing"];

const STATES: Record<DeviceVerdict["state"], [name: string, tone: Tone]> = {
  online: ["Online", "good"],
  offline: ["Offline", "plain"],
  lost: ["Lost", "bad"],
  rejected: ["Rejected", "bad"],
  flapping: ["Flapping", "warn"],
  shared_id: ["Shared id", "warn"],
  withheld: ["Withheld", "warn"],
  throttled: ["Throttled", "warn"],
  failing: ["Failing", "bad"],
  silent: ["Silent", "warn"],
};

export const troubleLink = (trouble?: Trouble) => link("/devices", { state: "troubled", trouble });

export function troubleTotal({ counts }: TroubleSummary): string {
  const total = counts.reduce((sum, { devices }) => sum + devices, 0);
  const isComplete = counts.every(({ complete }) => complete);
  return atLeast(total, isComplete);
}

/** Says for which time the lost devices are known, if a restart has shortened it. */
export function coverageOf(seconds?: number | null): string | undefined {
  return typeof seconds === "number" ? `Lost devices are known only for the last ${duration(seconds)}.` : undefined;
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

function useTroubled(selection: Parameters<"/mqtt/troubled">, name = "") {
  const [isEvicted, setEvicted] = useState(false);
  const [coverage, setCoverage] = useState<string>();
  const devices = usePages<Troubled>(
    JSON.stringify(selection),
    async (paging, signal) => {
      const page = await read("/mqtt/troubled", { ...selection, ...paging }, signal);
      setEvicted(page.evicted);
      setCoverage(coverageOf(page.covered_seconds));
      return page;
    },
    undefined,
    name,
  );
  const warning = isEvicted && (
    <Notice tone="warn">Devices may be missing, because a node has evicted older entries.</Notice>
  );
  return { devices, warning, coverage };
}

export function TroubledDevices({ search, trouble }: { search?: string; trouble?: string }) {
  const state = TROUBLES.find((name) => name === trouble);
  const { devices, warning, coverage } = useTroubled({ search, state });
  const none = (
    <Empty title={state ? "No device is in this state" : "No device is in trouble"}>
      Devices appear here when they are lost, rejected, flapping or throttled, share an id, have topics withheld, or
      fail to publish.
    </Empty>
  );
  return (
    <Card>
      {state && (
        <Notice tone="plain">
          Only <StateBadge of={state} /> is listed. <a href={troubleLink()}>Show every device in trouble</a>
        </Notice>
      )}
      {warning}
      <Listing
        label="Devices in trouble"
        of={devices}
        tools={<Search label="Search client ids" />}
        isSearched
        id={(device) => device.client_id}
        empty={search ? <NoMatch hint="Search for any part of a client id." /> : none}
        columns={COLUMNS}
        minor={["Time"]}
      />
      {coverage && (state ?? "lost") === "lost" && <p class="part faint">{coverage}</p>}
    </Card>
  );
}

/** A clean session ends with its connection, so the list of sessions lacks these devices. */
export function TroubledWithoutSession({ search }: { search?: string }) {
  const { devices, warning } = useTroubled({ search, has_session: false }, "sessionless");
  const title = "In trouble, without a session";
  if (!devices.data?.items.length && devices.number === 1 && !warning) return null;
  return (
    <Card title={title}>
      {warning}
      <Listing
        label={title}
        isSearched
        of={devices}
        id={(device) => device.client_id}
        empty={null}
        columns={COLUMNS}
        minor={["Time"]}
      />
    </Card>
  );
}
