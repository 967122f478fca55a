// The MQTT topics that have stored messages, as a tree that follows new ones.

import { useState } from "preact/hooks";

import type { Summary, SummaryPage } from "../../api/types";
import { count, plural, recent } from "../../lib/format";
import { adjust, link, place, scoped, useParameter } from "../../lib/router";
import { Icon } from "../../ui/icon";
import { Card } from "../../ui/layout";
import { Empty, Loading, Notice } from "../../ui/notices";
import { PayloadLine } from "../../ui/payload";
import { Code } from "../../ui/text";
import { type Selector, type Start, summaries } from "./records";
import { Problems, Progress, useScan } from "./scan";
import { narrowed } from "./search";

const TOPICS_MAX = 20_000;
/** What the names of all topics may take, in characters. */
const NAMES_MAX = 4 << 20;
/** The rest of a deeper topic is shown as one level. */
const LEVELS_MAX = 12;
const SHOWN_STEP = 100;
/** A branch with no more topics than this is open at first. */
const OPEN_TOPICS_MAX = 20;

/** The counts include all that is below it. */
class Branch {
  topics = 0;
  messages = 0;
  own?: Summary;
  children = new Map<string, Branch>();
}

class Topics {
  root = new Branch();
  isFull = false;
  private known = new Set<string>();
  private characters = 0;

  add(summary: Summary): void {
    const isNew = !this.known.has(summary.name);
    if (isNew) {
      this.isFull ||= this.known.size >= TOPICS_MAX || this.characters >= NAMES_MAX;
      if (this.isFull) return;
      this.known.add(summary.name);
      this.characters += summary.name.length;
    }
    const levels = summary.name.split("/");
    if (levels.length > LEVELS_MAX) levels.push(levels.splice(LEVELS_MAX - 1).join("/"));
    const tally = (branch: Branch) => {
      branch.topics += Number(isNew);
      branch.messages += summary.count;
      return branch;
    };
    let at = tally(this.root);
    for (const level of levels) {
      const child = at.children.get(level) ?? new Branch();
      at.children.set(level, child);
      at = tally(child);
    }
    const latest = at.own && at.own.last_ms > summary.last_ms ? at.own : summary;
    at.own = { ...latest, count: (at.own?.count ?? 0) + summary.count };
  }
}

const natural = new Intl.Collator("en", { numeric: true });

function Leaf({ level, own }: { level: string; own: Summary }) {
  return (
    <li class="topic-row">
      <a href={link("/messages", { ...narrowed(place.value.query, own.name), view: undefined })}>
        <Code of={level} max={80} />
      </a>
      <span class="last">
        <PayloadLine content={own.value} decoded={own.decoded} max={200} />
      </span>
      <span class="faint">
        {plural(own.count, "message")} · {recent(own.last_ms)}
      </span>
    </li>
  );
}

/** `path` ends with a slash, and names the branch in the URL. */
function Fork({ level, path, branch }: { level: string; path: string; branch: Branch }) {
  const [topics, messages] = [branch.topics - (branch.own ? 1 : 0), branch.messages - (branch.own?.count ?? 0)];
  const [opensItself] = useState(topics <= OPEN_TOPICS_MAX);
  const parameter = scoped(path, "open");
  const isOpen = (useParameter(parameter) ?? String(opensItself)) === "true";
  return (
    <li>
      <button type="button" aria-expanded={isOpen} onClick={() => adjust({ [parameter]: !isOpen })}>
        <Icon name="chevron" />
        <Code of={`${level}/`} max={80} />
        <span class="faint">
          {plural(topics, "topic")}, {plural(messages, "message")}
        </span>
      </button>
      {isOpen && (
        <div class="level">
          <Level path={path} of={branch} />
        </div>
      )}
    </li>
  );
}

function Level({ path, of: { children } }: { path: string; of: Branch }) {
  const parameter = scoped(path, "shown");
  const shown = Math.max(SHOWN_STEP, Number(useParameter(parameter)) || 0);
  const sorted = [...children].sort(([a], [b]) => natural.compare(a, b));
  return (
    <ul class="tree">
      {sorted
        .slice(0, shown)
        .flatMap(([level, branch]) => [
          branch.own && <Leaf key={`leaf ${level}`} level={level} own={branch.own} />,
          branch.children.size > 0 && (
            <Fork key={`fork ${level}`} level={level} path={`${path}${level}/`} branch={branch} />
          ),
        ])}
      {sorted.length > shown && (
        <li>
          <button type="button" class="small" onClick={() => adjust({ [parameter]: shown + SHOWN_STEP })}>
            Show more of {count(sorted.length)}
          </button>
        </li>
      )}
    </ul>
  );
}

export function Tree({ selector, start }: { selector: Selector; start?: Start }) {
  const [topics] = useState(() => new Topics());
  const scan = useScan<SummaryPage>({
    isLive: start?.to_time_ms === undefined,
    read: (cursor, end, signal) => summaries(selector, {}, { start, cursor, end }, signal),
    add: ({ items }) => {
      for (const summary of items) topics.add(summary);
      return true;
    },
  });
  return (
    <Card tools={<Progress of={scan} />}>
      <Problems of={scan} />
      {topics.isFull && (
        <Notice tone="warn">
          The tree keeps the first {count(topics.root.topics)} topics. Narrow the filter to see the others.
        </Notice>
      )}
      {topics.root.topics > 0 ? (
        <Level path="" of={topics.root} />
      ) : !scan.last ? (
        !scan.error && <Loading />
      ) : (
        <Empty title="No topics so far">A topic appears with its first message in this range.</Empty>
      )}
    </Card>
  );
}
