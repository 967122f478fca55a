// The fields of one payload, each with the way to a column and to a plot.

import type { LogRecord } from "../../api/types";
import { link, place } from "../../lib/router";
import { useStore } from "../../lib/store";
import { isGuess } from "../../ui/payload";
import { Code } from "../../ui/text";
import { COLUMNS_MAX, columnsOf } from "./records";
import { narrowed, searchOf } from "./search";

const SHOWN_MAX = 24;
const DEPTH_MAX = 4;
/** A comma separates columns, and the node takes no longer path. */
const USABLE_PATH = /^[^,]{1,64}$/;

function* leaves(value: unknown, path: string[]): Generator<[path: string, isNumber: boolean]> {
  if (typeof value !== "object" || value === null) {
    yield [path.join(".") || ".", typeof value === "number"];
  } else if (path.length < DEPTH_MAX) {
    for (const [name, child] of Object.entries(value)) yield* leaves(child, [...path, name]);
  }
}

function fieldsOf({ decoded, value }: LogRecord): [path: string, isNumber: boolean][] {
  const content = decoded?.fields_json ?? decoded?.json ?? value;
  if (!content || content.truncated || !("text" in content)) return [];
  try {
    const all = [...leaves(JSON.parse(content.text), [])];
    return all.filter(([path]) => USABLE_PATH.test(path)).slice(0, SHOWN_MAX);
  } catch {
    return [];
  }
}

export function PayloadFields({ record }: { record: LogRecord }) {
  const { query } = useStore(place);
  const [fields, columns] = [fieldsOf(record), columnsOf(query)];
  if (fields.length === 0) return null;
  const search = record.mqtt ? narrowed(query, record.mqtt.topic) : searchOf(query);
  return (
    <section class="part" aria-label="Fields">
      <h3>{isGuess(record.decoded) ? "Guessed fields" : "Fields"}</h3>
      <ul class="paths">
        {fields.map(([path, isNumber]) => (
          <li key={path}>
            {path === "." ? <span class="faint">The whole payload</span> : <Code of={path} />}
            {isNumber && <a href={link("/messages", { ...search, view: "plot", field: path })}>Plot</a>}
            {path !== "." && !columns.includes(path) && columns.length < COLUMNS_MAX && (
              <a class="add" href={link("/messages", { ...query, fields: [...columns, path].join(",") })}>
                Add column
              </a>
            )}
          </li>
        ))}
      </ul>
    </section>
  );
}
