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
export function guarded(text: string, isFirst: boolean): string {
  // Spreadsheets drop a NUL, or end the cell there.
  if (MARK.test(text) || INNER_FORMULA.test(text) || text.includes("\0")) return `base64:${base64Of(text)}`;
  // Where the separator is a semicolon, the rest of the row joins the first cell, which is then no number.
  if (NUMBER.test(text) && !isFirst) return text;
  return FORMULA.test(text) ? `'${text}` : text;
}

function cell(value: Cell, index: number): string {
  const content = typeof value === "string" ? { text: value } : value;
  const text = "text" in content ? guarded(content.text, index === 0) : `base64:${content.base64}`;
  return NUMBER.test(text) ? text : `"${text.replaceAll('"', '""')}"`;
}

export const csv = (rows: Cell[][]) => rows.map((row) => `${row.map(cell).join(",")}\n`).join("");

export const saveCsv = (name: string, rows: Cell[][]) => download(name, { text: BYTE_ORDER_MARK + csv(rows) });
