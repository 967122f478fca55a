import { useListing, useRead } from "../../api/hooks";
import type { Item } from "../../api/types";
import { mosquitto } from "../../lib/commands";
import { atLeast, dateTime, NONE } from "../../lib/format";
import { link, type Place } from "../../lib/router";
import { Search } from "../../ui/form";
import { Card, Heading, Tabs } from "../../ui/layout";
import { Badge, Empty } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { Busiest } from "./busiest";
import { Presence, Reason } from "./state";
import { StateBadge, TroubledDevices, TroubledWithoutSession, troubleTotal } from "./trouble";

type Device = Item<"/mqtt/devices">;

const STATES = {
  all: {},
  online: { online: true },
  offline: { online: false },
  waiting: { online: false, waiting: true },
};
type SessionState = keyof typeof STATES;
type State = SessionState | "troubled" | "busiest";
const STATE_NAMES = [...Object.keys(STATES), "troubled", "busiest"] as State[];

function Waiting({ of: waiting }: { of: Device["waiting"] }) {
  if (waiting === null) return <Text of={null} />;
  const text = atLeast(waiting.messages, waiting.complete);
  return waiting.messages > 0 ? (
    <Badge tone="warn">{text}</Badge>
  ) : (
    <span class={waiting.complete ? "faint none" : "faint"}>{text}</span>
  );
}

const COLUMNS: Column<Device>[] = [
  [
    "Client id",
    (device) => (
      <a href={link("/devices/show", { id: device.client_id })}>
        <Text of={device.client_id} />
      </a>
    ),
  ],
  [
    "State",
    ({ online, trouble }) => (
      <>
        <Presence online={online} /> {trouble && <StateBadge of={trouble.state} />}
      </>
    ),
  ],
  ["Waiting", (device) => <Waiting of={device.waiting} />, "number"],
  ["Since", (device) => dateTime(device.client?.connected_at_ms ?? device.offline_since_ms), "nowrap"],
  ["Last disconnect", ({ last_disconnect: last }) => (last ? <Reason of={last.reason} /> : NONE)],
  [
    "User",
    ({ user, client }) => (
      <>
        <Text of={user} max={40} /> {client?.old_password && <Badge tone="warn">Old password</Badge>}
      </>
    ),
  ],
  ["Address", (device) => <Code of={device.client?.address ?? null} />, "nowrap"],
  ["Protocol", ({ client }) => (client ? `MQTT ${client.protocol}, ${client.transport}` : NONE)],
  ["Node", (device) => device.node, "number"],
];

function States({ query, current }: { query: Place["query"]; current: State }) {
  const { search, user, address } = query;
  const fleet = useRead("/mqtt/fleet", undefined).data;
  const trouble = useRead("/mqtt/troubled/summary", undefined).data;
  // The totals are those of the whole fleet, so they would be wrong for a search.
  const totals = (search ?? user ?? address) ? undefined : fleet;
  const isComplete = totals?.unreachable.length === 0;
  const waiting = totals?.waiting;
  const labels: Record<State, [name: string, total?: string | null]> = {
    all: ["All", totals && atLeast(totals.online + totals.offline, isComplete)],
    online: ["Online", totals && atLeast(totals.online, isComplete)],
    offline: ["Offline", totals && atLeast(totals.offline, isComplete)],
    waiting: ["Offline with messages", waiting && atLeast(waiting.devices, waiting.complete)],
    troubled: ["In trouble", totals && trouble && troubleTotal(trouble)],
    busiest: ["Busiest"],
  };
  return (
    <Tabs
      current={current}
      names={STATE_NAMES}
      href={(state) => link("/devices", { search, user, address, state: state === "all" ? undefined : state })}
      label={(state) => (
        <>
          {labels[state][0]} <span class="total">{labels[state][1]}</span>
        </>
      )}
    />
  );
}

function Nothing({ state }: { state: State }) {
  if (state === "waiting") return <Empty title="No message waits for an offline device" />;
  if (state === "offline") return <Empty title="No device is offline" />;
  return (
    <Empty
      title={state === "online" ? "No device is online" : "No devices yet"}
      command={mosquitto("sub", "-i dev1 -c -q 1 -t commands/dev1 -v")}
    >
      A device with a persistent session gets the commands that it missed while offline. Connect one:
    </Empty>
  );
}

function Sessions({ query, state }: { query: Place["query"]; state: SessionState }) {
  const { search, user, address } = query;
  const devices = useListing("/mqtt/devices", { search, user, address, ...STATES[state] });
  const noMatch = (
    <Empty title="No session matches">
      Search for any part of a client id, a whole user name, or the start of an address.
    </Empty>
  );
  return (
    <>
      <Card>
        <Listing
          label="Devices"
          of={devices}
          isSearched
          tools={
            <>
              <Search label="Search client ids" />
              <Search label="User" name="user" />
              <Search label="Address" name="address" />
            </>
          }
          id={(device) => `${device.node}/${device.client_id}`}
          empty={(search ?? user ?? address) ? noMatch : <Nothing state={state} />}
          columns={COLUMNS}
          minor={["Last disconnect", "User", "Address", "Protocol", "Node"]}
        />
        <p class="part faint">
          {address &&
            "A search by address omits offline devices that are anonymous or have no session. With a port, it may omit any offline device. "}
          Messages that wait for <a href={link("/subscriptions")}>a shared group</a> are not counted here.
        </p>
      </Card>
      {(state === "all" || state === "offline") && !user && !address && <TroubledWithoutSession search={search} />}
    </>
  );
}

export function Devices({ query }: Place) {
  const state = STATE_NAMES.find((name) => name === query.state) ?? "all";
  return (
    <>
      <Heading
        title="Devices"
        about="See which MQTT clients are online, which are in trouble, and which have messages waiting."
      />
      <States query={query} current={state} />
      {state === "troubled" ? (
        <TroubledDevices search={query.search} trouble={query.trouble} />
      ) : state === "busiest" ? (
        <Busiest filter={query.filter} />
      ) : (
        <Sessions query={query} state={state} />
      )}
    </>
  );
}
