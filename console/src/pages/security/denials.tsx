// "Why was this denied": recent denials, and what the ACLs say about any operation.

import { useState } from "preact/hooks";

import { useRead, useSlices } from "../../api/hooks";
import type { Denial, Parameters } from "../../api/types";
import { count, dateTime } from "../../lib/format";
import { adjust, link, type Place } from "../../lib/router";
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
  ["links", "Only a super user may change links, because a link can send any topic anywhere."],
  ["the set-up", "Only a super user may export, compare or apply the set-up."],
]);

/** Leads to every ACL that applies to a principal, which for a user includes those of its roles. */
function AclsLink({ principal }: { principal: string }) {
  const query = /^User:(?!\*$)/.test(principal) ? { user: principal.slice("User:".length) } : { search: principal };
  return (
    <a href={link("/acls", query)}>
      ACLs of <Text of={principal} />
    </a>
  );
}

function Verdict({ question }: { question: Question }) {
  const { data, error, isLoading } = useRead("/acls/check", question);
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
        <AclsLink principal={question.principal} />
      </p>
    </div>
  );
}

function Explanation({ denial }: { denial: Denial }) {
  const { principal, operation, host, client_id } = denial;
  const [, resource = "", name] = /^([^: ]*)[: ]?(.*)$/s.exec(denial.resource) ?? [];
  const fixed = FIXED_RULES.get(resource) ?? FIXED_RULES.get(denial.resource);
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

function Checker({ query }: Pick<Place, "query">) {
  const { principal, operation, name, host, client_id } = query;
  const question = principal && ({ principal, operation, resource: query.resource, name, host, client_id } as Question);
  const [resource, setResource] = useState(query.resource ?? "topic");
  // Check asks again, even if nothing was changed.
  const [checks, setChecks] = useState(0);
  const ask = (fields: Fields) => {
    const who = fields.text("principal");
    adjust({
      principal: /^(User|Role):/.test(who) ? who : `User:${who}`,
      operation: fields.text("operation"),
      resource,
      name: fields.optional("name"),
      host: fields.optional("host"),
      client_id: fields.optional("client"),
    });
    setChecks(checks + 1);
  };
  return (
    <Card title="Check an operation">
      <form class="part form" onSubmit={onFields(ask)}>
        <div class="fields">
          <Input label="Principal" name="principal" initial={principal} placeholder="User:alice" required />
          <Select
            label="Operation"
            name="operation"
            initial={operation}
            options={OPERATIONS.slice(0, resource === "mqtt" ? 3 : undefined)}
          />
          <Select label="Resource" name="resource" initial={resource} options={RESOURCES} onChange={setResource} />
          {resource !== "cluster" && <Input label="Name" name="name" initial={name} required />}
          <Input label="Host" name="host" initial={host} placeholder="Optional" />
          <Input label="Client id" name="client" initial={client_id} placeholder="Optional" />
        </div>
        <div>
          <button class="primary">Check</button>
        </div>
      </form>
      {question && (
        <div class="part">
          <Verdict key={checks} question={question} />
        </div>
      )}
    </Card>
  );
}

export function Denials({ query }: Place) {
  const loaded = useRead("/denials", undefined);
  const denials = useSlices({ ...loaded, data: loaded.data?.items }, loaded.data?.unreachable);
  const explainable = loaded.data ? [...loaded.data.items, ...loaded.data.narrowed_subscriptions] : [];
  const explained = explainable.find((denial) => denialId(denial) === query.why);
  const why: Column<Denial> = [
    "Explanation",
    (it) => (
      <button type="button" class="small" aria-haspopup="dialog" onClick={() => adjust({ why: denialId(it) })}>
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
      <Checker query={query} />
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
        <Dialog title="Why was this denied?" onClose={() => adjust({ why: undefined })}>
          <Explanation denial={explained} />
        </Dialog>
      )}
    </>
  );
}
