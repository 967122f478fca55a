// "Why was this denied": recent denials, and what the ACLs say about any operation.

import { useState } from "preact/hooks";

import { useRead, useSlices } from "../../api/hooks";
import type { Denial, Parameters } from "../../api/types";
import { count, dateTime } from "../../lib/format";
import { link } from "../../lib/router";
import { Dialog } from "../../ui/dialog";
import { type Fields, Input, onFields, Select } from "../../ui/form";
import { Card, Facts, Heading } from "../../ui/layout";
import { Badge, Empty, Failure, Loading, Notice } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { OPERATIONS, RESOURCES, RULE_COLUMNS } from "./acls";
import { denialId, FailedLogins, NarrowedSubscriptions } from "./failures";

type Question = NonNullable<Parameters<"/acls/check">>;

/** Denials that no ACL decides, by the kind of their resource. */
const FIXED_RULES = new Map([
  [
    "mqtt-session",
    "The session with this client id belongs to another user. Use another client id, or delete the session.",
  ],
  ["user", "Only a super user may change a super user."],
  ["replica", "Replicas do not use the Kafka protocol, so no client may fetch as one."],
]);

function Verdict({ question }: { question: Question }) {
  const { data, error, isLoading } = useRead("/acls/check", question, 0);
  if (isLoading) return <Loading />;
  if (!data) return <Failure error={error} />;
  const { allowed, partly, reason, acl } = data;
  return (
    <div class="form">
      <Notice tone={partly ? "warn" : allowed ? "good" : "bad"}>
        <strong>{partly ? "Partly allowed" : allowed ? "Allowed now" : "Denied"}: </strong>
        <Text of={reason} max={1_000} />
      </Notice>
      {acl && (
        <div>
          <h3>The deciding ACL</h3>
          <Facts of={RULE_COLUMNS.map(([name, cell]) => [name, cell(acl)])} />
        </div>
      )}
      <p>
        <a href={link("/acls", { search: acl?.principal ?? question.principal })}>
          ACLs of <Text of={acl?.principal ?? question.principal} />
        </a>
      </p>
    </div>
  );
}

function Explanation({ denial }: { denial: Denial }) {
  const { principal, operation, host, client_id } = denial;
  const [, resource = "", name] = /^([^: ]*)[: ]?(.*)$/s.exec(denial.resource) ?? [];
  const fixed = FIXED_RULES.get(resource);
  const question = { principal, operation, resource, name, host, client_id: client_id || undefined } as Question;
  return (
    <div class="form">
      <Facts
        of={[
          ["Principal", <Text of={principal} />],
          ["Operation", operation],
          ["Resource", <Code of={denial.resource} max={500} />],
          ["Client id", <Text of={client_id || null} />],
          ["From", `${host}, at node ${denial.node}`],
        ]}
      />
      {fixed ? <Notice tone="bad">{fixed}</Notice> : <Verdict question={question} />}
    </div>
  );
}

function Checker() {
  const [asked, setAsked] = useState<{ question: Question; number: number }>();
  const [resource, setResource] = useState("topic");
  const ask = (fields: Fields) => {
    const who = fields.text("principal");
    const question = {
      principal: /^(User|Role):/.test(who) ? who : `User:${who}`,
      operation: fields.text("operation"),
      resource,
      name: fields.optional("name"),
      host: fields.optional("host"),
      client_id: fields.optional("client"),
    } as Question;
    setAsked({ question, number: (asked?.number ?? 0) + 1 });
  };
  return (
    <Card title="Check an operation">
      <form class="part form" onSubmit={onFields(ask)}>
        <div class="fields">
          <Input label="Principal" name="principal" placeholder="User:alice" required />
          <Select
            label="Operation"
            name="operation"
            options={OPERATIONS.slice(0, resource === "mqtt" ? 3 : undefined)}
          />
          <Select label="Resource" name="resource" options={RESOURCES} onChange={setResource} />
          {resource !== "cluster" && <Input label="Name" name="name" required />}
          <Input label="Host" name="host" placeholder="Optional" />
          <Input label="Client id" name="client" placeholder="Optional" />
        </div>
        <div>
          <button class="primary">Check</button>
        </div>
      </form>
      {asked && (
        <div class="part">
          <Verdict key={asked.number} question={asked.question} />
        </div>
      )}
    </Card>
  );
}

export function Denials() {
  const loaded = useRead("/denials", undefined);
  const denials = useSlices({ ...loaded, data: loaded.data?.items }, loaded.data?.unreachable);
  const [explained, setExplained] = useState<Denial>();
  const why: Column<Denial> = [
    "Explanation",
    (it) => (
      <button type="button" class="small" aria-haspopup="dialog" onClick={() => setExplained(it)}>
        Why?
      </button>
    ),
    "action",
  ];
  return (
    <>
      <Heading
        title="Denials"
        about="Why was this denied? Pick a recent denial, or check any operation against the present ACLs."
      />
      <Checker />
      <Card title="Recent denials">
        <Listing
          label="Recent denials"
          of={denials}
          id={denialId}
          empty={<Empty title="Nothing was denied">Each node keeps its last 100 denials until it restarts.</Empty>}
          columns={[
            ["Last", (it) => dateTime(it.time_ms)],
            [
              "Principal",
              (it) => (
                <strong>
                  <Text of={it.principal} max={60} />
                </strong>
              ),
            ],
            [
              "Protocol",
              (it) => (
                <Badge tone={it.protocol === "kafka" || it.protocol === "mqtt" ? it.protocol : "plain"}>
                  {it.protocol}
                </Badge>
              ),
            ],
            ["Operation", (it) => it.operation, "nowrap"],
            ["Resource", (it) => <Code of={it.resource} />],
            ["Times", (it) => count(it.count), "number"],
            why,
          ]}
        />
      </Card>
      {loaded.data && <FailedLogins of={loaded.data.failed_logins} />}
      {loaded.data && <NarrowedSubscriptions of={loaded.data.narrowed_subscriptions} why={why} />}
      {explained && (
        <Dialog title="Why was this denied?" onClose={() => setExplained(undefined)}>
          <Explanation denial={explained} />
        </Dialog>
      )}
    </>
  );
}
