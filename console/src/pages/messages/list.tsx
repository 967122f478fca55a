import type { TargetedKeyboardEvent } from "preact";

import type { LogRecord, RecordPage } from "../../api/types";
import { NONE, recent } from "../../lib/format";
import { adjust } from "../../lib/router";
import { Notice } from "../../ui/notices";
import { ENCODINGS, GuessMark } from "../../ui/payload";
import { sorted, SortHeader, useSorting } from "../../ui/sort";
import { Bytes, Code, Text } from "../../ui/text";
import { idOf } from "./records";

const UNAVAILABLE_SHOWN_MAX = 5;
/** The widest column of a field fits any 64-bit number. Longer values wrap. */
const FIELD_CHARACTERS_MAX = 24;
/** The style sheet has a class for each multiple of so many characters. */
const FIELD_CHARACTERS_STEP = 6;

interface ListProps {
  items: LogRecord[];
  /** The paths of each record's `fields`. */
  columns: string[];
  selected?: LogRecord;
  onSelect: (record: LogRecord) => void;
  /** The user is about to pick a row. */
  onApproach?: () => void;
}

function moveFocus(event: TargetedKeyboardEvent<HTMLElement>) {
  const buttons = [...event.currentTarget.querySelectorAll("button")];
  const at = buttons.findIndex((button) => button === event.target);
  const targets: Partial<Record<string, number>> = {
    ArrowDown: at + 1,
    ArrowUp: at - 1,
    Home: 0,
    End: buttons.length - 1,
  };
  const target = targets[event.key];
  if (target === undefined) return;
  event.preventDefault();
  buttons[target]?.focus();
}

/** What a column sorts by. That of a field is named by its index. */
function sortText(record: LogRecord, column: string): string {
  if (column === "time") return String(record.timestamp_ms);
  if (column === "mqtt") return record.mqtt?.topic ?? "";
  if (column === "kafka") return idOf(record);
  const field = record.fields?.[Number(column)];
  return field && "text" in field ? field.text : "";
}

function Field({ of: field, isGuessed }: { of?: LogRecord["value"]; isGuessed?: boolean }) {
  if (!field) return NONE;
  return (
    <>
      {isGuessed && <GuessMark />}
      <Bytes of={field} max={60} />
    </>
  );
}

/** The classes that size each field's column. Every row is laid out by itself, so all need the same. */
function widthsOf(records: LogRecord[], columns: string[]): string[] {
  return columns.map((path, index) => {
    const lengths = records.map((record) => sortText(record, String(index)).length);
    const characters = Math.min(Math.max(path.length, ...lengths), FIELD_CHARACTERS_MAX);
    return `sized sized-${Math.ceil(characters / FIELD_CHARACTERS_STEP) * FIELD_CHARACTERS_STEP}`;
  });
}

function Contents({ record, columns, widths }: { record: LogRecord; columns: string[]; widths: string[] }) {
  const { fields, fields_guessed, decoded, value } = record;
  return (
    <>
      {columns.map((path, index) => (
        <td key={index} class={widths[index]} data-label={path}>
          <div>
            <Field of={fields?.[index]} isGuessed={fields_guessed} />
          </div>
        </td>
      ))}
      <td data-label="Payload">
        <div>
          {decoded && <span class="faint">{ENCODINGS[decoded.encoding]} </span>}
          <Bytes of={decoded?.json ?? value} max={300} />
        </div>
      </td>
    </>
  );
}

/** The rows are one stop for Tab; the arrow keys move within them. */
export function RecordList({ items: listed, columns, selected, onSelect, onApproach }: ListProps) {
  const { order, onOrder } = useSorting("", adjust);
  const items = order ? sorted(listed, (record) => sortText(record, order.column), order) : listed;
  const widths = widthsOf(items, columns);
  const header = (column: string, name: string, kind?: string) => (
    <SortHeader key={column} order={order} onOrder={onOrder} column={column} kind={kind}>
      <Text of={name} max={40} />
    </SortHeader>
  );
  const chosen = items.findIndex((record) => selected && idOf(record) === idOf(selected));
  return (
    <table class="records" aria-label="Records">
      <thead>
        <tr>
          {header("time", "Time")}
          {header("mqtt", "MQTT topic")}
          {header("kafka", "Kafka record")}
          {columns.map((path, index) => header(String(index), path, widths[index]))}
          <th scope="col">Payload</th>
        </tr>
      </thead>
      <tbody onKeyDown={moveFocus} onFocusIn={onApproach} onPointerDown={onApproach}>
        {items.map((record, index) => (
          <tr
            key={idOf(record)}
            aria-current={index === chosen}
            onClick={(event) => {
              event.currentTarget.querySelector("button")?.focus({ preventScroll: true });
              onSelect(record);
            }}
          >
            <td data-label="Time">
              <button type="button" class="link" tabIndex={index === Math.max(chosen, 0) ? 0 : -1}>
                {recent(record.timestamp_ms)}
              </button>
            </td>
            <td data-label="MQTT">
              <div class="as-mqtt">
                <Code of={record.mqtt?.topic ?? null} max={80} />
              </div>
            </td>
            <td data-label="Kafka">
              <div class="as-kafka mono">
                {record.topic}-{record.partition} <span class="faint">@{record.offset}</span>
              </div>
            </td>
            <Contents record={record} columns={columns} widths={widths} />
          </tr>
        ))}
      </tbody>
    </table>
  );
}

export function Unavailable({ partitions }: { partitions: RecordPage["unavailable"] }) {
  if (partitions.length === 0) return null;
  return (
    <Notice tone="warn">
      <strong>Some partitions cannot be read.</strong>
      {partitions.slice(0, UNAVAILABLE_SHOWN_MAX).map(({ topic, partition, error }) => (
        <div key={`${topic}-${partition}`}>
          <Text of={`${topic}-${partition}: ${error}`} max={400} />
        </div>
      ))}
      {partitions.length > UNAVAILABLE_SHOWN_MAX && "and more"}
    </Notice>
  );
}
