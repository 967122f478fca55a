// The state of a link, and why it is stuck.

import type { Link } from "../../api/types";
import { count, duration, NONE } from "../../lib/format";
import { Badge, Notice, type Tone } from "../../ui/notices";
import { Text } from "../../ui/text";

const TONES: Record<Link["state"], Tone> = {
  connected: "good",
  connecting: "warn",
  blocked: "bad",
  stalled: "bad",
  paused: "plain",
};

const EXPLANATIONS = {
  connecting: ["The link is not connected.", "Check the address and the line. The link keeps trying."],
  blocked: ["The link is blocked.", "Fix the cause. The link tries again within a minute."],
  stalled: ["The link is connected, but makes no progress.", "Check the remote's log and quotas."],
  paused: ["The link is paused.", "Messages wait for as long as their topics retain them."],
} as const;

export const isStuck = ({ state }: Link) => state !== "connected" && state !== "paused";
export const behindBy = ({ lag_seconds: seconds }: Pick<Link, "lag_seconds">) =>
  seconds === null ? NONE : duration(seconds);
export const sumOf = (counts: Link["skipped"]) => Object.values(counts).reduce((sum, records) => sum + records, 0);

/** A link whose node has not answered has no figures. */
export const skipped = (link: Link) => (link.sent === null ? null : sumOf(link.skipped));

export const StateBadge = ({ of: { state } }: { of: Link }) => <Badge tone={TONES[state]}>{state}</Badge>;

function Cause({ of: link }: { of: Link }) {
  if (!isStuck(link)) return null;
  return (
    <>
      {link.last_error !== null && (
        <div>
          <Text of={link.last_error} max={400} />
        </div>
      )}
      {link.blocked_record !== null && !link.last_error?.includes(link.blocked_record) && (
        <div>
          At <Text of={link.blocked_record} max={300} />
        </div>
      )}
      {link.stalled_seconds !== undefined && <div>No progress for {duration(link.stalled_seconds)}.</div>}
    </>
  );
}

export function StateCell({ of: link }: { of: Link }) {
  return (
    <>
      <div class="badges">
        <StateBadge of={link} />
        {link.set_aside !== undefined && <Badge tone="warn">{count(link.set_aside)} set aside</Badge>}
      </div>
      <div class="cause">
        <Cause of={link} />
      </div>
    </>
  );
}

export function Explanation({ of: link }: { of: Link }) {
  if (link.state === "connected") return null;
  const [headline, advice] = EXPLANATIONS[link.state];
  return (
    <Notice tone={TONES[link.state]}>
      <strong>{headline}</strong>
      <Cause of={link} />
      <div class="faint">{advice}</div>
    </Notice>
  );
}
