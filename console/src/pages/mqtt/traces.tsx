import { useEffect, useState } from "preact/hooks";

import { ApiError, change, read } from "../../api/client";
import { asError, useRead } from "../../api/hooks";
import type { Item, Read, Unreachable } from "../../api/types";
import { mainstem } from "../../lib/commands";
import { dateTime, plural, recent } from "../../lib/format";
import { go, link, type Place } from "../../lib/router";
import { pause } from "../../lib/wait";
import { Change } from "../../ui/dialog";
import { type Fields, Input, useAction } from "../../ui/form";
import { Card, Heading } from "../../ui/layout";
import { Badge, Empty, Failure, Loading, Missing, Notice } from "../../ui/notices";
import { Table } from "../../ui/table";
import { Bytes, Code, Text } from "../../ui/text";

const EVENTS_MAX = 500;
const READ_PAUSE_MS = 500;

type Event = Item<"/mqtt/traces/events">;

interface Recorded {
  /** Newest first, each with its number in the trace. */
  events: (Event & { number: number })[];
  dropped: number;
  isOver?: boolean;
  /** Whether the nodes no longer have the trace. */
  isGone?: boolean;
  unreachable?: Unreachable[];
  error?: Error;
}

function useRecorded(id: string, isStopped: boolean): Recorded {
  const [recorded, setRecorded] = useState<Recorded>({ events: [], dropped: 0 });
  useEffect(() => {
    if (isStopped) return;
    const controller = new AbortController();
    const { signal } = controller;
    const follow = async () => {
      let cursor: string | null | undefined;
      let number = 0;
      while (cursor !== null && !signal.aborted) {
        try {
          const page: Read<"/mqtt/traces/events"> = await read("/mqtt/traces/events", { id, cursor }, signal);
          const { items, dropped, next, unreachable } = page;
          const fresh = items.map((event) => ({ ...event, number: number++ })).reverse();
          setRecorded((old) => {
            const events = [...fresh, ...old.events].slice(0, EVENTS_MAX);
            return { events, dropped: old.dropped + dropped, isOver: next === null, unreachable };
          });
          cursor = next;
        } catch (thrown) {
          if (controller.signal.aborted) return;
          const isGone = thrown instanceof ApiError && thrown.status === 404;
          setRecorded((old) => ({ ...old, isOver: isGone, isGone, error: isGone ? undefined : asError(thrown) }));
          if (isGone) return;
        }
        await pause(READ_PAUSE_MS, signal);
      }
    };
    void follow();
    return () => controller.abort();
  }, [id, isStopped]);
  return recorded;
}

function Details({ event: { fields, message } }: { event: Event }) {
  const pairs = [...fields, ...(message?.properties ?? [])].map((pair) => pair.join("="));
  return (
    <>
      {message && (
        <div>
          <span class="as-mqtt">
            <Code of={message.topic} />
          </span>{" "}
          {message.payload && <Bytes of={message.payload} />}
        </div>
      )}
      {pairs.length > 0 && (
        <span class="faint">
          <Code of={pairs.join(" ")} max={300} />
        </span>
      )}
    </>
  );
}

const TraceState = ({ isRunning }: { isRunning: boolean }) =>
  isRunning ? <Badge tone="good">Recording</Badge> : <Badge>Ended</Badge>;

function Trace({ id, client }: { id: string; client: string }) {
  const [isStopped, setStopped] = useState(false);
  const { events, dropped, isOver = false, isGone, unreachable, error } = useRecorded(id, isStopped);
  const action = useAction();
  const isRunning = !isOver && !isStopped;
  const stop = async () => {
    await change("/mqtt/traces/stop", { id });
    setStopped(true);
  };
  const tools = (
    <>
      <strong>
        <Text of={client} />
      </strong>
      <TraceState isRunning={isRunning} />
      {isRunning && (
        <button type="button" class="small" onClick={() => action.run(stop)}>
          Stop
        </button>
      )}
    </>
  );
  return (
    <Card tools={tools}>
      <Failure error={action.error ?? error} />
      <Missing nodes={unreachable} />
      {dropped > 0 && <Notice tone="warn">The trace has missed {plural(dropped, "event")}.</Notice>}
      {isGone && (
        <Notice tone="warn">
          The nodes no longer have this trace. It was stopped, has expired, or was lost in a restart.
        </Notice>
      )}
      {events.length === 0 ? (
        !isGone && <Empty title={isRunning ? "Waiting for packets" : "No packets"} />
      ) : (
        <Table
          label="Packets"
          items={events}
          id={(it) => it.number}
          columns={[
            ["Time", (it) => recent(it.time_ms), "nowrap"],
            ["Node", (it) => it.node],
            ["Address", (it) => <Code of={it.address} />, "nowrap"],
            ["Event", (it) => `${it.kind} ${it.packet ?? ""}`, "nowrap"],
            ["Details", (it) => <Details event={it} />],
          ]}
        />
      )}
    </Card>
  );
}

async function start(fields: Fields) {
  const body = { client_id: fields.text("client"), seconds: fields.number("seconds") };
  const { id, client_id } = await change("/mqtt/traces/start", body);
  go("/traces", { id, client: client_id });
  return { done: "Started the trace." };
}

export function StartTrace({ client }: { client?: string }) {
  return (
    <Change label="Start trace" submit="Start" icon="play" run={start}>
      <Input label="Client id" name="client" initial={client} required hint="The client need not be connected." />
      <Input label="Seconds" name="seconds" kind="number" initial="60" hint="At most 3,600." />
    </Change>
  );
}

function TraceList() {
  const { data, error } = useRead("/mqtt/traces", undefined);
  return (
    <Card>
      <Failure error={error} isStale={!!data} />
      <Missing nodes={data?.unreachable} />
      {!data && !error && <Loading />}
      {data?.items.length === 0 && (
        <Empty title="No trace is running" command={mainstem("mqtt trace pump-1")}>
          Start one to see what a device sends and gets, or why it is rejected. In a terminal:
        </Empty>
      )}
      {!!data?.items.length && (
        <Table
          label="Traces"
          items={data.items}
          id={(trace) => trace.id}
          columns={[
            [
              "Client id",
              ({ id, client_id: client }) => (
                <a href={link("/traces", { id, client })}>
                  <Text of={client} />
                </a>
              ),
            ],
            ["State", (trace) => <TraceState isRunning={trace.remaining_ms > 0} />],
            ["Until", (trace) => dateTime(trace.ends_at_ms), "nowrap"],
          ]}
        />
      )}
    </Card>
  );
}

export function Traces({ query: { id, client } }: Place) {
  return (
    <>
      <Heading title="Traces" about={`Debug one MQTT client by watching its last ${EVENTS_MAX} packets.`}>
        {id && (
          <a class="button" href={link("/traces")}>
            All traces
          </a>
        )}
        <StartTrace client={client} />
      </Heading>
      {id ? <Trace key={id} id={id} client={client ?? ""} /> : <TraceList />}
    </>
  );
}
