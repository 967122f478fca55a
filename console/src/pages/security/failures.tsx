// The failed logins and the narrowed subscriptions on the Denials page.

import { useSlices } from "../../api/hooks";
import type { Denial } from "../../api/types";
import { count, dateTime } from "../../lib/format";
import { link } from "../../lib/router";
import { Card } from "../../ui/layout";
import { Empty } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";

export const denialId = ({ node, principal, host, protocol, operation, resource }: Denial) =>
  JSON.stringify([node, principal, host, protocol, operation, resource]);

function ClientId({ of: { client_id: id, protocol } }: { of: Denial }) {
  const text = <Text of={id || null} max={60} />;
  return protocol === "mqtt" && id ? <a href={link("/devices/show", { id })}>{text}</a> : text;
}

const WHO: Column<Denial>[] = [
  ["Last", (entry) => dateTime(entry.time_ms)],
  ["Principal", (entry) => <Text of={entry.principal} max={60} />],
  ["Last client id", (entry) => <ClientId of={entry} />],
];
const TIMES: Column<Denial> = ["Times", (entry) => count(entry.count), "number"];

export function FailedLogins({ of: data }: { of: Denial[] }) {
  return (
    <Card title="Failed logins">
      <Listing
        label="Failed logins"
        of={useSlices({ data, isLoading: false }, [], "logins")}
        id={denialId}
        empty={<Empty title="No failed login is listed">Each node keeps its last 100 until it restarts.</Empty>}
        columns={[
          ...WHO,
          ["Reason", (login) => <Code of={login.resource} />],
          ["Protocol", (login) => login.protocol],
          ["From", (login) => <Code of={login.host} />],
          TIMES,
        ]}
      />
    </Card>
  );
}

export function NarrowedSubscriptions({ of: data, why }: { of: Denial[]; why: Column<Denial> }) {
  return (
    <Card title="Narrowed subscriptions">
      <Listing
        label="Narrowed subscriptions"
        of={useSlices({ data, isLoading: false }, [], "narrowed")}
        id={denialId}
        empty={
          <Empty title="No narrowed subscription is listed">
            A subscription appears here if it was granted, but the ACLs withhold some of its topics.
          </Empty>
        }
        columns={[...WHO, ["Filter", (entry) => <Code of={entry.resource.replace(/^mqtt:/, "")} />], TIMES, why]}
      />
    </Card>
  );
}
