// The configs of a topic or of brokers, each with a dialog that changes it.

import type { Changed, Read } from "../api/types";
import { link } from "../lib/router";
import { Check, type Fields, Input } from "./form";
import { Badge, NoMatch, Notice } from "./notices";
import { Previewed } from "./previewed";
import { Table } from "./table";
import { Code, Text } from "./text";

type Config = Read<"/cluster/configs">[number];

interface Layer {
  /** The source of the values that are set here. */
  own: Config["source"];
  alter: (edit: {
    set?: Record<string, string>;
    unset?: string[];
    dry_run: boolean;
  }) => Promise<Changed<"/topics/alter">>;
}

const withCode = (doc: string) => doc.split("`").map((part, index) => (index % 2 ? <code>{part}</code> : part));

function Value({ of: config }: { of: Config }) {
  return (
    <>
      <Code of={config.display ?? config.value} max={300} />
      {config.overrides?.map(({ node, display }) => (
        <small key={node}>
          <a href={link("/configs", { node, search: config.name })}>Node {node}</a> overrides it with{" "}
          <Code of={display} max={300} />
        </small>
      ))}
    </>
  );
}

function Edit({ config, own, alter }: Layer & { config: Config }) {
  const { name } = config;
  const body = (fields: Fields): { set?: Record<string, string>; unset?: string[] } =>
    fields.isChecked("inherit") ? { unset: [name] } : { set: { [name]: fields.text("value").trim() } };
  const preview = ({ warnings }: Changed<"/topics/alter">) =>
    warnings.length === 0 ? null : (
      <Notice tone="warn">
        <strong>Records are lost for good:</strong> <Text of={warnings.join("; ")} max={600} />.
      </Notice>
    );
  return (
    <Previewed
      label="Edit"
      title="Edit config"
      kind="small"
      steps={["Save", "Save anyway"]}
      body={body}
      send={alter}
      isRechecked
      preview={preview}
      done={({ notes = [] }) => `${[`Changed ${name}`, ...notes].join("; ")}.`}
    >
      <p>
        <Code of={name} />
        <small>{withCode(config.doc)}</small>
      </p>
      <Input
        label="Value"
        name="value"
        initial={config.display ?? config.value ?? ""}
        hint="A duration or a size may have a unit, as in 7d and 10GB, or be unlimited."
      />
      {config.source === own && <Check label="Inherit the value instead" name="inherit" />}
    </Previewed>
  );
}

export function ConfigTable({ configs, search = "", ...layer }: Layer & { configs: Config[]; search?: string }) {
  const isOwn = (config: Config) => config.source === layer.own;
  const wanted = search.toLowerCase();
  const rank = (config: Config) => (isOwn(config) || config.overrides ? 0 : config.name.startsWith(wanted) ? 1 : 2);
  const found = configs.filter((it) => it.name.includes(wanted)).sort((a, b) => rank(a) - rank(b));
  if (found.length === 0) return <NoMatch hint="Search looks for the text anywhere in a name." />;
  return (
    <Table
      label="Configs"
      items={found}
      id={(it) => it.name}
      columns={[
        [
          "Name",
          (it) => (
            <>
              <Code of={it.name} />
              <small>{withCode(it.doc)}</small>
            </>
          ),
        ],
        ["Value", (it) => <Value of={it} />],
        ["Source", (it) => <Badge tone={isOwn(it) ? "kafka" : "plain"}>{it.source}</Badge>],
        [
          "Actions",
          (it) => (it.read_only ? <small>Needs a restart</small> : <Edit config={it} {...layer} />),
          "action",
        ],
      ]}
    />
  );
}
