import type { ComponentChildren } from "preact";
import { useRef } from "preact/hooks";

import { isDenial, session, UnknownOutcome } from "../api/client";
import type { Unreachable } from "../api/types";
import { legend } from "../lib/commands";
import { link } from "../lib/router";
import { Store, useStore } from "../lib/store";
import { Text } from "./text";

const TOAST_MS = 6_000;

export type Tone = "good" | "warn" | "bad" | "kafka" | "mqtt" | "plain";

export function Badge({ tone = "plain", children }: { tone?: Tone; children: ComponentChildren }) {
  return <span class={`badge ${tone}`}>{children}</span>;
}

export function Notice({ tone, children }: { tone: Tone; children: ComponentChildren }) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {children}
    </div>
  );
}

export function Failure({ error, isStale = false }: { error?: Error; isStale?: boolean }) {
  if (!error) return null;
  const isDenied = isDenial(error);
  const hasLink = isDenied && !!session.value;
  return (
    <Notice tone="bad">
      {isDenied && <strong>Denied: </strong>}
      {error instanceof UnknownOutcome && <strong>The outcome is unknown: </strong>}
      <Text of={error.message} max={600} />
      {(isStale || hasLink) && !/[.?!]$/.test(error.message) && "."}
      {isStale && <span> What is shown may be out of date.</span>}
      {hasLink && (
        <>
          {" "}
          <a href={link("/denials")}>Why was this denied?</a>
        </>
      )}
    </Notice>
  );
}

export function Warnings({ of: warnings }: { of: string[] }) {
  return (
    <>
      {warnings.map((warning) => (
        <Notice key={warning} tone="warn">
          Warning: <Text of={warning} max={600} />
        </Notice>
      ))}
    </>
  );
}

export function Missing({ nodes }: { nodes?: Unreachable[] }) {
  if (!nodes?.length) return null;
  return (
    <Notice tone="warn">
      <strong>This is incomplete.</strong>
      {nodes.map(({ node, error }) => (
        <div key={node}>
          Node {node} is unreachable: <Text of={error.replace(/^node is unreachable: /, "")} max={300} />
        </div>
      ))}
    </Notice>
  );
}

export const Loading = () => <p class="loading">Loading…</p>;

/** What to try on a page that has nothing to show. */
export function Empty({ title, command, children }: { title: string; command?: string; children?: ComponentChildren }) {
  const hint = command && legend(command);
  return (
    <div class="empty">
      <p class="empty-title">{title}</p>
      {children && <p>{children}</p>}
      {command && <Copyable text={command} />}
      {hint && <p>{hint}</p>}
    </div>
  );
}

export const NoMatch = ({ hint }: { hint: string }) => <Empty title="Nothing matches">{hint}</Empty>;

export function Copyable({ text }: { text: string }) {
  const code = useRef<HTMLElement>(null);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      toast.set("Copied.");
    } catch {
      // Browsers offer the clipboard only over HTTPS and on loopback.
      if (code.current) getSelection()?.selectAllChildren(code.current);
      toast.set("Selected: press Ctrl+C to copy.");
    }
  };
  return (
    <div class="copyable">
      <code ref={code}>{text}</code>
      <button type="button" class="small" onClick={() => void copy()}>
        Copy
      </button>
    </div>
  );
}

export const toast = new Store<ComponentChildren>(null);

// The timer restarts with each toast. An effect would run only after the next paint, and never for a repeated text.
let toastTimer: number | undefined;
toast.listeners.add((content) => {
  clearTimeout(toastTimer);
  if (content) toastTimer = setTimeout(() => toast.set(null), TOAST_MS);
});

export function Toast() {
  const content = useStore(toast);
  return (
    <div class="toasts" role="status">
      {content && <div class="toast">{content}</div>}
    </div>
  );
}
