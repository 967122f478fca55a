// The sites whose links report to this cluster.

import { type Loaded, useSlices } from "../../api/hooks";
import type { Read, Site } from "../../api/types";
import { count, duration, plural } from "../../lib/format";
import { link as href } from "../../lib/router";
import { Card } from "../../ui/layout";
import { Badge, Notice, type Tone } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { behindBy, sumOf } from "./state";

const TONES: Record<Site["state"], Tone> = {
  silent: "bad",
  stuck: "bad",
  behind: "warn",
  degraded: "warn",
  dormant: "plain",
  ok: "good",
};

function Name({ of: { client_id: id, user } }: { of: Site }) {
  return (
    <>
      <a href={href("/devices/show", { id })}>
        <Text of={id} />
      </a>
      {user !== null && user !== id && (
        <small>
          User <Text of={user} />
        </small>
      )}
    </>
  );
}

function Causes({ of: site }: { of: Site }) {
  return (
    <>
      {site.set_aside_topics.map(({ topic, reason }, index) => (
        <div key={index}>
          Set aside <Code of={topic} />: <Text of={reason} max={400} />
        </div>
      ))}
      {site.last_error !== null && (
        <div>
          Last error: <Text of={site.last_error} max={400} />
        </div>
      )}
      {site.faults.map((fault, index) => (
        <div key={index}>
          Node fault: <Text of={fault} max={400} />
        </div>
      ))}
    </>
  );
}

function State({ of: site }: { of: Site }) {
  return (
    <>
      <div class="badges">
        <Badge tone={TONES[site.state]}>{site.state}</Badge>
        {site.set_aside > 0 && <Badge tone="warn">{count(site.set_aside)} set aside</Badge>}
      </div>
      <div class="cause">{site.state !== "ok" && <Causes of={site} />}</div>
    </>
  );
}

const COLUMNS: Column<Site>[] = [
  ["Site", (site) => <Name of={site} />],
  ["State", (site) => <State of={site} />],
  ["Report age", (site) => duration(site.report_age_seconds), "number"],
  ["Lag", (site) => count(site.lag_records), "number"],
  ["Behind by", behindBy, "number"],
  ["Skipped", (site) => count(sumOf(site.skipped)), "number"],
  ["Health", (site) => site.health, "nowrap"],
  ["Version", (site) => <Text of={site.version} max={30} />],
];

/** Most clusters have no sites, and get no card. */
export function Sites({ of: list }: { of: Loaded<Read<"/links/sites">> }) {
  const { sites, notes = [] } = list.data ?? {};
  const paged = useSlices({ ...list, data: sites }, [], "sites");
  if (sites ? sites.length === 0 : !list.error) return null;

  return (
    <Card title={sites ? plural(sites.length, "site") : "Sites"}>
      {notes.map((note) => (
        <Notice key={note} tone="plain">
          Note: <Text of={note} max={600} />
        </Notice>
      ))}
      <Listing label="Sites" of={paged} id={(site) => site.client_id} empty={null} columns={COLUMNS} />
    </Card>
  );
}
