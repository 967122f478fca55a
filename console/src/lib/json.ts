/** Laying out more would block the page. */
export const DEPTH_MAX = 32;
export const LINES_MAX = 10_000;
const TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

/** `number` would round an integer beyond 2^53. */
export type Exact = number | bigint;

declare global {
  interface JSON {
    rawJSON: (text: string) => unknown;
  }
}

/** The integers that `parse` has had to round, by the object that has them and their key there. */
const unrounded = new WeakMap<object, Map<string, bigint>>();

/** Like `JSON.parse`, but keeps every digit of large integers for `exact` and `stringify`. */
export function parse(json: string): unknown {
  if (!/\d{16}/.test(json)) return JSON.parse(json);
  return JSON.parse(json, function (this: object, key: string, value: unknown, context?: { source?: string }) {
    const source = context?.source ?? "";
    if (typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(source)) {
      unrounded.set(this, (unrounded.get(this) ?? new Map<string, bigint>()).set(key, BigInt(source)));
    }
    return value;
  });
}

/** A number of an object from `parse`, as the JSON had it. */
export const exact = <K extends string>(holder: Record<K, number>, key: K): Exact =>
  unrounded.get(holder)?.get(key) ?? holder[key];

/** The reverse of `parse`. */
export function stringify(parsed: object): string {
  return JSON.stringify(parsed, function (this: object, key: string, value: unknown) {
    const integer = unrounded.get(this)?.get(key);
    return integer === undefined ? value : JSON.rawJSON(String(integer));
  });
}

export interface Token {
  text: string;
  kind?: "key" | "string" | "literal";
}

export function isJson(text: string): boolean {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Whether valid JSON is within the limits of `indent`. */
export function isIndentable(json: string): boolean {
  let [depth, lines] = [0, 1];
  for (const text of json.match(TOKEN) ?? []) {
    const step = text === "{" || text === "[" ? 1 : text === "}" || text === "]" ? -1 : 0;
    depth += step;
    if (step !== 0 || text === ",") lines += 1;
    if (depth > DEPTH_MAX || lines > LINES_MAX) return false;
  }
  return true;
}

/** Indents valid JSON token by token: parsing it would round 64-bit numbers and drop repeated keys. */
export function indent(json: string): Token[] {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(depth)}`;
  const words: string[] = json.match(TOKEN) ?? [];
  return words.map((text, index): Token => {
    if (text === "{" || text === "[") {
      depth += 1;
      return { text: text + newline() };
    }
    if (text === "}" || text === "]") {
      depth -= 1;
      return { text: newline() + text };
    }
    if (text === ",") return { text: text + newline() };
    if (text === ":") return { text: ": " };
    if (text.startsWith('"')) return { text, kind: words[index + 1] === ":" ? "key" : "string" };
    return { text, kind: "literal" };
  });
}
