import { useRef, useState } from "preact/hooks";

import { count, plural } from "../../lib/format";
import { useLeaving } from "../../lib/leaving";
import { OutputFile } from "../../lib/output";
import { Dialog } from "../../ui/dialog";
import { type Fields, Input, onFields, useAction } from "../../ui/form";
import { Failure, Notice } from "../../ui/notices";
import { AbsentFields } from "./absent";
import { type Exported, Exporter, type ExportProgress } from "./exporter";
import type { Selector, Start } from "./records";
import { timeOf, timeText } from "./search";

interface ExportProps {
  selector: Selector;
  start?: Start;
}

function rangeOf(fields: Fields, start?: Start) {
  const range = {
    offset: fields.number("offset"),
    time_ms: timeOf(fields.text("from"), start?.time_ms),
    to_time_ms: timeOf(fields.text("to"), start?.to_time_ms),
  };
  if ((range.to_time_ms ?? Infinity) <= (range.time_ms ?? 0)) throw new Error("To must be later than From.");
  return range;
}

function Running({ of: { step, scanned, remaining } }: { of: ExportProgress }) {
  return (
    <>
      <progress aria-label="Progress" value={scanned} max={scanned + remaining} />
      <p class="faint">
        {step}: {plural(scanned, "record")} scanned, about {count(remaining)} left. Closing this dialog cancels the
        export.
      </p>
    </>
  );
}

function Result({ of: { records, incomplete, absentFields } }: { of: Exported }) {
  return (
    <>
      <Notice tone={records ? "good" : "warn"}>
        {records ? `Exported ${plural(records, "record")}.` : "No record matches."}
      </Notice>
      <AbsentFields of={absentFields} />
      {incomplete > 0 && (
        <Notice tone="warn">The fields of {plural(incomplete, "large record")} are only in the column value.</Notice>
      )}
    </>
  );
}

function ExportForm({ selector, start }: ExportProps) {
  const action = useAction();
  const signal = useLeaving(!!action.isBusy);
  const format = useRef("csv");
  const [progress, setProgress] = useState<ExportProgress>();
  const [exported, setExported] = useState<Exported>();
  const [waiting, setWaiting] = useState<{ resume: () => void }>();
  const clicked = async () => {
    await new Promise<void>((resume) => setWaiting({ resume }));
    setWaiting(undefined);
  };
  const save = async (fields: Fields) => {
    setExported(undefined);
    const exporter = new Exporter(
      { ...selector, fields: fields.optional("fields") },
      rangeOf(fields, start),
      setProgress,
      signal,
    );
    const file = new OutputFile(`records.${format.current}`, clicked);
    try {
      const result = await exporter.write(file, format.current === "csv");
      if (result.records > 0) await file.save();
      setExported(result);
    } catch (error) {
      await file.discard();
      throw error;
    } finally {
      setProgress(undefined);
    }
  };
  return (
    <form class="form" onSubmit={onFields((fields) => action.run(() => save(fields)))}>
      <p>This saves the records of the present filter and search, oldest first. Times are local and optional.</p>
      {start?.offset === undefined ? (
        <Input label="From" name="from" kind="time" initial={timeText(start?.time_ms)} />
      ) : (
        <Input label="From offset" name="offset" kind="number" initial={String(start.offset)} />
      )}
      <Input
        label="To"
        name="to"
        kind="time"
        initial={timeText(start?.to_time_ms)}
        hint="The export ends before this time."
      />
      <Input label="Fields" name="fields" initial={selector.fields} placeholder="All fields" />
      {progress && <Running of={progress} />}
      {waiting && (
        <Notice tone="warn">
          This export is large, and continues straight into a file.{" "}
          <button type="button" class="small" onClick={waiting.resume}>
            Choose a file
          </button>
        </Notice>
      )}
      {exported && <Result of={exported} />}
      <Failure error={action.error} />
      <div class="actions">
        <button class="primary" aria-disabled={action.isBusy} onClick={() => (format.current = "csv")}>
          Save as CSV
        </button>
        <button aria-disabled={action.isBusy} onClick={() => (format.current = "jsonl")}>
          Save as JSON lines
        </button>
      </div>
    </form>
  );
}

export function Export(props: ExportProps) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <button type="button" onClick={() => setOpen(true)}>
        Export
      </button>
      {isOpen && (
        <Dialog title="Export" onClose={() => setOpen(false)}>
          <ExportForm {...props} />
        </Dialog>
      )}
    </>
  );
}
