import { ApiError, change } from "../../api/client";
import { useListing, useRead } from "../../api/hooks";
import type { Read, Session } from "../../api/types";
import { count, dateTime, duration, NONE, plural, size, yesNo } from "../../lib/format";
import { go, link, type Place } from "../../lib/router";
import { plainFilter } from "../../lib/topics";
import { Change } from "../../ui/dialog";
import { Card, Facts, Heading } from "../../ui/layout";
import { Badge, Empty, Failure, Loading } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { StartTrace } from "../mqtt/traces";
import { DeviceCards } from "./cards";
import { SendCommand } from "./command";
import { Published } from "./published";
import { Presence } from "./state";
import { Verdict } from "./trouble";

const FOREVER_SECONDS = 0xffff_ffff;

type Granted = Read<"/mqtt/device">["subscriptions"][number];

const WITHHELD = { narrowed: "Narrowed", partly_denied: "Partly denied", denied: "Denied" };

function Grant({ of: granted }: { of?: Granted }) {
  if (!granted) return <Text of={null} />;
  if (granted.grant === "allowed") return <>Allowed</>;
  return (
    <>
      <Badge tone="warn">{WITHHELD[granted.grant]}</Badge>{" "}
      {granted.narrowed_to.length > 0 && (
        <>
          to <Code of={granted.narrowed_to.join(", ")} max={300} />
        </>
      )}
    </>
  );
}

function Subscriptions({ of: { client_id: id, subscriptions: total }, grants }: { of: Session; grants?: Granted[] }) {
  const subscriptions = useListing("/mqtt/subscriptions", { client_id: id });
  const watch = (filter: string) => link("/messages", { filter: plainFilter(filter) });
  const none =
    total > 0 ? (
      <Empty title={`${plural(total, "subscription")} that you may not see`} />
    ) : (
      <Empty title="No subscriptions">This client receives nothing until it subscribes.</Empty>
    );
  return (
    <Card title="Subscriptions">
      <Listing
        label="Subscriptions"
        of={subscriptions}
        id={(it) => it.filter}
        empty={none}
        columns={[
          ["Filter", (it) => <Code of={it.filter} max={300} />],
          ["QoS", (it) => it.qos],
          ["Access", (subscription) => <Grant of={grants?.find(({ filter }) => filter === subscription.filter)} />],
          ["No local", (it) => yesNo(it.no_local)],
          ["Retain as published", (it) => yesNo(it.retain_as_published)],
          ["Identifier", (it) => it.subscription_id ?? NONE],
          ["Messages", (it) => <a href={watch(it.filter)}>Messages</a>, "action"],
        ]}
      />
    </Card>
  );
}

function Details({ session }: { session: Session }) {
  const { client, will, expiry_seconds: expiry } = session;
  return (
    <Card>
      <div class="part columns">
        <Facts
          of={[
            ["State", <Presence online={session.online} />],
            ["User", <Text of={session.user} />],
            !!client?.old_password && ["Password", <Badge tone="warn">Old password</Badge>],
            client && ["Address", <Code of={client.address} />],
            client && ["Protocol", `MQTT ${client.protocol}, ${client.transport}`],
            client && ["Connected", `${dateTime(client.connected_at_ms)}, to node ${client.node}`],
            client && ["Keep alive", client.keep_alive_seconds ? duration(client.keep_alive_seconds) : "Off"],
            !session.online && ["Offline since", dateTime(session.offline_since_ms)],
            !session.online && ["Expires", session.expires_at_ms === null ? "Never" : dateTime(session.expires_at_ms)],
          ]}
        />
        <Facts
          of={[
            ["Owner", `Node ${session.node}`],
            ["Expiry interval", expiry === FOREVER_SECONDS ? "Forever" : duration(expiry)],
            ["In flight", count(session.in_flight)],
            ["Awaiting release", count(session.awaiting_release)],
            client && ["Queued", count(client.queued)],
            ["Will", <Code of={will?.topic ?? null} max={300} />],
            will && [
              "Will message",
              `${size(will.payload_bytes)}, QoS ${will.qos}${will.retain ? ", retained" : ""}, after ${duration(will.delay_seconds)}`,
            ],
          ]}
        />
      </div>
    </Card>
  );
}

function Kick({ id }: { id: string }) {
  const kick = async () => {
    await change("/mqtt/clients/kick", { client_id: id });
    return {
      done: (
        <>
          Disconnected <Text of={id} />.
        </>
      ),
    };
  };
  return (
    <Change label="Kick" title="Kick client" kind="danger" run={kick}>
      <p>
        This disconnects{" "}
        <strong>
          <Text of={id} />
        </strong>
        . A persistent session stays, and the client may connect again.
      </p>
    </Change>
  );
}

function Device({ id }: { id: string }) {
  const device = useRead("/mqtt/device", { client_id: id, missing: true });
  const { data: lastSession, error } = useRead("/mqtt/sessions/show", { client_id: id });
  const verdict = device.error ? null : device.data?.verdict;
  // The verdict explains a missing session better than the error does.
  const isExplained = error instanceof ApiError && error.status === 404 && (!!verdict || device.isLoading);
  const session = isExplained ? undefined : lastSession;
  const remove = async () => {
    await change("/mqtt/sessions/delete", { client_id: id });
    go("/devices");
    return {
      done: (
        <>
          Deleted the session <Text of={id} />.
        </>
      ),
    };
  };
  return (
    <>
      <Heading title={<Text of={id} max={200} />} parent={["Devices", link("/devices")]}>
        {session && <SendCommand to={session} />}
        <StartTrace client={id} />
        {session?.online && <Kick id={id} />}
        {session && (
          <Change label="Delete" title="Delete session" kind="danger" run={remove}>
            <p>
              This disconnects{" "}
              <strong>
                <Text of={id} />
              </strong>
              , and drops its subscriptions and the messages that wait for it.
            </p>
          </Change>
        )}
      </Heading>
      {verdict && <Verdict of={verdict} />}
      {!isExplained && <Failure error={error} isStale={!!session} />}
      {session ? <Details session={session} /> : !error && <Loading />}
      <DeviceCards id={id} of={device} hasSession={!!session}>
        <Published id={id} />
        {session && <Subscriptions of={session} grants={device.data?.subscriptions} />}
      </DeviceCards>
    </>
  );
}

export const DevicePage = ({ query: { id = "" } }: Place) => <Device key={id} id={id} />;
