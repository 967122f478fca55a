import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { useListing } from "../../api/hooks";
import type { Rule } from "../../api/types";
import { mainstem } from "../../lib/commands";
import { link, type Place } from "../../lib/router";
import { Change } from "../../ui/dialog";
import { Check, type Fields, Input, Search, Select } from "../../ui/form";
import { Card, Heading } from "../../ui/layout";
import { Badge, Empty, NoMatch } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { warned } from "../../ui/warned";

/** A filter rule is a topic ACL whose name has this prefix. */
const MQTT_PREFIX = "mqtt:";
/** The choices that are the resource Cluster, with their names. */
const CLUSTER_NAMES = new Map([
  ["cluster", "kafka-cluster"],
  ["metrics", "metrics"],
]);

export const OPERATIONS = [
  "read",
  "write",
  "create",
  "delete",
  "alter",
  "describe",
  "describe-configs",
  "alter-configs",
  "idempotent-write",
  "cluster-action",
] as const;
export const RESOURCES: [string, string][] = [
  ["topic", "Kafka topic"],
  ["mqtt", "MQTT topic or filter"],
  ["group", "Group"],
  ["transactional-id", "Transactional id"],
  ["cluster", "Cluster"],
];

function Resource({ rule: { resource, name, pattern } }: { rule: Rule }) {
  if (resource === "topic" && name.startsWith(MQTT_PREFIX)) {
    return (
      <>
        <Badge tone="mqtt">mqtt</Badge> <Code of={name.slice(MQTT_PREFIX.length)} />
      </>
    );
  }
  return (
    <>
      <Badge tone={resource === "topic" ? "kafka" : "plain"}>{resource}</Badge>{" "}
      {(resource !== "cluster" || name === "metrics") && <Code of={name} />}
      {pattern !== "literal" && <span class="faint"> ({pattern})</span>}
    </>
  );
}

export const RULE_COLUMNS: Column<Rule>[] = [
  [
    "Principal",
    (rule) => (
      <strong>
        <Text of={rule.principal} />
      </strong>
    ),
  ],
  ["Permission", (rule) => <Badge tone={rule.permission === "allow" ? "good" : "bad"}>{rule.permission}</Badge>],
  ["Operation", (rule) => rule.operation, "nowrap"],
  ["Resource", (rule) => <Resource rule={rule} />],
  ["Host", (rule) => (rule.host === "*" ? <span class="faint">Any</span> : <Code of={rule.host} />)],
];

function add(fields: Fields) {
  const [resource, name] = [fields.text("resource"), fields.text("name")];
  const rule = {
    principal: fields.text("principal"),
    permission: fields.text("permission"),
    operation: fields.text("operation"),
    resource: resource === "mqtt" ? "topic" : CLUSTER_NAMES.has(resource) ? "cluster" : resource,
    name: resource === "mqtt" ? MQTT_PREFIX + name : (CLUSTER_NAMES.get(resource) ?? name),
    pattern: fields.isChecked("prefixed") ? "prefixed" : "literal",
    host: fields.optional("host") ?? "*",
  } as Rule;
  return warned({ add_acls: { acls: [rule] } }, fields, "Add", async () => {
    const { added } = await change("/acls/add", { acls: [rule] });
    return { done: added ? "Added the ACL." : "That ACL exists already." };
  });
}

function Add() {
  const [resource, setResource] = useState("topic");
  const [isMetrics, isNamed] = [resource === "metrics", !CLUSTER_NAMES.has(resource)];
  const operations = resource === "mqtt" ? ["read", "write", "all"] : [...OPERATIONS, "all"];
  return (
    <Change label="Add ACL" submit="Add" icon="plus" kind="primary" run={add}>
      <Input
        label="Principal"
        name="principal"
        placeholder="User:alice"
        hint="User:NAME, User:* or Role:NAME."
        required
      />
      <div class="fields">
        <Select label="Permission" name="permission" options={isMetrics ? ["allow"] : ["allow", "deny"]} />
        <Select label="Operation" name="operation" options={isMetrics ? ["describe"] : operations} />
      </div>
      <div class="fields">
        <Select
          label="Resource"
          name="resource"
          initial={resource}
          options={[...RESOURCES, ["metrics", "Metrics"]]}
          onChange={setResource}
        />
        {isNamed && (
          <Input label="Name" name="name" placeholder={resource === "mqtt" ? "sensors/%u/#" : "sensors"} required />
        )}
      </div>
      {isNamed && resource !== "mqtt" && <Check label="The name is a prefix" name="prefixed" />}
      <Input label="Host" name="host" placeholder="Any" hint="An IP address." />
    </Change>
  );
}

function Remove({ rule }: { rule: Rule }) {
  const remove = async () => {
    await change("/acls/remove", { acls: [rule] });
    return { done: "Removed the ACL." };
  };
  return (
    <Change label="Remove" title="Remove ACL" kind="row" run={remove}>
      <p>
        <strong>
          <Text of={rule.principal} />
        </strong>
        : {rule.permission} {rule.operation} on <Resource rule={rule} />
      </p>
      <p>The change applies to open connections too.</p>
    </Change>
  );
}

export function Acls({ query: { search, user } }: Place) {
  const rules = useListing("/acls/page", { search, user });
  const none = (
    <Empty
      title="No ACLs yet"
      command={mainstem("acl add --principal User:alice --allow read,write --mqtt 'sensors/#'")}
    >
      Give a user the first rights:
    </Empty>
  );
  return (
    <>
      <Heading title="ACLs" about="Decide who may read and write what, by MQTT and Kafka alike.">
        <a class="button" href={link("/denials")}>
          Why was this denied?
        </a>
        <Add />
      </Heading>
      <Card>
        <Listing
          label="ACLs"
          tools={
            <>
              <Search label="Search principals and names" />
              <Search label="Applies to user" name="user" />
            </>
          }
          of={rules}
          id={(rule) => JSON.stringify(rule)}
          empty={
            (search ?? user) ? (
              <NoMatch hint="A user may also have rights through a role, or through User:*. The second field includes them." />
            ) : (
              none
            )
          }
          columns={[...RULE_COLUMNS, ["Actions", (rule) => <Remove rule={rule} />, "action"]]}
        />
      </Card>
    </>
  );
}
