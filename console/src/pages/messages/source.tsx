// Which records the page shows: the form, and what its place means.

import { useState } from "preact/hooks";

import { useRead } from "../../api/hooks";
import { dateTime } from "../../lib/format";
import { go, type Place } from "../../lib/router";
import { type Fields, Input, onFields, Select } from "../../ui/form";
import type { Zoom } from "../../ui/zoom";
import { isSearch, type Selector, type Start } from "./records";

const SUGGESTIONS_MAX = 20;
const DEFAULT_AGE_MS = 15 * 60_000;
const STARTS: [string, string][] = [
  ["live", "Live"],
  ["newest", "Newest first"],
  ["oldest", "Oldest first"],
  ["time", "From a time"],
];
const RANGES: [value: string, label: string, minutes?: number][] = [
  ["all", "Everything"],
  ["15m", "15 minutes", 15],
  ["1h", "1 hour", 60],
  ["24h", "24 hours", 24 * 60],
  ["7d", "7 days", 7 * 24 * 60],
];
const ENCODINGS: [NonNullable<Selector["decode"]>, string][] = [
  ["all", "Detect"],
  ["json", "JSON"],
  ["cbor", "CBOR"],
  ["msgpack", "MessagePack"],
];
export const VIEWS = ["records", "plot", "tree"];

export const viewOf = ({ view }: Place["query"]) => VIEWS.find((it) => it === view) ?? "records";

export function selectorOf(query: Place["query"]): Selector {
  const { topic, partition, filter, text, where } = query;
  const source =
    topic === undefined ? { filter: filter ?? "#" } : { topic, partition: partition ? Number(partition) : undefined };
  const decode = ENCODINGS.find(([it]) => it === query.decode)?.[0] ?? "all";
  const listed = viewOf(query) === "records" ? { fields: query.fields, client_id: query.client_id } : {};
  return { ...source, text, where, decode, ...listed };
}

/** How far a plot or a tree reaches back; nothing for all that is stored. */
export function ageMsOf({ range }: Place["query"]): number | undefined {
  const minutes = RANGES.find(([it]) => it === range)?.[2];
  return minutes === undefined ? undefined : minutes * 60_000;
}

/** The part of a plot that the user has zoomed into, in milliseconds. */
export function zoomOf(query: Place["query"]): Zoom | undefined {
  const since = Number(query.since);
  const until = Number(query.until);
  return Number.isSafeInteger(since) && Number.isSafeInteger(until) && since >= 0 && since < until
    ? { since, until }
    : undefined;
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

/** What to look for inside the records. */
function Inside({ query, onSearch }: { query: Place["query"]; onSearch: () => void }) {
  const view = viewOf(query);
  // A phone shows these fields only on request, or when one of them narrows the list.
  const [isOpen, setOpen] = useState(!!(query.text ?? query.where ?? query.client_id));
  return (
    <div class={isOpen ? "more open" : "more"}>
      {view === "plot" && <Input label="Field" name="field" initial={query.field} placeholder="The whole payload" />}
      <Input label="Contains" name="text" initial={query.text} placeholder="Any text" onInput={onSearch} />
      <Input
        label="Where"
        name="where"
        initial={query.where}
        placeholder="celsius>30 and humidity<50"
        onInput={onSearch}
      />
      {view === "records" && (
        <Input
          label="Published by"
          name="client_id"
          initial={query.client_id}
          placeholder="Any client id"
          onInput={onSearch}
        />
      )}
      {view === "records" && (
        <Input label="Columns" name="fields" initial={query.fields} placeholder="celsius,cells.0.volts" />
      )}
      <Select label="Decode as" name="decode" initial={query.decode} options={ENCODINGS} />
      <button type="button" class="disclose" aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
        {isOpen ? "Less" : "More"}
      </button>
      <button>Show</button>
    </div>
  );
}

function show(fields: Fields, view: string) {
  const [from, time] = [fields.optional("from"), fields.optional("time")];
  go("/messages", {
    view: view === "records" ? undefined : view,
    filter: fields.optional("filter"),
    topic: fields.optional("topic")?.trim(),
    partition: fields.number("partition"),
    from: from === "live" ? undefined : from,
    at: time ? new Date(time).getTime() : fields.number("offset"),
    range: fields.optional("range"),
    field: fields.optional("field"),
    text: fields.optional("text"),
    where: fields.optional("where"),
    client_id: fields.optional("client_id"),
    fields: fields.optional("fields"),
    decode: fields.text("decode") === "all" ? undefined : fields.text("decode"),
  });
}

export function SourceForm({ query, onShow }: { query: Place["query"]; onShow: () => void }) {
  const [by, setBy] = useState(query.topic === undefined ? "mqtt" : "kafka");
  const [from, setFrom] = useState(query.from);
  const [time] = useState(() => dateTime(query.from === "time" ? Number(query.at) : Date.now() - DEFAULT_AGE_MS));
  const starts: [string, string][] = by === "kafka" ? [...STARTS, ["offset", "From an offset"]] : STARTS;
  const submit = (fields: Fields) => {
    show(fields, viewOf(query));
    onShow();
  };
  // A search is usually for something in the past, so the first letter of one leaves Live.
  const [hasSearched, setSearched] = useState(isSearch(selectorOf(query)));
  const search = () => {
    if (!hasSearched && (from ?? "live") === "live") setFrom("newest");
    setSearched(true);
  };
  const isList = viewOf(query) === "records";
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
      {isList ? (
        <Select
          key={String(hasSearched)}
          label="Start"
          name="from"
          initial={from}
          options={starts}
          onChange={setFrom}
        />
      ) : (
        <Select label="Range" name="range" initial={query.range} options={RANGES.map(([it, label]) => [it, label])} />
      )}
      {isList && from === "time" && (
        <Input label="Time" name="time" kind="time" initial={time.replace(" ", "T")} required />
      )}
      {isList && from === "offset" && by === "kafka" && (
        <Input label="Offset" name="offset" kind="number" initial={query.from === "offset" ? query.at : "0"} required />
      )}
      <Inside query={query} onSearch={search} />
    </form>
  );
}
