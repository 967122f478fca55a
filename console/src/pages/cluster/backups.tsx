import { useRead, useSlices } from "../../api/hooks";
import type { Read } from "../../api/types";
import { mainstem, quoted } from "../../lib/commands";
import { ago, count, dateTime, duration, plural, size, withLocalTimes } from "../../lib/format";
import { Card, Facts, Heading } from "../../ui/layout";
import { Badge, Copyable, Empty, Failure, Loading, Notice, type Tone } from "../../ui/notices";
import { type Column, Listing } from "../../ui/table";
import { Code, Text } from "../../ui/text";

type Backups = Read<"/backups">;
type Backup = Backups["items"][number];

/** Each request lists the store. */
const REFRESH_MS = 30_000;
const WARNINGS_SHOWN_MAX = 10;

export const BACKUP_STATES: Record<Backups["state"], [word: string, tone: Tone]> = {
  not_configured: ["Not set up", "plain"],
  none: ["None yet", "warn"],
  good: ["Good", "good"],
  incomplete: ["Incomplete", "warn"],
  overdue: ["Overdue", "warn"],
  failed: ["Failed", "bad"],
};

export const useBackups = () => useRead("/backups", undefined, REFRESH_MS);

/** A backup that names topics has the records of only those. */
export const newestWhole = ({ items }: Backups) => items.find(({ topics }) => topics.length === 0);

function MissingRecords({ of: { missing = [] } }: { of: Backup }) {
  const [first] = missing;
  if (!first) return <>None</>;
  return (
    <>
      <Badge tone="warn">{plural(missing.length, "range")}</Badge>
      <small>
        From <Text of={`${first.topic}-${first.partition}`} />, offset {first.first_offset}
      </small>
    </>
  );
}

const COLUMNS: Column<Backup>[] = [
  ["Time", (backup) => dateTime(backup.time_ms), "nowrap"],
  ["Missing records", (backup) => <MissingRecords of={backup} />],
  ["Started", (backup) => (backup.scheduled ? "By the schedule" : "By hand")],
  ["Topics", ({ topics }) => <Text of={topics.join(", ") || "All"} />],
  ["Size", (backup) => size(backup.bytes), "number"],
  ["Id", (backup) => <Code of={backup.id} />],
];

function LastJob({ of: job }: { of: NonNullable<Backups["last_job"]> }) {
  if (job.step !== null) {
    return (
      <>
        Running: <Text of={job.step} />, {count(job.done)} of {plural(job.total, "partition")}
      </>
    );
  }
  return (
    <>
      {job.error === null ? "Finished" : <Text of={`Failed: ${job.error}`} max={600} />}
      {job.warnings.slice(0, WARNINGS_SHOWN_MAX).map((warning) => (
        <small key={warning}>
          <Text of={warning} max={300} />
        </small>
      ))}
    </>
  );
}

function Schedule({ of: backups }: { of: Backups }) {
  const { url, interval_ms: intervalMs, keep, node, last_job: job } = backups;
  const newest = newestWhole(backups);
  const withoutNewest = backups.state === "failed" ? "Unknown" : "None";
  return (
    <Card>
      <div class="part columns">
        <Facts
          of={[
            url !== null && [
              "Last full backup",
              newest ? `${dateTime(newest.time_ms)}, ${ago(newest.time_ms)}` : withoutNewest,
            ],
            job && ["Last job", <LastJob of={job} />],
          ]}
        />
        <Facts
          of={[
            ["Store", <Code of={url} max={300} />],
            ["Schedule", intervalMs === null ? "None" : `Every ${duration(intervalMs / 1_000)}, on node ${node}`],
            intervalMs !== null && ["Kept", `The newest ${count(keep)}`],
          ]}
        />
      </div>
      {url !== null && newest && (
        <div class="part form">
          <p class="faint">To read every byte of the last full backup and check it against its digests, run:</p>
          <Copyable text={`mainstem backup verify --from ${quoted(url)} --backup ${quoted(newest.id)}`} />
        </div>
      )}
    </Card>
  );
}

function Stored({ of: backups, url }: { of: Backups; url: string }) {
  const [word, tone] = BACKUP_STATES[backups.state];
  const pages = useSlices({ data: backups.items, isLoading: false });
  // A store that cannot be listed may well have backups.
  const isListed = backups.items.length > 0 || backups.state !== "failed";
  const none = (
    <Empty title="No backups in this store" command={mainstem(`backup --to ${quoted(url)}`)}>
      Take one now:
    </Empty>
  );
  return (
    <>
      <Notice tone={tone}>
        <strong>{word}</strong>
        <div class="sentence">
          <Text of={withLocalTimes(backups.reason)} max={600} />
        </div>
      </Notice>
      <Schedule of={backups} />
      {isListed && (
        <Card>
          <Listing
            label="Backups"
            of={pages}
            id={(backup) => backup.id}
            empty={none}
            columns={COLUMNS}
            minor={["Id"]}
          />
        </Card>
      )}
    </>
  );
}

export function BackupsPage() {
  const { data: backups, error } = useBackups();
  return (
    <>
      <Heading title="Backups" about="See whether the last backup is good, and which backups you can restore." />
      <Failure error={error} isStale={!!backups} />
      {!backups && !error && <Loading />}
      {backups && backups.url !== null && <Stored of={backups} url={backups.url} />}
      {backups?.url === null && backups.last_job && <Schedule of={backups} />}
      {backups?.url === null && (
        <Card>
          <Empty title="Backups are not set up" command="mainstem serve --set mainstem.backup.url=file:///srv/backups">
            Start the nodes with a directory or an s3:// bucket for backups. This page then lists the backups there:
          </Empty>
        </Card>
      )}
    </>
  );
}
