import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";

import type { LogRecord } from "../../api/types";
import { mosquitto } from "../../lib/commands";
import { link, type Place } from "../../lib/router";
import { Icon } from "../../ui/icon";
import { Card, Heading, Split } from "../../ui/layout";
import { Empty, Failure, Loading } from "../../ui/notices";
import { Pages } from "../../ui/table";
import { RecordDetail } from "./detail";
import { RecordList, Unavailable } from "./list";
import { Publish } from "./publish";
import { type Selector, type Start, TAIL_RECORDS_MAX, useBrowsing, useTail } from "./records";
import { selectorOf, SourceForm, startOf } from "./source";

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
  const { items, unavailable, error, isBusy, isFlooded, hasStopped } = useTail(selector, isPaused);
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
          {!items ? (
            !error && <Loading />
          ) : items.length === 0 ? (
            <Nothing title="Waiting for messages" selector={selector} />
          ) : (
            <RecordList items={items} {...picking} onApproach={isBusy ? () => setPaused(true) : undefined} />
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
            {(items) => <RecordList items={items} {...picking} />}
          </Pages>
        </Card>
      )}
    </Viewer>
  );
}

export function Messages({ query }: Place) {
  const [selector, start] = [selectorOf(query), startOf(query)];
  const source = JSON.stringify([selector, start]);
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
        <Publish selector={selector} />
      </Heading>
      <SourceForm key={key} query={query} onShow={() => setShows(shows + 1)} />
      {start ? <Browse key={view} selector={selector} start={start} /> : <Live key={view} selector={selector} />}
    </>
  );
}
