import { useState } from "preact/hooks";

import { change, session } from "../../api/client";
import { useListing, useRead } from "../../api/hooks";
import type { Item, Read, Retained } from "../../api/types";
import { mosquitto } from "../../lib/commands";
import { atLeast, dateTime, size } from "../../lib/format";
import { amend, link, type Place } from "../../lib/router";
import { Change } from "../../ui/dialog";
import { Search } from "../../ui/form";
import { Icon } from "../../ui/icon";
import { Card, Heading, Split } from "../../ui/layout";
import { Badge, Empty, Failure, Loading, NoMatch } from "../../ui/notices";
import { MqttFacts, Payload } from "../../ui/payload";
import { Pages } from "../../ui/table";
import { Bytes, Code, Text } from "../../ui/text";

/** Deeper levels are not indented further, or they would leave the window. */
const INDENT_MAX = 6;
const VALUE_BYTES_SHOWN = 256;

const messages = ({ messages, complete }: Read<"/mqtt/retained/count">) =>
  `${atLeast(messages, complete)} ${messages === 1 && complete ? "message" : "messages"}`;

interface Picking {
  selected?: string;
}

function Leaf({ name, retained, selected }: Picking & { name: string; retained: Retained }) {
  return (
    <button
      type="button"
      class="leaf"
      aria-current={retained.topic === selected}
      onClick={() => amend({ topic: retained.topic })}
    >
      <Code of={name} />
      <span class="last">
        {retained.payload && (
          <Bytes
            of={
              retained.decoded?.json ?? { ...retained.payload, truncated: retained.payload_bytes > VALUE_BYTES_SHOWN }
            }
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
  const [isOpen, setOpen] = useState(isOnly && node.topic.split("/").length <= INDENT_MAX);
  const name = node.topic.slice(node.topic.lastIndexOf("/") + 1);
  return (
    <li>
      {node.retained && <Leaf name={name} retained={{ ...node.retained, decoded: node.decoded }} selected={selected} />}
      {node.has_children && (
        <button type="button" aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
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
  const level = useListing("/mqtt/retained/tree", { parent, values: true });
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

function Found({ filter, selected }: Picking & { filter: string }) {
  const found = useListing("/mqtt/retained", { filter, values: true });
  return (
    <Pages of={found} empty={<NoMatch hint="Search by whole levels, such as sensors/kitchen or +/+/temp." />}>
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

function Detail({ topic }: { topic: string }) {
  const { data: message, error } = useRead("/mqtt/retained/show", { topic, decode: true }, 0);
  const remove = async () => {
    await change("/mqtt/retained/delete", { topic });
    amend({ topic: undefined });
    return {
      done: (
        <>
          Deleted the retained message of <Text of={topic} />.
        </>
      ),
    };
  };
  if (!message) return error ? <Failure error={error} /> : <Loading />;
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
        <Change label="Delete" title="Delete retained message" kind="danger" run={remove}>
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
  const filter = !search || search.endsWith("#") ? search : `${search.replace(/\/$/, "")}/#`;
  const total = useRead("/mqtt/retained/count", { filter });
  const tools = (
    <>
      <Search label="Topic or filter" />
      {total.data && !total.isLoading && <span class="faint">{messages(total.data)}</span>}
    </>
  );
  const detail = topic !== undefined && <Detail key={topic} topic={topic} />;
  return (
    <>
      <Heading
        title="Retained"
        about="The last retained message of each MQTT topic, which new subscribers get first."
      />
      <Split
        title="Retained message"
        detail={detail}
        isOpen={topic !== undefined}
        onClose={() => amend({ topic: undefined })}
      >
        <Card tools={tools}>{filter ? <Found filter={filter} selected={topic} /> : <Level selected={topic} />}</Card>
      </Split>
    </>
  );
}
