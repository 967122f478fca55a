import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";

import type { LogRecord } from "../../api/types";
import { mosquitto } from "../../lib/commands";
import { adjust, link, type Place, useParameter } from "../../lib/router";
import { Age } from "../../ui/age";
import { Icon } from "../../ui/icon";
import { Card, Heading, Split, Tabs } from "../../ui/layout";
import { Empty, Failure, Loading, NoMatch, Notice } from "../../ui/notices";
import { Pages } from "../../ui/table";
import { AbsentFields } from "./absent";
import { useChosen } from "./chosen";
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
import { searchOf, selectorOf, startOf, viewOf, VIEWS, zoomOf } from "./search";
import { SourceForm } from "./source";
import { Tree } from "./tree";

const FOUND_MAX = 500;

interface ViewerProps {
  selector: Selector;
  /** Shown until the user picks one. */
  first?: LogRecord;
  children: (picking: { selected?: LogRecord; onSelect: (record: LogRecord) => void }) => ComponentChildren;
}

function Viewer({ selector, first, children }: ViewerProps) {
  const { isChosen, record, error, choose } = useChosen(selector);
  const selected = isChosen ? record : first;
  // Using the detail picks its record, or the next arrival would replace it.
  const keep = () => {
    if (!isChosen) choose(selected);
  };
  const pending = error ? <Failure error={error} /> : isChosen && <Loading />;
  const detail = selected ? (
    <div onFocusIn={keep} onPointerDown={keep}>
      <RecordDetail record={selected} isPicked={isChosen} />
    </div>
  ) : (
    pending
  );
  return (
    <Split title="Record" detail={detail} isOpen={isChosen} onClose={() => choose(undefined)}>
      {children({ selected, onSelect: choose })}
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
  const isPaused = useParameter("paused") === "true";
  const setPaused = (isOn: boolean) => adjust({ paused: isOn || undefined });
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
    <Viewer selector={selector} first={items?.[0]}>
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
    <Viewer selector={selector} first={pages.data?.items[0]}>
      {(picking) => (
        <Card>
          <Unavailable partitions={unavailable} />
          <Pages of={pages} empty={<Nothing title="No messages here" selector={selector} />}>
            {(items) => <RecordList items={items} columns={columnsOf(selector)} {...picking} />}
          </Pages>
          <Age of={pages} />
        </Card>
      )}
    </Viewer>
  );
}

function Found({ selector, start }: { selector: Selector; start: Start }) {
  const { items, scan } = useFound(selector, start, FOUND_MAX, PREVIEW_BYTES);
  return (
    <Viewer selector={selector} first={items[0]}>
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

function Shown({ query, start }: { query: Place["query"]; start?: Start }) {
  const [selector, view] = [selectorOf(query), viewOf(query)];
  if ((start?.to_time_ms ?? Infinity) <= (start?.time_ms ?? 0))
    return <Notice tone="bad">Until must be later than Time.</Notice>;

  if (view === "plot")
    return <Plot selector={selector} field={query.field ?? "."} start={start} zoom={zoomOf(query)} />;
  if (view === "tree") return <Tree selector={selector} start={start} />;
  if (!start) return <Live selector={selector} />;
  return isSearch(selector) ? (
    <Found selector={selector} start={start} />
  ) : (
    <Browse selector={selector} start={start} />
  );
}

export function Messages({ query }: Place) {
  const selector = selectorOf(query);
  const { field, from, at, to, range, since, until } = query;
  const source = JSON.stringify([selector, viewOf(query), field, from, at, to, range, since, until]);
  // Show reads again, even if nothing was changed.
  const [shows, setShows] = useState(0);
  const view = `${source}${shows}`;
  // A range counts back from the moment at which it is shown, so that the list and its export agree.
  const shown = useRef({ view, start: startOf(query) });
  if (shown.current.view !== view) shown.current = { view, start: startOf(query) };
  const { start } = shown.current;
  // The form starts over when a link or Back changes the place, but keeps its focus when it did so itself.
  const form = useRef({ source, shows, key: source });
  const key = form.current.source === source || form.current.shows !== shows ? form.current.key : `form${view}`;
  useLayoutEffect(() => {
    form.current = { source, shows, key };
  });
  return (
    <>
      <Heading title="Messages" about="One log, two views: each record as MQTT subscribers and Kafka consumers get it.">
        <Export selector={selector} start={start} />
        <Publish selector={selector} />
      </Heading>
      <Tabs
        current={viewOf(query)}
        names={VIEWS}
        href={(name) => link("/messages", { ...searchOf(query), view: name })}
      />
      <SourceForm key={key} query={query} start={start} onShow={() => setShows(shows + 1)} />
      <Shown key={view} query={query} start={start} />
    </>
  );
}
