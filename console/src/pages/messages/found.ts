// Collects the records of a search.

import { useState } from "preact/hooks";

import { read } from "../../api/client";
import type { LogRecord, RecordPage } from "../../api/types";
import type { Selector, Start } from "./records";
import { useScan } from "./scan";

const PAGE_RECORDS_MAX = 1_000;
/** The characters that the tab holds. The page that exceeds them is the last. */
const CHARACTERS_MAX = 64 << 20;

/** Up to `limit` records, each cut to `bytesMax`. */
export function useFound(selector: Selector, start: Start, limit: number, bytesMax: number) {
  const [found] = useState(() => ({ items: [] as LogRecord[], characters: 0 }));
  const scan = useScan<RecordPage>({
    isLive: false,
    read: (cursor, end, signal) => {
      const until = start.direction === "backward" ? undefined : end;
      const from = cursor === undefined ? start : { cursor, until };
      const wanted = Math.min(limit - found.items.length, PAGE_RECORDS_MAX);
      return read("/records", { ...selector, ...from, limit: wanted, bytes_max: bytesMax }, signal);
    },
    add: ({ items }) => {
      found.items = [...found.items, ...items];
      found.characters += JSON.stringify(items).length;
      return found.items.length < limit && found.characters < CHARACTERS_MAX;
    },
  });
  return { items: found.items, scan };
}
