import { useRead, useSlices } from "../../api/hooks";
import type { Read } from "../../api/types";
import { mainstem } from "../../lib/commands";
import { count, duration, NONE } from "../../lib/format";
import { Card, Heading } from "../../ui/layout";
import { Badge, Empty, type Tone } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";

type Link = Read<"/links">[number];

const TONES: Record<Link["state"], Tone> = {
  connected: "good",
  connecting: "warn",
  blocked: "bad",
  stalled: "bad",
  paused: "plain",
};

function State({ of: link }: { of: Link }) {
  const hasFailed = link.state !== "connected" && link.state !== "paused";
  return (
    <>
      <Badge tone={TONES[link.state]}>{link.state}</Badge>
      {hasFailed && link.last_error !== null && (
        <div>
          <Text of={link.last_error} max={400} />
        </div>
      )}
      {link.blocked_record !== null && (
        <div>
          At <Text of={link.blocked_record} max={300} />
        </div>
      )}
      <SetAside of={link} />
    </>
  );
}

/** The page names this many topics. `link show` has up to 100. */
const TOPICS_SHOWN = 3;

function SetAside({ of: link }: { of: Link }) {
  if (link.set_aside === undefined) return null;
  const topics = link.set_aside_topics ?? [];
  return (
    <>
      <div>
        <Badge tone="warn">{count(link.set_aside)} set aside</Badge>
      </div>
      {topics.slice(0, TOPICS_SHOWN).map(({ topic, messages, reason }) => (
        <div key={topic}>
          {count(messages)} of <Code of={topic} />: <Text of={reason} max={200} />
        </div>
      ))}
      {topics.length > TOPICS_SHOWN && <div class="faint">and of further topics</div>}
    </>
  );
}

function Remote({ of: { options, address } }: { of: Link }) {
  const ways = [
    ["Out", options.out],
    ["In", options.in],
  ] as const;
  return (
    <>
      <Code of={options.url} />
      {address !== undefined && (
        <div>
          <span class="faint">Connected to</span> <Code of={address} />
        </div>
      )}
      {ways.map(
        ([way, names]) =>
          !!names?.length && (
            <div key={way}>
              <span class="faint">{way}</span> <Code of={names.join(" ")} />
            </div>
          ),
      )}
    </>
  );
}

/** A link whose node has not answered has no figures. */
const skipped = (link: Link) =>
  link.sent === null ? null : Object.values(link.skipped).reduce((sum, records) => sum + records, 0);

export function Links() {
  const links = useSlices(useRead("/links", undefined));
  const none = (
    <Empty title="No links" command={mainstem("link add centre --url mqtt://centre.example.com --out 'telemetry/#'")}>
      A link stores messages while the other broker is unreachable, and forwards them when it is back:
    </Empty>
  );
  return (
    <>
      <Heading
        title="Links"
        about="Copies to and from other MQTT brokers and Kafka clusters. Counts begin when a link starts on its node."
      />
      <Card>
        <Listing
          label="Links"
          of={links}
          id={(it) => it.name}
          empty={none}
          columns={[
            ["Name", (it) => <Text of={it.name} />],
            ["Remote", (it) => <Remote of={it} />],
            ["State", (it) => <State of={it} />],
            ["Node", (it) => it.node ?? NONE, "number"],
            ["Lag", (it) => count(it.lag_records), "number"],
            ["Behind by", (it) => (it.lag_seconds === null ? NONE : duration(it.lag_seconds)), "number"],
            ["Sent", (it) => count(it.sent), "number"],
            ["Received", (it) => count(it.received), "number"],
            ["Skipped", (it) => count(skipped(it)), "number"],
          ]}
        />
      </Card>
    </>
  );
}
