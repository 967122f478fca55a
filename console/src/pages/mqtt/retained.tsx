import { useState } from "preact/hooks";

import { change, read, session } from "../../api/client";
import { useListing, useRead } from "../../api/hooks";
import type { Item, Message, Read, Retained } from "../../api/types";
import { mosquitto } from "../../lib/commands";
import { atLeast, dateTime, size } from "../../lib/format";
import { adjust, link, type Place, scoped, useParameter } from "../../lib/router";
import { Change, type Outcome } from "../../ui/dialog";
import { Search } from "../../ui/form";
import { Icon } from "../../ui/icon";
import { Card, Heading, Split } from "../../ui/layout";
import { Badge, Empty, Failure, Loading, NoMatch, Notice } from "../../ui/notices";
import { MqttFacts, Payload, PayloadLine } from "../../ui/payload";
import { Pages } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { DeleteMatching } from "./retained-deletion";

/** Deeper levels are not indented further, or they would leave the window. */
const INDENT_MAX = 6;
const VALUE_BYTES_SHOWN = 256;

const messages = ({ messages, complete }: Read<"/mqtt/retained/count">) =>
  `${atLeast(messages, complete)} ${messages === 1 && complete ? "message" : "messages"}`;

/** The name of a level in the URL. */
const levelName = (parent?: string) => (parent === undefined ? "" : `${parent}/`);

/** What the search box selects: a filter with all levels below it, or else any part of a topic. */
function selectionOf(text?: string): { filter?: string; search?: string } {
  // Only a filter reaches the topics that start with $.
  if (!text || !/^\$|(^|\/)[+#](\/|$)/.test(text)) return { search: text };
  return { filter: text.endsWith("#") ? text : `${text.replace(/\/$/, "")}/#` };
}

interface Picking {
  selected?: string;
}

function Leaf({ name, retained, selected }: Picking & { name: string; retained: Retained }) {
  return (
    <button
      type="button"
      class="leaf"
      aria-current={retained.topic === selected}
      onClick={() => adjust({ topic: retained.topic })}
    >
      <Code of={name} />
      <span class="last">
        {retained.payload && (
          <PayloadLine
            content={{ ...retained.payload, truncated: retained.payload_bytes > VALUE_BYTES_SHOWN }}
            decoded={retained.decoded}
          />
        )}
      </span>
      {retained.withheld && <Badge tone="warn">withheld</Badge>}
      <span class="faint">
        {size(retained.payload_bytes)} · {dateTime(retained.published_at_ms)}
      </span>
    </button>
  );
}

function Branch({ node, selected, isOnly }: Picking & { node: Item<"/mqtt/retained/tree">; isOnly: boolean }) {
  // A level without siblings offers no choice, so it opens by itself and shows its values.
  const [opensItself] = useState(isOnly && node.topic.split("/").length <= INDENT_MAX);
  const parameter = scoped(levelName(node.topic), "open");
  const isOpen = (useParameter(parameter) ?? String(opensItself)) === "true";
  const name = node.topic.slice(node.topic.lastIndexOf("/") + 1);
  return (
    <li>
      {node.retained && <Leaf name={name} retained={{ ...node.retained, decoded: node.decoded }} selected={selected} />}
      {node.has_children && (
        <button type="button" aria-expanded={isOpen} onClick={() => adjust({ [parameter]: !isOpen })}>
          <Icon name="chevron" />
          <span>
            <Code of={name} />
            <span class="faint mono">/</span>
          </span>
          {node.below && <span class="faint">{messages(node.below)}</span>}
        </button>
      )}
      {node.has_children && isOpen && (
        <div class={node.topic.split("/").length <= INDENT_MAX ? "level" : undefined}>
          <Level parent={node.topic} selected={selected} />
        </div>
      )}
    </li>
  );
}

function Level({ parent, selected }: Picking & { parent?: string }) {
  const level = useListing("/mqtt/retained/tree", { parent, values: true }, levelName(parent));
  const none = (
    <Empty
      title={session.value ? "No retained messages that you may read" : "No retained messages"}
      command={mosquitto("pub", "-r -q 1 -t sensors/kitchen/temp -m 21.5")}
    >
      Publish one with the retain flag:
    </Empty>
  );
  return (
    <Pages of={level} empty={parent === undefined && none}>
      {(nodes) => (
        <ul class="tree">
          {nodes.map((node) => (
            <Branch key={node.topic} node={node} selected={selected} isOnly={nodes.length === 1} />
          ))}
        </ul>
      )}
    </Pages>
  );
}

function Found({ text, selected }: Picking & { text: string }) {
  const found = useListing("/mqtt/retained", { ...selectionOf(text), values: true });
  return (
    <Pages of={found} empty={<NoMatch hint="Search for any part of a topic, or with a filter such as +/+/temp." />}>
      {(items) => (
        <ul class="tree">
          {items.map((it) => (
            <li key={it.topic}>
              <Leaf name={it.topic} retained={it} selected={selected} />
            </li>
          ))}
        </ul>
      )}
    </Pages>
  );
}

/** Deletes the retained message that the user has `seen`, and asks again if another has replaced it. */
async function deleteSeen(seen: Message): Promise<Outcome> {
  const { topic } = seen;
  const present = await read("/mqtt/retained/show", { topic, decode: true });
  if (JSON.stringify(present.payload) !== JSON.stringify(seen.payload)) {
    const ask = (
      <Notice tone="warn">
        A new value has replaced the one that you saw:{" "}
        <PayloadLine content={present.payload} decoded={present.decoded} />
      </Notice>
    );
    return { ask, submit: "Delete the new value", confirm: () => deleteSeen(present) };
  }

  await change("/mqtt/retained/delete", { topic });
  adjust({ topic: undefined });
  return {
    done: (
      <>
        Deleted the retained message of <Text of={topic} />.
      </>
    ),
  };
}

function Detail({ topic }: { topic: string }) {
  const { data: message, error } = useRead("/mqtt/retained/show", { topic, decode: true });
  // The value at the click on Delete. The panel goes on refreshing behind the dialog.
  const [seen, setSeen] = useState<Message>();
  if (error) return <Failure error={error} />;
  if (!message) return <Loading />;
  return (
    <>
      <section class="part">
        <h2 class="view mqtt">As new subscribers get it</h2>
        <MqttFacts of={message} />
      </section>
      <Payload
        content={message.payload}
        decoded={message.decoded}
        file="retained.bin"
        whole={() => Promise.resolve(message.payload)}
      />
      <div class="part actions">
        <a class="button" href={link("/messages", { filter: topic })}>
          View history
        </a>
        <Change
          label="Delete"
          title="Delete retained message"
          kind="danger"
          onOpen={() => setSeen(message)}
          run={() => deleteSeen(seen ?? message)}
        >
          <p>
            New subscribers of{" "}
            <strong>
              <Text of={topic} />
            </strong>{" "}
            will no longer get this message.
          </p>
        </Change>
      </div>
    </>
  );
}

export function RetainedPage({ query: { search, topic } }: Place) {
  const selection = selectionOf(search);
  const total = useRead("/mqtt/retained/count", selection);
  const tools = (
    <>
      <Search label="Topic or filter" />
      {total.data && !total.isLoading && <span class="faint">{messages(total.data)}</span>}
    </>
  );
  const detail = topic !== undefined && <Detail key={topic} topic={topic} />;
  return (
    <>
      <Heading title="Retained" about="The last retained message of each MQTT topic, which new subscribers get first.">
        <DeleteMatching filter={selection.filter} />
      </Heading>
      <Split
        title="Retained message"
        detail={detail}
        isOpen={topic !== undefined}
        onClose={() => adjust({ topic: undefined })}
      >
        <Card tools={tools}>{search ? <Found text={search} selected={topic} /> : <Level selected={topic} />}</Card>
      </Split>
    </>
  );
}
