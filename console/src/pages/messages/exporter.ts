// Writes the records of a range to a file, one page at a time. The command line has the same columns.

import { read } from "../../api/client";
import type { LogRecord, Parameters } from "../../api/types";
import { BYTE_ORDER_MARK, type Cell, csv } from "../../lib/csv";
import { count } from "../../lib/format";
import { stringify } from "../../lib/json";
import type { OutputFile } from "../../lib/output";
import { stillAbsent } from "./absent";
import { columnsOf, type Selector } from "./records";

const PAGE_RECORDS = 1_000;
const FIELDS_MAX = 1_000;
const COLUMNS = ["time", "topic", "partition", "offset", "mqtt_topic", "key"];
/** The last column, if a named field may be guessed. It says whether a record's fields are. */
const GUESSED = "guessed";
/** The paths of Protobuf without a schema begin with a number. Among all fields, the node marks a guess in its path. */
const NUMBERED_PATH = /^[1-9]\d*(\.|$)/;

type Range = Pick<NonNullable<Parameters<"/records">>, "offset" | "time_ms" | "to_time_ms" | "until">;

export interface ExportProgress {
  step: string;
  scanned: number;
  remaining: number;
}

export interface Exported {
  records: number;
  /** The number of records with fields that have no column. */
  incomplete: number;
  absentFields: string[];
}

/** Puts `field.` before each path that would otherwise repeat a heading. */
function distinctHeadings(paths: string[]): string[] {
  const headings = new Set<string>();
  for (const path of paths) {
    const isReserved = [...COLUMNS, "value", GUESSED].includes(path.replace(/^(field\.)+/, ""));
    let heading = isReserved ? `field.${path}` : path;
    while (headings.has(heading)) heading = `field.${heading}`;
    headings.add(heading);
  }
  return [...headings];
}

/** The columns of a CSV. */
class Sheet {
  private readonly named: string[];
  private readonly hasGuessedColumn: boolean;
  /** `value` has the payload's bytes, unless the user has named their encoding. */
  private readonly isDecoded: boolean;

  /** `paths` are the columns of an export of all fields. */
  constructor(
    selector: Selector,
    private readonly paths: string[],
  ) {
    this.named = columnsOf(selector);
    this.hasGuessedColumn = this.named.some((path) => NUMBERED_PATH.test(path));
    this.isDecoded = selector.decode === "cbor" || selector.decode === "msgpack";
  }

  header(): string {
    const headings = [...COLUMNS, ...distinctHeadings([...this.named, ...this.paths]), "value"];
    if (this.hasGuessedColumn) headings.push(GUESSED);
    return BYTE_ORDER_MARK + csv([headings]);
  }

  row(record: LogRecord): string {
    const time = new Date(record.timestamp_ms);
    const fields = new Map(Object.entries(record.all_fields ?? {}));
    const decoded = this.isDecoded ? record.decoded?.json : undefined;
    const cells: Cell[] = [
      record.timestamp_ms < 0 || Number.isNaN(time.getTime()) ? "" : time.toISOString(),
      record.topic,
      String(record.partition),
      String(record.offset),
      record.mqtt?.topic ?? "",
      record.kafka?.key ?? "",
      ...(record.fields ?? []).map((field) => field ?? ""),
      ...this.paths.map((path) => fields.get(path) ?? ""),
      decoded ?? record.value ?? "",
    ];
    if (this.hasGuessedColumn) cells.push(String(record.fields_guessed ?? false));
    return csv([cells]);
  }
}

export class Exporter {
  constructor(
    private readonly selector: Selector,
    private range: Range,
    private readonly onProgress: (progress: ExportProgress) => void,
    private readonly signal: AbortSignal,
  ) {}

  /** A CSV whose selector names no fields gets all of them. */
  async write(file: OutputFile, isCsv: boolean): Promise<Exported> {
    const named = columnsOf(this.selector);
    const hasAllFields = isCsv && named.length === 0;
    const paths = hasAllFields ? await this.findPaths() : [];
    const sheet = new Sheet(this.selector, paths);
    if (isCsv) await file.write(sheet.header());

    const line = (record: LogRecord) => (isCsv ? sheet.row(record) : `${stringify(record)}\n`);
    const unseen = new Set(named);
    let untested: string[] | undefined;
    let records = 0;
    let incomplete = 0;
    for await (const page of this.pages("Saving", hasAllFields)) {
      await file.write(page.items.map(line).join(""));
      records += page.items.length;
      if (hasAllFields) incomplete += page.items.filter((record) => !record.all_fields).length;
      untested = stillAbsent(untested, page);
      for (const [index, path] of named.entries()) {
        if (page.items.some((record) => record.fields?.[index])) unseen.delete(path);
      }
    }
    if (records === 0) unseen.clear();
    return { records, incomplete, absentFields: [...new Set([...unseen, ...(untested ?? [])])] };
  }

  private async findPaths(): Promise<string[]> {
    const paths = new Set<string>();
    for await (const { items } of this.pages("Finding the fields", true)) {
      for (const path of items.flatMap((record) => Object.keys(record.all_fields ?? {}))) paths.add(path);
      if (paths.size > FIELDS_MAX) {
        throw new Error(
          `The records have more than ${count(FIELDS_MAX)} different fields. Name some, or save JSON lines.`,
        );
      }
    }
    return [...paths].sort();
  }

  /** The first page fixes the end of the range, so that a second pass reads the same records. */
  private async *pages(step: string, all_fields: boolean) {
    let place: Range & { cursor?: string } = this.range;
    for (let scanned = 0; ;) {
      const page = await read("/records", { ...this.selector, ...place, all_fields, limit: PAGE_RECORDS }, this.signal);
      const until = this.range.until ?? page.tail;
      this.range = { ...this.range, to_time_ms: undefined, until };
      const [missing] = page.unavailable;
      if (missing && !page.more) {
        throw new Error(
          `Nothing was saved, because ${missing.topic}-${missing.partition} cannot be read: ${missing.error}`,
        );
      }
      scanned += page.scanned;
      this.onProgress({ step, scanned, remaining: page.remaining });
      yield page;
      if (!page.more) return;
      place = { cursor: page.next, until };
    }
  }
}
