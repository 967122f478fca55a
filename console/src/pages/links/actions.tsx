// The buttons that change an existing link.

import { change, read } from "../../api/client";
import type { Link } from "../../api/types";
import { go } from "../../lib/router";
import { Change } from "../../ui/dialog";
import { Check, type Fields } from "../../ui/form";
import { Code, Text } from "../../ui/text";

export function PauseOrResume({ of: { name, state }, kind }: { of: Link; kind?: "small" }) {
  const isPaused = state === "paused";
  const run = async () => {
    await change(isPaused ? "/links/resume" : "/links/pause", { name });
    return { done: isPaused ? "Resumed the link." : "Paused the link." };
  };
  const label = isPaused ? "Resume" : "Pause";
  return (
    <Change key={label} label={label} title={`${label} link`} icon={isPaused ? "play" : "pause"} kind={kind} run={run}>
      <p>
        <strong>
          <Text of={name} />
        </strong>{" "}
        {isPaused
          ? "connects again, and goes on where it stopped."
          : "disconnects and keeps its position. Messages wait for as long as their topics retain them."}
      </p>
    </Change>
  );
}

/** Without `topic`, the link sends the set-aside messages of all topics. */
export function Retry({ name, topic }: { name: string; topic?: string }) {
  const run = async () => {
    await change("/links/retry", { name, topic });
    return { done: "The link is sending the set-aside messages." };
  };
  return (
    <Change label={topic === undefined ? "Retry all" : "Retry"} submit="Retry" kind="small" run={run}>
      <p>
        This sends the set-aside messages of {topic === undefined ? "all topics" : <Code of={topic} />} in order. If the
        remote rejects a message again, its topic stays set aside.
      </p>
    </Change>
  );
}

export function SkipSetAside({ name, topic }: { name: string; topic: string }) {
  const run = async (fields: Fields) => {
    await change("/links/skip", { name, topic, all: fields.isChecked("all") });
    return { done: fields.isChecked("all") ? "Deleted the messages." : "Deleted the first message." };
  };
  return (
    <Change label="Skip" title="Skip set-aside messages" kind="row" run={run}>
      <p>
        This deletes the first set-aside message of <Code of={topic} />, and retries the others. The remote never gets a
        deleted message.
      </p>
      <Check label="Delete all set-aside messages of this topic" name="all" />
    </Change>
  );
}

export function SkipBlocked({ name, record }: { name: string; record: string }) {
  const run = async () => {
    // The page may be some seconds old.
    const { blocked_record } = await read("/links/show", { name });
    if (blocked_record !== record) throw new Error("The link has moved on in the meantime, so nothing was skipped.");

    await change("/links/skip", { name });
    return { done: "Skipped the record." };
  };
  // The key withdraws the dialog's button when the link moves on to a record that the user has not seen.
  return (
    <Change key={record} label="Skip record" submit="Skip" kind="danger" run={run}>
      <p>
        The link passes <Text of={record} max={300} />, and never copies that record.
      </p>
    </Change>
  );
}

export function Remove({ name }: { name: string }) {
  const run = async () => {
    await change("/links/remove", { name });
    go("/links");
    return { done: "Removed the link." };
  };
  return (
    <Change label="Remove" title="Remove link" kind="danger" run={run}>
      <p>
        This removes{" "}
        <strong>
          <Text of={name} />
        </strong>{" "}
        with its position and its set-aside messages. Messages that the link has not sent yet do not reach the remote.
      </p>
    </Change>
  );
}
