// The devices and the MQTT topics with the highest rates.

import { useRef } from "preact/hooks";

import { read } from "../../api/client";
import { useLoad, useRead, useSlices } from "../../api/hooks";
import { atLeast, count, duration, NONE, size } from "../../lib/format";
import { link } from "../../lib/router";
import { Search } from "../../ui/form";
import { Card } from "../../ui/layout";
import { Empty, Notice } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";

const RANKED = 10;
/** The first answer comes quickly, and later ones measure for longer. */
const LATER_WINDOW_MS = 3_000;
const PAUSE_MS = 2_000;

const rate = (value: number | null, format = count) => (value === null ? NONE : `${format(value)}/s`);

const Window = ({ ms }: { ms?: number }) =>
  ms === undefined ? null : <span class="faint">Rates of the last {duration(ms / 1_000)}</span>;

function BusiestDevices() {
  const windowMs = useRef<number | undefined>(undefined);
  const load = async (signal: AbortSignal) => {
    const ranking = await read("/mqtt/top/devices", { limit: RANKED, window_ms: windowMs.current }, signal);
    windowMs.current = LATER_WINDOW_MS;
    return ranking;
  };
  const loaded = useLoad("busiest", load, PAUSE_MS);
  const devices = useSlices({ ...loaded, data: loaded.data?.items }, loaded.data?.unreachable);
  return (
    <Card title="Busiest devices" tools={<Window ms={loaded.data?.window_ms} />}>
      <Listing
        label="Busiest devices"
        of={devices}
        id={(device) => `${device.node}/${device.client_id}`}
        empty={<Empty title="No device is online" />}
        columns={[
          [
            "Client id",
            (device) => (
              <a href={link("/devices/show", { id: device.client_id })}>
                <Text of={device.client_id} />
              </a>
            ),
          ],
          ["Publishes", (device) => rate(device.messages_in_per_second), "number"],
          ["Payload", (device) => rate(device.bytes_in_per_second, size), "number"],
          ["Since connecting", (device) => count(device.messages_in), "number"],
          ["Receives", (device) => rate(device.messages_out_per_second), "number"],
          ["Address", (device) => <Code of={device.address} />, "nowrap"],
          ["Node", (device) => device.node, "number"],
        ]}
        minor={["Payload", "Receives", "Address", "Node"]}
      />
    </Card>
  );
}

function BusiestTopics({ filter }: { filter?: string }) {
  const loaded = useRead("/mqtt/top/topics", { filter, limit: RANKED });
  const topics = useSlices({ ...loaded, data: loaded.data?.items }, [], "topics");
  const isComplete = loaded.data?.complete ?? true;
  return (
    <Card title="Busiest MQTT topics" tools={<Window ms={loaded.data?.window_ms} />}>
      {!isComplete && (
        <Notice tone="warn">
          Not all messages could be read, so the rates are lower bounds. Try a narrower filter.
        </Notice>
      )}
      <Listing
        label="Busiest MQTT topics"
        of={topics}
        tools={<Search label="Topic filter" name="filter" />}
        id={({ topic }) => topic}
        empty={<Empty title="No recent messages" />}
        columns={[
          [
            "Topic",
            ({ topic }) => (
              <a href={link("/messages", { filter: topic })}>
                <Code of={topic} />
              </a>
            ),
          ],
          ["Messages", (topic) => `${atLeast(topic.messages_per_second, isComplete)}/s`, "number"],
        ]}
      />
    </Card>
  );
}

export const Busiest = ({ filter }: { filter?: string }) => (
  <>
    <BusiestDevices />
    <BusiestTopics filter={filter} />
  </>
);
