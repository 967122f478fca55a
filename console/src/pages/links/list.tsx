import { useRead, useSlices } from "../../api/hooks";
import type { Link } from "../../api/types";
import { mainstem } from "../../lib/commands";
import { count } from "../../lib/format";
import { link as href } from "../../lib/router";
import { Card, Heading } from "../../ui/layout";
import { Empty } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { PauseOrResume } from "./actions";
import { AddLink } from "./add";
import { Sites } from "./sites";
import { behindBy, skipped, StateCell } from "./state";

function Name({ of: { name, options } }: { of: Link }) {
  return (
    <>
      <a href={href("/links/show", { name })}>
        <Text of={name} />
      </a>
      {options.url.split(",").map((host) => (
        <small key={host} class="address">
          <Code of={host} />
        </small>
      ))}
    </>
  );
}

const COLUMNS: Column<Link>[] = [
  ["Name", (link) => <Name of={link} />],
  ["State", (link) => <StateCell of={link} />],
  ["Lag", (link) => count(link.lag_records), "number"],
  ["Behind by", behindBy, "number"],
  ["Sent", (link) => count(link.sent), "number"],
  ["Received", (link) => count(link.received), "number"],
  ["Skipped", (link) => count(skipped(link)), "number"],
  ["Actions", (link) => <PauseOrResume of={link} kind="small" />, "action"],
];

export function Links() {
  const links = useSlices(useRead("/links", undefined));
  const sites = useRead("/links/sites", undefined);
  const hasOnlySites = links.data?.items.length === 0 && !!sites.data?.sites.length;
  const none = (
    <Empty title="No links" command={mainstem("link add centre --url mqtt://centre.example.com --out 'telemetry/#'")}>
      A link stores messages while the other broker is unreachable, and forwards them when it is back:
    </Empty>
  );
  return (
    <>
      <Heading title="Links" about="Copy messages to and from other MQTT brokers and Kafka clusters.">
        <AddLink />
      </Heading>
      {!hasOnlySites && (
        <Card>
          <Listing label="Links" of={links} id={(link) => link.name} empty={none} columns={COLUMNS} />
        </Card>
      )}
      <Sites of={sites} />
    </>
  );
}
