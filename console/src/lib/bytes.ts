import type { Binary } from "../api/types";

export function bytesOf(content: Binary): Uint8Array<ArrayBuffer> {
  if ("text" in content) return new TextEncoder().encode(content.text);
  return Uint8Array.from(atob(content.base64), (character) => character.charCodeAt(0));
}

export const base64Of = (text: string) =>
  btoa(Array.from(bytesOf({ text }), (byte) => String.fromCharCode(byte)).join(""));

/** Invalid UTF-8 becomes U+FFFD. A character that the cut has split is left out. */
export function decode(bytes: Uint8Array, isCut: boolean): string {
  return new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes, { stream: isCut });
}

/** Whether decoded bytes read better as text than as hex: a few control characters are fine. */
export function isText(text: string): boolean {
  const controls = text.match(/[^\P{Cc}\n\r\t]/gu)?.length ?? 0;
  return !text.includes("\ufffd") && controls * 4 <= text.length;
}

export function hex(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
}

export function hexDump(bytes: Uint8Array): string {
  const width = 8;
  const printable = (byte: number) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : ".");
  const lines = Array.from({ length: Math.ceil(bytes.length / width) }, (_, index) => {
    const row = bytes.subarray(index * width, (index + 1) * width);
    const offset = (index * width).toString(16).padStart(4, "0");
    return `${offset}  ${hex(row).padEnd(width * 3)} ${Array.from(row, printable).join("")}`;
  });
  return lines.join("\n");
}

export function fromHex(text: string): Binary {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Error("Hex needs pairs of digits, such as 00 ff 1a.");
  return { base64: btoa(digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16)))) };
}

export function download(name: string, content: Binary | Blob): void {
  const part = content instanceof Blob ? content : bytesOf(content);
  const anchor = document.createElement("a");
  anchor.href = URL.createObjectURL(new Blob([part], { type: "application/octet-stream" }));
  anchor.download = name;
  anchor.click();
  setTimeout(() => URL.revokeObjectURL(anchor.href), 60_000);
}
