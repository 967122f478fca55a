import { useState } from "preact/hooks";

import type { Link, Read } from "../../api/types";
import { count, plural, withLocalTimes } from "../../lib/format";
import { link } from "../../lib/router";
import { Icon } from "../../ui/icon";
import { Card } from "../../ui/layout";
import { Badge, Empty, Loading, type Tone } from "../../ui/notices";
import { Text } from "../../ui/text";
import { coverageOf, troubleLink, type TroubleSummary } from "../devices/trouble";
import { isStuck } from "../links/state";

type Health = Read<"/cluster/health">;
type Concern = NonNullable<Health["attention"]>[number];

const SHOWN_STEP = 6;

export const VERDICTS = {
  healthy: ["Healthy", "good"],
  degraded: ["Degraded", "warn"],
  impaired: ["Impaired", "bad"],
  note: ["Note", "plain"],
} as const;

const WAVE_PAGES = {
  losses: troubleLink("lost"),
  failed_logins: link("/denials"),
  takeovers: troubleLink("shared_id"),
};

/** `reporting` are the nodes that have a page of figures. */
function pageOf({ kind, subject, node }: Concern, reporting: number[]): string | undefined {
  if (kind === "link") return link("/links/show", { name: subject });
  if (kind === "backup") return link("/backups");
  if (kind === "partitions") return link("/topics", { internal: true });
  return node !== null && reporting.includes(node) ? link("/", { node }) : undefined;
}

function Line({ badge: [word, tone], text, href }: { badge: readonly [string, Tone]; text: string; href?: string }) {
  const content = (
    <>
      <Badge tone={tone}>{word}</Badge>
      <Text of={withLocalTimes(text)} max={400} />
    </>
  );
  return href ? (
    <a href={href}>
      {content}
      <Icon name="chevron" />
    </a>
  ) : (
    <div>{content}</div>
  );
}

interface AttentionProps {
  health?: Health;
  links?: Link[];
  trouble?: TroubleSummary;
  backups?: Read<"/backups">;
  reporting: number[];
}

/** The health lags behind the tiles, and ignores backups without a schedule. Notes fill that gap. */
function concernsOf({ health, links = [], backups }: AttentionProps): Concern[] {
  const reported = health?.attention ?? [];
  const notes = links.filter(isStuck).map(({ name, state, last_error: cause }): Concern => {
    const text = `Link ${name} is ${state === "connecting" ? "not connected" : state}`;
    return { kind: "link", subject: name, severity: "note", node: null, text: cause ? `${text}: ${cause}` : text };
  });
  if (backups && ["incomplete", "overdue", "failed"].includes(backups.state)) {
    notes.push({ kind: "backup", subject: null, severity: "note", node: null, text: backups.reason });
  }
  const isNew = (note: Concern) =>
    !reported.some(({ kind, subject }) => kind === note.kind && subject === note.subject);
  return [...reported, ...notes.filter(isNew)];
}

/** The waves, and then the total, so that the card is never empty beside a device in trouble. */
function deviceLines({ counts, waves }: TroubleSummary) {
  const lines = waves.map(({ kind, text }) => ({ text, href: WAVE_PAGES[kind] }));
  const total = counts.reduce((sum, { devices }) => sum + devices, 0);
  const bound = counts.every(({ complete }) => complete) ? "" : "At least ";
  const text = `${bound}${plural(total, "device")} ${total === 1 ? "is" : "are"} in trouble`;
  return total > 0 ? [...lines, { text, href: troubleLink() }] : lines;
}

export function Attention(props: AttentionProps) {
  const { health, reporting, trouble } = props;
  const devices = trouble ? deviceLines(trouble) : [];
  const [shown, setShown] = useState(SHOWN_STEP);
  const concerns = concernsOf(props);
  return (
    <Card title="Needs attention">
      {!health && <Loading />}
      {health && concerns.length === 0 && devices.length === 0 && (
        <Empty title="Nothing needs attention">
          Faults of nodes, partitions, links, backups and clocks appear here, and so do devices in trouble.{" "}
          {coverageOf(trouble?.covered_seconds)}
        </Empty>
      )}
      <ul class="entries" aria-label="Needs attention">
        {concerns.slice(0, shown).map((concern, index) => (
          <li key={index}>
            <Line badge={VERDICTS[concern.severity]} text={concern.text} href={pageOf(concern, reporting)} />
          </li>
        ))}
        {devices.map(({ text, href }) => (
          <li key={href}>
            <Line badge={["Devices", "warn"]} text={text} href={href} />
          </li>
        ))}
      </ul>
      {concerns.length > shown && (
        <div class="pager">
          <button type="button" class="small" onClick={() => setShown(shown + SHOWN_STEP)}>
            Show more of {count(concerns.length)}
          </button>
        </div>
      )}
    </Card>
  );
}
