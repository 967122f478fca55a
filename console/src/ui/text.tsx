// Text that somebody else chose. All of it passes through here.

import type { ComponentChildren } from "preact";

import type { Binary } from "../api/types";
import { bytesOf, decode, hex, isText } from "../lib/bytes";
import { NONE } from "../lib/format";

/** Controls, bidi overrides, invisible format characters and line separators. */
const HIDDEN = /([\p{C}\p{Zl}\p{Zp}]+)/u;
const HIDDEN_IN_BLOCK = /((?:(?![\n\t])[\p{C}\p{Zl}\p{Zp}])+)/u;
const NAMED: Partial<Record<string, string>> = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

function escape(character: string): string {
  const code = (character.codePointAt(0) ?? 0).toString(16);
  return NAMED[character] ?? (code.length <= 2 ? `\\x${code.padStart(2, "0")}` : `\\u{${code}}`);
}

/** Marks escapes, so that they differ from a backslash in the text. A block keeps its lines and tabs. */
export function escaped(text: string, isBlock = false): ComponentChildren[] {
  const parts = text.split(isBlock ? HIDDEN_IN_BLOCK : HIDDEN);
  return parts.map((part, index) =>
    index % 2 ? <span class="escape">{Array.from(part, escape).join("")}</span> : part,
  );
}

export function Text({ of, max = 120 }: { of: string | null; max?: number }) {
  if (of === null) return <span class="faint none">{NONE}</span>;
  if (of === "") return <span class="faint">(empty)</span>;
  const isCut = of.length > max;
  const shown = isCut ? of.slice(0, max).replace(/[\ud800-\udbff]$/, "") : of;
  return (
    <bdi dir="ltr" class="text">
      {escaped(shown)}
      {isCut && "…"}
    </bdi>
  );
}

export function Code(props: { of: string | null; max?: number }) {
  return (
    <span class="mono">
      <Text {...props} />
    </span>
  );
}

/** A key, header or value on one line: text if it is that, else hex. */
export function Bytes({ of, max = 120 }: { of: (Binary & { truncated?: boolean }) | null; max?: number }) {
  if (of === null) return <span class="faint">(null)</span>;
  const isCut = of.truncated ?? false;
  const more = isCut ? "…" : "";
  if ("text" in of) return <Code of={of.text + more} max={max} />;
  const bytes = bytesOf(of);
  const text = decode(bytes, isCut);
  if (isText(text)) return <Code of={text + more} max={max} />;
  return (
    <>
      <span class="escape">hex</span> <Code of={hex(bytes.subarray(0, max)) + more} max={max} />
    </>
  );
}
