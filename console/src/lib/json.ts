/** Deeper levels are not indented further, or `[[[[…` would grow with the square of its length. */
const INDENT_MAX = 16;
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

/** Indents valid JSON token by token: parsing it would round 64-bit numbers and drop repeated keys. */
export function indent(json: string): Token[] {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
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
