// What is known of a client beside its session.

import { ApiError } from "../../api/client";
import { useRead } from "../../api/hooks";
import type { Read } from "../../api/types";
import { count, dateTime, plural, size } from "../../lib/format";
import { Card, Facts } from "../../ui/layout";
import { Empty, Failure, Loading, Missing, Notice } from "../../ui/notices";
import { Table } from "../../ui/table";
import { Bytes, Code, Text } from "../../ui/text";
import { RULE_COLUMNS } from "../security/acls";

type Device = Read<"/mqtt/device">;

const PAYLOAD_BYTES_SHOWN = 256;
const REASONS = new Map([
  ["client", "The client disconnected"],
  ["client_with_will", "The client disconnected, and asked for its will"],
  ["connection_lost", "The connection was lost"],
  ["keep_alive", "The keep alive ran out"],
  ["write_stall", "The client stopped reading"],
  ["taken_over", "Another connection took the client id"],
  ["kicked", "An operator kicked it"],
  ["user_removed", "Its user was removed"],
  ["banned", "It was banned"],
  ["token_expired", "Its token expired"],
  ["shutdown", "The node stopped"],
  ["moved", "The node was drained"],
  ["cut_off", "The node lost contact with the cluster"],
  ["slow_consumer", "The client was too far behind"],
  ["not_authorized", "The ACLs denied one of its packets"],
  ["node_lost", "Its node was lost"],
]);

function Connection({ device: { counters, last_disconnect: last } }: { device: Device }) {
  const shown = counters ?? last?.counters;
  const amount = (messages: number, bytes: number) => `${plural(messages, "message")}, ${size(bytes)}`;
  return (
    <Card title={counters ? "This connection" : "Last connection"}>
      <div class="part columns">
        <Facts
          of={[
            ["Last disconnect", last ? `${dateTime(last.at_ms)}, at node ${last.node}` : "None that a node remembers"],
            last && ["Reason", REASONS.get(last.reason) ?? <Code of={last.reason} />],
          ]}
        />
        {shown && (
          <Facts
            of={[
              ["Published", amount(shown.messages_in, shown.bytes_in)],
              ["Delivered", amount(shown.messages_out, shown.bytes_out)],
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
            last.reason !== undefined && ["Reason", REASONS.get(last.reason) ?? <Code of={last.reason} />],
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

function Backlog({ of: { messages, payload_bytes, complete, oldest } }: { of: NonNullable<Device["backlog"]> }) {
  return (
    <Card title="Waiting messages">
      <div class="part columns">
        <Facts
          of={[
            ["Waiting", `${complete ? "" : "At least "}${plural(messages, "message")}, ${size(payload_bytes)}`],
            oldest.length < messages && ["Listed", `The oldest ${count(oldest.length)} that you may read`],
          ]}
        />
      </div>
      {!complete && <Notice tone="warn">The count has not reached the end of the log, so more may wait.</Notice>}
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

/** Without a session, the page already says that there is none. */
export function DeviceCards({ id, hasSession }: { id: string; hasSession: boolean }) {
  const { data: device, error } = useRead("/mqtt/device", { client_id: id });
  return (
    <>
      {hasSession && <Failure error={error} isStale={!!device} />}
      {hasSession && !device && !error && <Loading />}
      <Missing nodes={device?.unreachable} />
      {device?.backlog && <Backlog of={device.backlog} />}
      {device && <Connection device={device} />}
      {(device ? device.has_presence : error && !hasSession) && <Presence id={id} />}
      {device?.rights && <Rights of={device.rights} />}
      {device?.login_rights && <LoginRules of={device.login_rights} />}
    </>
  );
}
