import { useRead } from "../../api/hooks";
import type { Link } from "../../api/types";
import { count, NONE, plural } from "../../lib/format";
import { link as href, type Place } from "../../lib/router";
import { Card, Facts, Figures, Heading, type Pair } from "../../ui/layout";
import { Failure, Loading, Notice } from "../../ui/notices";
import { Table } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { PauseOrResume, Remove, Retry, SkipBlocked, SkipSetAside } from "./actions";
import { behindBy, Explanation, isStuck, skipped, StateBadge } from "./state";

function SetAside({ of: { name, set_aside: total, set_aside_topics: topics = [] } }: { of: Link }) {
  if (total === undefined) return null;
  const unlisted = topics.reduce((rest, { messages }) => rest - messages, total);
  return (
    <Card title={`${plural(total, "message")} set aside`} tools={<Retry name={name} />}>
      <Table
        label="Set aside"
        items={topics}
        id={({ topic }) => topic}
        columns={[
          ["Topic", ({ topic }) => <Code of={topic} />],
          ["Reason", ({ reason }) => <Text of={reason} max={300} />],
          ["Messages", ({ messages }) => count(messages), "number"],
          [
            "Actions",
            ({ topic }) => (
              <>
                <Retry name={name} topic={topic} />
                <SkipSetAside name={name} topic={topic} />
              </>
            ),
            "action",
          ],
        ]}
      />
      {unlisted > 0 && <p class="pager">Other topics have {plural(unlisted, "message")}.</p>}
    </Card>
  );
}

function Details({ of: link }: { of: Link }) {
  const options = Object.entries(link.options).map(([name, value]): Pair => {
    const text = Array.isArray(value) ? value.join(" ") || null : String(value);
    return [name.replaceAll("_", "-"), <Code of={text} max={1_000} />];
  });
  const skips = Object.entries(link.skipped).filter(([, records]) => records > 0);
  return (
    <Card title="Options and connection">
      <div class="part columns">
        <Facts of={options} />
        <Facts
          of={[
            ["Runs on", link.node === null ? NONE : `Node ${link.node}`],
            link.address !== undefined && ["Connected to", <Code of={link.address} />],
            !isStuck(link) && ["Last error", <Text of={link.last_error} max={400} />],
            ...skips.map(([reason, records]): Pair => [`Skipped: ${reason.replaceAll("_", " ")}`, count(records)]),
          ]}
        />
      </div>
      <p class="pager">Counts begin when the link starts on its node.</p>
    </Card>
  );
}

export function LinkPage({ query }: Place) {
  const name = query.name ?? "";
  const { data: link, error } = useRead("/links/show", { name });
  return (
    <>
      <Heading title={<Text of={name} />} parent={["Links", href("/links")]}>
        {link && <PauseOrResume of={link} />}
        {link?.blocked_record && <SkipBlocked name={name} record={link.blocked_record} />}
        {link && <Remove name={name} />}
      </Heading>
      <Failure error={error} isStale={!!link} />
      {!link && !error && <Loading />}
      {link && (
        <>
          <Explanation of={link} />
          {link.notes?.map((note) => (
            <Notice key={note} tone="plain">
              <Text of={note} max={600} />
            </Notice>
          ))}
          <Figures
            of={[
              ["State", <StateBadge of={link} />],
              ["Lag", count(link.lag_records)],
              ["Behind by", behindBy(link)],
              ["Sent", count(link.sent)],
              ["Received", count(link.received)],
              ["Skipped", count(skipped(link))],
            ]}
          />
          <SetAside of={link} />
          <Details of={link} />
        </>
      )}
    </>
  );
}
