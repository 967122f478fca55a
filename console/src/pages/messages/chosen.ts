// The record that the user has chosen, which the URL names.

import { useState } from "preact/hooks";

import { read } from "../../api/client";
import { useLoad } from "../../api/hooks";
import type { LogRecord } from "../../api/types";
import { adjust, useParameter } from "../../lib/router";
import { idOf, PREVIEW_BYTES, type Selector } from "./records";

const PAGE_RECORDS_MAX = 1_000;

/** With `mqttTopic`, the record is read as by a subscriber, who may have no right to its Kafka topic. */
async function recordAt(id: string, mqttTopic: string | undefined, decode: Selector["decode"], signal: AbortSignal) {
  const [, topic, partition, at] = /^(.+)-(\d+)@(\d+)$/.exec(id) ?? [];
  if (at === undefined) throw new Error("The link does not name a record.");

  const offset = Number(at);
  const source = mqttTopic === undefined ? { topic, partition: Number(partition) } : { filter: mqttTopic };
  // A filter may cover several partitions, each with a record at this offset.
  const range = { offset, to_offset: offset + 1, limit: PAGE_RECORDS_MAX };
  const { items } = await read("/records", { ...source, ...range, decode, bytes_max: PREVIEW_BYTES }, signal);

  const found = items.find((record) => idOf(record) === id);
  if (!found) throw new Error("The record of this link cannot be read. Retention or compaction may have removed it.");
  return found;
}

/** A chosen record stays, also when it has left the list. One that a link names is read by itself. */
export function useChosen({ filter, decode }: Selector) {
  const id = useParameter("record");
  const mqttTopic = useParameter("record_topic");
  const [clicked, setClicked] = useState<LogRecord>();
  const known = clicked && idOf(clicked) === id ? clicked : undefined;

  const wanted = known ? undefined : id;
  const load = async (signal: AbortSignal) => (wanted ? recordAt(wanted, mqttTopic, decode, signal) : undefined);
  const linked = useLoad(wanted ?? "", load, 0);
  const { data, error } = wanted && !linked.isLoading ? linked : { data: undefined, error: undefined };

  const choose = (record?: LogRecord) => {
    setClicked(record);
    adjust({ record: record && idOf(record), record_topic: filter === undefined ? undefined : record?.mqtt?.topic });
  };
  return { isChosen: !!id, record: known ?? data, error, choose };
}
