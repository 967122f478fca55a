// The form that chooses which records the page shows.

import { useState } from "preact/hooks";

import { useRead } from "../../api/hooks";
import { go, type Place } from "../../lib/router";
import { type Fields, Input, onFields, Select } from "../../ui/form";
import { isSearch, type Start } from "./records";
import { ENCODINGS, RANGES, selectorOf, timeOf, timeText, viewOf, zoomOf } from "./search";

const SUGGESTIONS_MAX = 20;
const DEFAULT_AGE_MS = 15 * 60_000;
/** The starts that cover all records, and differ only in how they are listed. */
const ORDERS: [string, string][] = [
  ["live", "Live"],
  ["newest", "Newest first"],
  ["oldest", "Oldest first"],
];

const isRange = (choice?: string) => RANGES.some(([it]) => it === choice);

/** The option of Start that stands for the place. */
function choiceOf(query: Place["query"]): string | undefined {
  if (zoomOf(query)) return "time";
  return isRange(query.range) ? query.range : query.from;
}

function startOptions(query: Place["query"], hasOffsets: boolean): [string, string][] {
  // A plot and a tree have no order, but keep that of the list.
  const order = ORDERS.find(([it]) => it === query.from)?.[0] ?? "live";
  const whole: [string, string][] = viewOf(query) === "records" ? ORDERS : [[order, "Everything"]];
  const ranges = RANGES.map(([it, label]): [string, string] => [it, label]);
  const offset: [string, string][] = hasOffsets ? [["offset", "From an offset"]] : [];
  return [...whole, ...ranges, ["time", "From a time"], ...offset];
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
      <Input
        label="Published by"
        name="client_id"
        initial={query.client_id}
        placeholder="Any client id"
        onInput={onSearch}
      />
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

/** Goes to the search in `fields`. What only another view has a field for stays as it is in `query`. */
function show(fields: Fields, query: Place["query"], start?: Start) {
  const view = viewOf(query);
  const choice = fields.optional("from");
  const columns = view === "records" ? fields.optional("fields") : query.fields;
  go("/messages", {
    view: view === "records" ? undefined : view,
    filter: fields.optional("filter"),
    topic: fields.optional("topic")?.trim(),
    partition: fields.number("partition"),
    from: choice === "live" || isRange(choice) ? undefined : choice,
    at: timeOf(fields.text("time"), start?.time_ms) ?? fields.number("offset"),
    to: timeOf(fields.text("to"), start?.to_time_ms),
    range: isRange(choice) ? choice : undefined,
    field: view === "plot" ? fields.optional("field") : query.field,
    text: fields.optional("text"),
    where: fields.optional("where"),
    client_id: fields.optional("client_id"),
    fields: columns,
    order: columns === query.fields ? query.order : undefined,
    decode: fields.text("decode") === "all" ? undefined : fields.text("decode"),
  });
}

interface SourceProps {
  query: Place["query"];
  start?: Start;
  onShow: () => void;
}

export function SourceForm({ query, start, onShow }: SourceProps) {
  const [by, setBy] = useState(query.topic === undefined ? "mqtt" : "kafka");
  const [from, setFrom] = useState(choiceOf(query));
  const [defaultMs] = useState(() => Date.now() - DEFAULT_AGE_MS);
  const hasOffsets = by === "kafka" || query.from === "offset";
  const submit = (fields: Fields) => {
    show(fields, query, start);
    onShow();
  };
  // A search is usually for something in the past, so the first letter of one leaves Live.
  const [hasSearched, setSearched] = useState(isSearch(selectorOf(query)));
  const search = () => {
    if (!hasSearched && viewOf(query) === "records" && (from ?? "live") === "live") setFrom("newest");
    setSearched(true);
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
      <Select
        key={String(hasSearched)}
        label="Start"
        name="from"
        initial={from}
        options={startOptions(query, hasOffsets)}
        onChange={setFrom}
      />
      {from === "time" && (
        <>
          <Input label="Time" name="time" kind="time" initial={timeText(start?.time_ms ?? defaultMs)} required />
          <Input label="Until" name="to" kind="time" initial={timeText(start?.to_time_ms)} />
        </>
      )}
      {from === "offset" && hasOffsets && (
        <Input label="Offset" name="offset" kind="number" initial={query.from === "offset" ? query.at : "0"} required />
      )}
      <Inside query={query} onSearch={search} />
    </form>
  );
}
