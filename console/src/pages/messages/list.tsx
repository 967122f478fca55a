import type { TargetedKeyboardEvent } from "preact";

import type { LogRecord, RecordPage } from "../../api/types";
import { recent } from "../../lib/format";
import { Notice } from "../../ui/notices";
import { Bytes, Code, Text } from "../../ui/text";
import { idOf } from "./records";

const UNAVAILABLE_SHOWN_MAX = 5;

interface ListProps {
  items: LogRecord[];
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

/** One stop for Tab; the arrow keys move within it. */
export function RecordList({ items, selected, onSelect, onApproach }: ListProps) {
  const chosen = items.findIndex((record) => selected && idOf(record) === idOf(selected));
  return (
    <table class="records" aria-label="Records">
      <thead>
        <tr>
          <th scope="col">Time</th>
          <th scope="col">MQTT topic</th>
          <th scope="col">Kafka record</th>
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
            <td data-label="Payload">
              <div>
                <Bytes of={record.value} max={100} />
              </div>
            </td>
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
