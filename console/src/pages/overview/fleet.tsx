// The tiles at the top of the overview, each of which leads to its page.

import type { ComponentChildren } from "preact";

import { type Loaded, useRead } from "../../api/hooks";
import type { Read } from "../../api/types";
import { ago, atLeast, count, duration, NONE, plural } from "../../lib/format";
import { link } from "../../lib/router";
import type { Tone } from "../../ui/notices";
import { Text } from "../../ui/text";
import { BACKUP_STATES, newestWhole } from "../cluster/backups";
import { troubleLink, type TroubleSummary } from "../devices/trouble";
import { isStuck } from "../links/state";

/** The age of an older count of waiting messages is shown. */
const FRESH_MS = 60_000;

type Fleet = Read<"/mqtt/fleet">;

interface Reading {
  value: ComponentChildren;
  note: ComponentChildren;
  tone?: Tone;
}

interface TileProps<T> {
  name: string;
  href: string;
  of: Loaded<T>;
  read: (data: T) => Reading;
}

function Tile<T>({ name, href, of: { data, error }, read }: TileProps<T>) {
  // An old figure would pass for the present one, so an error replaces it.
  const unknown: Reading = { value: NONE, note: error ? <Text of={error.message} max={60} /> : "Loading…" };
  const { value, note, tone } = data && !error ? read(data) : unknown;
  return (
    <a class="card tile" href={href} aria-busy={!data && !error}>
      <span>{name}</span> <strong class={tone}>{value}</strong> <small>{note}</small>
    </a>
  );
}

function online({ online, offline, dormant, unreachable }: Fleet): Reading {
  const isComplete = unreachable.length === 0;
  return { value: atLeast(online, isComplete), note: `of ${atLeast(online + offline - dormant, isComplete)}` };
}

function offline({ offline, dormant, unreachable }: Fleet): Reading {
  const note = dormant > 0 ? `and ${count(dormant)} for over 7 days` : "with a session";
  return { value: atLeast(offline - dormant, unreachable.length === 0), note };
}

function lost({ counts, covered_seconds: covered }: TroubleSummary): Reading {
  const { devices = 0, complete = false } = counts.find(({ state }) => state === "lost") ?? {};
  const note = covered === null ? "in the last 7 days" : `known for the last ${duration(covered)}`;
  return { value: atLeast(devices, complete), note, tone: devices > 0 ? "bad" : undefined };
}

function waiting({ waiting }: Fleet): Reading {
  if (!waiting) return { value: NONE, note: "Counting…" };
  const { devices, messages, complete, age_ms: ageMs } = waiting;
  const age = ageMs > FRESH_MS ? `, ${duration(ageMs / 1_000)} ago` : "";
  return {
    value: atLeast(messages, complete),
    note: `for ${complete ? "" : "at least "}${plural(devices, "offline device")}${age}`,
  };
}

function links(all: Read<"/links">): Reading {
  if (all.length === 0) return { value: "None", note: "to other brokers", tone: "plain" };
  const stuck = all.filter(isStuck).length;
  const connected = all.filter(({ state }) => state === "connected").length;
  const paused = all.length - stuck - connected;
  const andPaused = paused > 0 ? `, ${count(paused)} paused` : "";
  if (stuck > 0) return { value: `${count(stuck)} stuck`, note: `of ${count(all.length)}${andPaused}`, tone: "bad" };
  return { value: count(connected), note: `of ${count(all.length)} connected${andPaused}` };
}

function backup(backups: Read<"/backups">): Reading {
  const [value, tone] = BACKUP_STATES[backups.state];
  const newest = newestWhole(backups);
  return { value, tone, note: newest ? `last full one ${ago(newest.time_ms)}` : "no full backup is listed" };
}

export function FleetTiles({
  allLinks,
  backups,
  trouble,
}: {
  trouble: Loaded<TroubleSummary>;
  allLinks: Loaded<Read<"/links">>;
  backups: Loaded<Read<"/backups">>;
}) {
  const fleet = useRead("/mqtt/fleet", undefined);
  return (
    <section class="tiles" aria-label="Fleet">
      <Tile name="Devices online" href={link("/devices", { state: "online" })} of={fleet} read={online} />
      <Tile name="Devices offline" href={link("/devices", { state: "offline" })} of={fleet} read={offline} />
      <Tile name="Devices lost" href={troubleLink("lost")} of={trouble} read={lost} />
      <Tile name="Waiting messages" href={link("/devices", { state: "waiting" })} of={fleet} read={waiting} />
      <Tile name="Links" href={link("/links")} of={allLinks} read={links} />
      <Tile name="Last backup" href={link("/backups")} of={backups} read={backup} />
    </section>
  );
}
