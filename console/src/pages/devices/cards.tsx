// What is known of a client beside its session.

import type { ComponentChildren } from "preact";

import { ApiError } from "../../api/client";
import { type Loaded, useRead } from "../../api/hooks";
import type { Read } from "../../api/types";
import { count, dateTime, plural, size } from "../../lib/format";
import { Card, Facts } from "../../ui/layout";
import { Empty, Failure, Loading, Missing, Notice } from "../../ui/notices";
import { Table } from "../../ui/table";
import { Bytes, Code, Text } from "../../ui/text";
import { SharedOfDevice } from "../mqtt/subscriptions";
import { RULE_COLUMNS } from "../security/acls";
import { History } from "./history";
import { Reason } from "./state";

type Device = Read<"/mqtt/device">;

const PAYLOAD_BYTES_SHOWN = 256;

function Connection({ device }: { device: Device }) {
  const { counters, window: inFlightMax, last_disconnect: last, last_published_ms: publishedMs } = device;
  const shown = counters ?? last?.counters;
  const amount = (messages: number, bytes: number) => `${plural(messages, "message")}, ${size(bytes)}`;
  return (
    <Card title={counters ? "This connection" : "Last connection"}>
      <div class="part columns">
        <Facts
          of={[
            ["Last published", publishedMs === null ? "None on record" : dateTime(publishedMs)],
            ["Last disconnect", last ? `${dateTime(last.at_ms)}, at node ${last.node}` : "Unknown"],
            last && ["Reason", <Reason of={last.reason} />],
          ]}
        />
        {shown && (
          <Facts
            of={[
              ["Published", amount(shown.messages_in, shown.bytes_in)],
              ["Delivered", amount(shown.messages_out, shown.bytes_out)],
              inFlightMax !== null && ["In-flight window", plural(inFlightMax, "message")],
            ]}
          />
        )}
      </div>
    </Card>
  );
}

/** Nothing is shown of a client without a record, or to a user who may not read it. */
function Presence({ id }: { id: string }) {
  const { data: last, error } = useRead("/mqtt/presence", { client: id });
  if (error instanceof ApiError && [403, 404].includes(error.status)) return null;
  if (!last) return <Failure error={error} />;
  return (
    <Card title="Presence">
      <Failure error={error} isStale />
      <div class="part columns">
        <Facts
          of={[
            ["State", last.event === "connected" ? "Connected" : "Disconnected"],
            ["Since", dateTime(last.ts)],
            last.reason !== undefined && ["Reason", <Reason of={last.reason} />],
          ]}
        />
        <Facts
          of={[
            ["Node", last.node],
            ["Address", last.ipaddress],
            ["User", <Text of={last.username} />],
          ]}
        />
      </div>
    </Card>
  );
}

function Backlog({ of: { backlog, session, shared } }: { of: Device }) {
  if (!backlog) return null;
  const { messages, payload_bytes, complete, oldest } = backlog;
  // An offline device gets its unacknowledged messages again, so they wait too.
  const resent = session?.online === false ? session.in_flight : 0;
  const unsent = `${plural(messages, "message")}, ${size(payload_bytes)}`;
  const waiting =
    resent > 0
      ? `${plural(messages + resent, "message")}: ${count(resent)} unacknowledged, ${count(messages)} unsent`
      : unsent;
  const listed = `${oldest.length > 0 ? `The oldest ${count(oldest.length)}` : "None"} that you may read`;
  return (
    <Card title="Waiting messages">
      <div class="part columns">
        <Facts
          of={[["Waiting", `${complete ? "" : "At least "}${waiting}`], oldest.length < messages && ["Listed", listed]]}
        />
      </div>
      {!complete && <Notice tone="warn">The count has not reached the end of the log, so more may wait.</Notice>}
      {shared.length > 0 && <Notice tone="plain">Its shared subscriptions are counted separately, below.</Notice>}
      {oldest.length > 0 && (
        <Table
          label="Waiting messages"
          items={oldest}
          id={(it) => `${it.kafka_topic}-${it.partition}@${it.offset}`}
          columns={[
            ["Time", (it) => dateTime(it.timestamp_ms), "nowrap"],
            ["Topic", (it) => <Code of={it.topic} />],
            ["QoS", (it) => it.qos],
            ["Payload", (it) => <Bytes of={{ ...it.payload, truncated: it.payload_bytes > PAYLOAD_BYTES_SHOWN }} />],
          ]}
        />
      )}
    </Card>
  );
}

function Rights({ of: rights }: { of: NonNullable<Device["rights"]> }) {
  const { principal, roles, acls, acl_count, super_user, allow_without_acl } = rights;
  const otherwise = allow_without_acl ? "Allowed, by mqtt.allow.without.acl" : "Denied";
  return (
    <Card title="Rights">
      <div class="part columns">
        <Facts
          of={[
            ["Principal", <Text of={principal} />],
            ["Roles", <Text of={roles.length ? roles.join(", ") : null} max={300} />],
            !super_user && ["Without an ACL", otherwise],
            acls.length < acl_count && ["ACLs", `The first ${count(acls.length)} of ${count(acl_count)}`],
          ]}
        />
      </div>
      {acls.length > 0 ? (
        <Table label="Rights" items={acls} id={(it) => JSON.stringify(it)} columns={RULE_COLUMNS} />
      ) : (
        <Empty title={super_user ? "A super user may do everything" : "No ACL applies"} />
      )}
    </Card>
  );
}

function LoginRules({ of: login }: { of: NonNullable<Device["login_rights"]> }) {
  const rules = login.acl.map((rule, index) => ({ ...rule, number: index + 1 }));
  const unmatched = login.denies_rest ? "Denied" : "Left to the ACLs";
  return (
    <Card title="Rules of its login">
      <div class="part columns">
        <Facts
          of={[
            ["Order", "A Deny of the ACLs, then the first rule that matches"],
            ["Without a rule", login.is_superuser ? "Every MQTT topic is allowed" : unmatched],
          ]}
        />
      </div>
      {rules.length > 0 && (
        <Table
          label="Rules of its login"
          items={rules}
          id={(it) => String(it.number)}
          columns={[
            ["Permission", (it) => it.permission],
            ["Action", (it) => it.action],
            ["Topic", (it) => <Code of={it.topic} />],
            ["QoS", (it) => it.qos.join(", ")],
            ["Retain", (it) => String(it.retain ?? "any")],
          ]}
        />
      )}
    </Card>
  );
}

interface CardsProps {
  id: string;
  of: Loaded<Device>;
  /** Without a session, the page already says that there is none. */
  hasSession: boolean;
  /** The cards that follow the waiting messages. */
  children: ComponentChildren;
}

export function DeviceCards({ id, of: { data: device, error }, hasSession, children }: CardsProps) {
  return (
    <>
      {hasSession && <Failure error={error} isStale={!!device} />}
      {hasSession && !device && !error && <Loading />}
      <Missing nodes={device?.unreachable} />
      {device && <Backlog of={device} />}
      {device && <SharedOfDevice of={device.shared} />}
      {children}
      {device && (device.counters ?? device.last_disconnect) && <Connection device={device} />}
      {device && <History of={device} />}
      {(device ? device.has_presence : error && !hasSession) && <Presence id={id} />}
      {device?.rights && <Rights of={device.rights} />}
      {device?.login_rights && <LoginRules of={device.login_rights} />}
    </>
  );
}
