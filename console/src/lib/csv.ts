// CSV (RFC 4180) from which each value can be read back, and in which no cell is a formula to a spreadsheet. The
// command line has the same rules.

import type { Binary } from "../api/types";
import { base64Of, download } from "./bytes";

/** Without it, Excel reads UTF-8 as a local code page. */
export const BYTE_ORDER_MARK = "\ufeff";

const NUMBER = /^-?(0|[1-9]\d*)(\.\d+)?(e[+-]?\d+)?$/i;
const FORMULA = /^[ "]*[=+\-@]/;
/** A spreadsheet may also split cells at a semicolon, a tab or a line break. */
const INNER_FORMULA = /[;\t\r\n][ "]*[=+\-@]/;
/** A reader would take such a start for our own mark. */
const MARK = /^('|base64:)/;

export type Cell = string | Binary;

/** The text that a parser reads from the cell of `text`. */
export function guarded(text: string): string {
  // Spreadsheets drop a NUL, or end the cell there.
  if (MARK.test(text) || INNER_FORMULA.test(text) || text.includes("\0")) return `base64:${base64Of(text)}`;
  return FORMULA.test(text) && !NUMBER.test(text) ? `'${text}` : text;
}

function textOf(cell: Cell): string {
  if (typeof cell === "string") return guarded(cell);
  return "text" in cell ? guarded(cell.text) : `base64:${cell.base64}`;
}

const quoted = (text: string) => (NUMBER.test(text) ? text : `"${text.replaceAll('"', '""')}"`);

/** A parser reads exactly these texts, so none may be a formula. */
export const unguardedCsv = (rows: string[][]) => rows.map((row) => `${row.map(quoted).join(",")}\n`).join("");

export const csv = (rows: Cell[][]) => unguardedCsv(rows.map((row) => row.map(textOf)));

/** Programs read these files too, so one has a byte order mark only if its text needs it. */
export function saveCsv(name: string, text: string): void {
  download(name, { text: /\P{ASCII}/u.test(text) ? BYTE_ORDER_MARK + text : text });
}
