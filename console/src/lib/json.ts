/** Laying out more would block the page. */
export const DEPTH_MAX = 32;
export const LINES_MAX = 10_000;
const TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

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
