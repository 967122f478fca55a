import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";

import type { LogRecord } from "../../api/types";
import { mosquitto } from "../../lib/commands";
import { link, type Place } from "../../lib/router";
import { Icon } from "../../ui/icon";
import { Card, Heading, Split, Tabs } from "../../ui/layout";
import { Empty, Failure, Loading, NoMatch, Notice } from "../../ui/notices";
import { Pages } from "../../ui/table";
import { AbsentFields } from "./absent";
import { RecordDetail } from "./detail";
import { Export } from "./export";
import { useFound } from "./found";
import { RecordList, Unavailable } from "./list";
import { Plot } from "./plot";
import { Publish } from "./publish";
import {
  columnsOf,
  isSearch,
  PREVIEW_BYTES,
  type Selector,
  type Start,
  TAIL_RECORDS_MAX,
  useBrowsing,
  useTail,
} from "./records";
import { Problems, Progress } from "./scan";
import { ageMsOf, selectorOf, SourceForm, startOf, viewOf, VIEWS, zoomOf } from "./source";
import { Tree } from "./tree";

const FOUND_MAX = 500;

interface ViewerProps {
  /** Shown until the user picks one. */
  first?: LogRecord;
  children: (picking: { selected?: LogRecord; onSelect: (record: LogRecord) => void }) => ComponentChildren;
}

/** A picked record stays, also when it has left the list. */
function Viewer({ first, children }: ViewerProps) {
  const [picked, setPicked] = useState<LogRecord>();
  const selected = picked ?? first;
  // Using the detail picks its record, or the next arrival would replace it.
  const keep = () => setPicked(selected);
  const detail = selected && (
    <div onFocusIn={keep} onPointerDown={keep}>
      <RecordDetail record={selected} isPicked={!!picked} />
    </div>
  );
  return (
    <Split title="Record" detail={detail} isOpen={!!picked} onClose={() => setPicked(undefined)}>
      {children({ selected, onSelect: setPicked })}
    </Split>
  );
}

/** An MQTT topic that the selector finds by the default mapping, if it is safe in a shell. */
function exampleOf({ topic, filter = `${topic ?? ""}/#` }: Selector): string {
  const example = filter
    .replace(/^[+#]/, (it) => (it === "#" ? "sensors/#" : "sensors"))
    .replace("#", "kitchen/temp")
    .replaceAll("+", "kitchen");
  return /^[\w./-]{1,100}$/.test(example) ? example : "sensors/kitchen/temp";
}

function Nothing({ title, selector }: { title: string; selector: Selector }) {
  const command = mosquitto("pub", `-q 1 -t ${exampleOf(selector)} -m 21.5`);
  return (
    <Empty title={title} command={command}>
      Send one with Publish above, or with any client:
    </Empty>
  );
}

function Live({ selector }: { selector: Selector }) {
  const [isPaused, setPaused] = useState(false);
  const { items, unavailable, absentFields, error, isBusy, isFlooded, hasStopped } = useTail(selector, isPaused);
  const [tone, word] = isPaused
    ? ["plain", "Paused"]
    : error
      ? ["bad", hasStopped ? "Stopped" : "Retrying"]
      : ["good", "Live"];
  const tools = (
    <>
      <p class="tail" role="status">
        <span class={`state ${tone}`}>{word}</span>
        {isFlooded && !isPaused && <span class="faint">Too fast to list every record: skipping to the newest.</span>}
      </p>
      {!hasStopped && (
        <button type="button" class="small" onClick={() => setPaused(!isPaused)}>
          <Icon name={isPaused ? "play" : "pause"} />
          {isPaused ? "Resume" : "Pause"}
        </button>
      )}
    </>
  );
  return (
    <Viewer first={items?.[0]}>
      {(picking) => (
        <Card tools={tools}>
          <Failure error={error} />
          <Unavailable partitions={unavailable} />
          <AbsentFields of={absentFields} />
          {isSearch(selector) && (
            <Notice tone="plain">Live searches recent and new records. Newest first searches all of them.</Notice>
          )}
          {!items ? (
            !error && <Loading />
          ) : items.length === 0 ? (
            <Nothing title="Waiting for messages" selector={selector} />
          ) : (
            <RecordList
              items={items}
              columns={columnsOf(selector)}
              {...picking}
              onApproach={isBusy ? () => setPaused(true) : undefined}
            />
          )}
          {items?.length === TAIL_RECORDS_MAX && (
            <div class="pager">
              <span>The live view keeps the newest {TAIL_RECORDS_MAX}.</span>
              <a href={link("/messages", { ...selector, from: "newest" })}>Browse all</a>
            </div>
          )}
        </Card>
      )}
    </Viewer>
  );
}

function Browse({ selector, start }: { selector: Selector; start: Start }) {
  const { pages, unavailable } = useBrowsing(selector, start);
  return (
    <Viewer first={pages.data?.items[0]}>
      {(picking) => (
        <Card>
          <Unavailable partitions={unavailable} />
          <Pages of={pages} empty={<Nothing title="No messages here" selector={selector} />}>
            {(items) => <RecordList items={items} columns={columnsOf(selector)} {...picking} />}
          </Pages>
        </Card>
      )}
    </Viewer>
  );
}

function Found({ selector, start }: { selector: Selector; start: Start }) {
  const { items, scan } = useFound(selector, start, FOUND_MAX, PREVIEW_BYTES);
  return (
    <Viewer first={items[0]}>
      {(picking) => (
        <Card tools={<Progress of={scan} />}>
          <Problems of={scan} />
          {scan.phase === "full" && (
            <Notice tone="warn">The list ends at {items.length} matches. Narrow the search, or export more.</Notice>
          )}
          {items.length > 0 && <RecordList items={items} columns={columnsOf(selector)} {...picking} />}
          {items.length === 0 && scan.phase === "done" && <NoMatch hint="Case matters in text and in field names." />}
        </Card>
      )}
    </Viewer>
  );
}

function Shown({ query }: Pick<Place, "query">) {
  const [selector, start, view] = [selectorOf(query), startOf(query), viewOf(query)];
  if (view === "plot")
    return <Plot selector={selector} field={query.field ?? "."} ageMs={ageMsOf(query)} zoom={zoomOf(query)} />;
  if (view === "tree") return <Tree selector={selector} ageMs={ageMsOf(query)} />;
  if (!start) return <Live selector={selector} />;
  return isSearch(selector) ? (
    <Found selector={selector} start={start} />
  ) : (
    <Browse selector={selector} start={start} />
  );
}

export function Messages({ query }: Place) {
  const [selector, start] = [selectorOf(query), startOf(query)];
  const source = JSON.stringify([selector, start, viewOf(query), query.field, query.range, zoomOf(query)]);
  // Show reads again, even if nothing was changed.
  const [shows, setShows] = useState(0);
  const view = `${source}${shows}`;
  // The form starts over when a link or Back changes the place, but keeps its focus when it did so itself.
  const form = useRef({ source, shows, key: source });
  const key = form.current.source === source || form.current.shows !== shows ? form.current.key : `form${view}`;
  useLayoutEffect(() => {
    form.current = { source, shows, key };
  });
  return (
    <>
      <Heading title="Messages" about="One log, two views: each record as MQTT subscribers and Kafka consumers get it.">
        {viewOf(query) === "records" && <Export selector={selector} start={start} />}
        <Publish selector={selector} />
      </Heading>
      <Tabs current={viewOf(query)} names={VIEWS} href={(name) => link("/messages", { ...query, view: name })} />
      <SourceForm key={key} query={query} onShow={() => setShows(shows + 1)} />
      <Shown key={view} query={query} />
    </>
  );
}
