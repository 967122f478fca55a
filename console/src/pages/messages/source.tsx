// Which records the page shows: the form, and what its place means.

import { useState } from "preact/hooks";

import { useRead } from "../../api/hooks";
import { dateTime } from "../../lib/format";
import { go, type Place } from "../../lib/router";
import { type Fields, Input, onFields, Select } from "../../ui/form";
import type { Selector, Start } from "./records";

const SUGGESTIONS_MAX = 20;
const DEFAULT_AGE_MS = 15 * 60_000;
const STARTS: [string, string][] = [
  ["live", "Live"],
  ["newest", "Newest first"],
  ["oldest", "Oldest first"],
  ["time", "From a time"],
];

export function selectorOf({ topic, partition, filter }: Place["query"]): Selector {
  return topic === undefined
    ? { filter: filter ?? "#" }
    : { topic, partition: partition ? Number(partition) : undefined };
}

/** Nothing for the live tail. */
export function startOf({ from, at }: Place["query"]): Start | undefined {
  const starts = new Map<string | undefined, Start>([
    ["newest", { direction: "backward" }],
    ["oldest", { direction: "forward" }],
    ["time", { time_ms: Number(at) }],
    ["offset", { offset: Number(at) }],
  ]);
  return starts.get(from);
}

function TopicInput({ initial }: { initial?: string }) {
  const [search, setSearch] = useState<string>();
  const suggestions = useRead("/topics", { search, limit: SUGGESTIONS_MAX }, 0).data?.items.map((topic) => topic.name);
  return (
    <Input label="Topic" name="topic" initial={initial} suggestions={suggestions ?? []} onInput={setSearch} required />
  );
}

function show(fields: Fields) {
  const [from, time] = [fields.text("from"), fields.optional("time")];
  go("/messages", {
    filter: fields.optional("filter"),
    topic: fields.optional("topic")?.trim(),
    partition: fields.number("partition"),
    from: from === "live" ? undefined : from,
    at: time ? new Date(time).getTime() : fields.number("offset"),
  });
}

export function SourceForm({ query, onShow }: { query: Place["query"]; onShow: () => void }) {
  const [by, setBy] = useState(query.topic === undefined ? "mqtt" : "kafka");
  const [from, setFrom] = useState(query.from);
  const [time] = useState(() => dateTime(query.from === "time" ? Number(query.at) : Date.now() - DEFAULT_AGE_MS));
  const starts: [string, string][] = by === "kafka" ? [...STARTS, ["offset", "From an offset"]] : STARTS;
  const submit = (fields: Fields) => {
    show(fields);
    onShow();
  };
  return (
    <form class="card inline source" aria-label="Which messages" onSubmit={onFields(submit)}>
      <Select
        label="Read by"
        name="by"
        initial={by}
        options={[
          ["mqtt", "MQTT filter"],
          ["kafka", "Kafka topic"],
        ]}
        onChange={setBy}
      />
      {by === "mqtt" && (
        <Input label="Filter" name="filter" initial={query.filter ?? "#"} placeholder="sensors/+/temp" required />
      )}
      {by === "kafka" && <TopicInput initial={query.topic} />}
      {by === "kafka" && (
        <Input label="Partition" name="partition" kind="number" initial={query.partition} placeholder="All" />
      )}
      <Select label="Start" name="from" initial={from} options={starts} onChange={setFrom} />
      {from === "time" && <Input label="Time" name="time" kind="time" initial={time.replace(" ", "T")} required />}
      {from === "offset" && by === "kafka" && (
        <Input label="Offset" name="offset" kind="number" initial={query.from === "offset" ? query.at : "0"} required />
      )}
      <button>Show</button>
    </form>
  );
}
