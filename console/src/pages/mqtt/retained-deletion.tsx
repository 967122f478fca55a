// Deletes the retained messages that a filter matches, after the user has seen their count.

import { change } from "../../api/client";
import type { Changed } from "../../api/types";
import { count, plural } from "../../lib/format";
import { Change, type Outcome } from "../../ui/dialog";
import { type Fields, Input } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { Code } from "../../ui/text";

type Deletion = Changed<"/mqtt/retained/delete-matching">;

const messages = (number: number) => plural(number, "retained message");

function Preview({ of: counted }: { of: Deletion }) {
  const unnamed = counted.messages - counted.examples.length;
  return (
    <>
      <Notice tone="warn">
        <strong>This deletes {messages(counted.messages)}.</strong> Subscribers get an empty message for each. A message
        that is published from now on stays.
      </Notice>
      <div>
        {counted.examples.map((topic) => (
          <div key={topic}>
            <Code of={topic} />
          </div>
        ))}
        {unnamed > 0 && <div class="faint">and {count(unnamed)} more</div>}
      </div>
      {counted.denied > 0 && <p>It keeps {messages(counted.denied)} that you may not delete.</p>}
    </>
  );
}

async function remove(filter: string, counted: Deletion): Promise<Outcome> {
  let deleted = 0;
  let { plan } = counted;
  while (plan !== null) {
    const part = await change("/mqtt/retained/delete-matching", { filter, plan });
    deleted += part.messages;
    plan = part.plan;
  }

  if (deleted === counted.messages) return { done: `Deleted ${messages(deleted)}.` };
  return {
    show: (
      <p>
        Deleted {count(deleted)} of {messages(counted.messages)}. The rest were replaced or deleted after the count.
      </p>
    ),
  };
}

async function preview(fields: Fields): Promise<Outcome> {
  const filter = fields.text("filter");
  const counted = await change("/mqtt/retained/delete-matching", { filter, dry_run: true });
  if (counted.messages === 0) {
    const isDenied = counted.denied > 0;
    throw new Error(isDenied ? `You may not delete the ${messages(counted.denied)}.` : "No retained message matches.");
  }

  return {
    ask: <Preview of={counted} />,
    submit: `Delete ${count(counted.messages)}`,
    confirm: () => remove(filter, counted),
  };
}

export function DeleteMatching({ filter }: { filter?: string }) {
  return (
    <Change label="Delete by filter" title="Delete retained messages" submit="Count" kind="danger" run={preview}>
      <Input
        label="Filter"
        name="filter"
        initial={filter}
        placeholder="sensors/hall/#"
        hint="+ is one level, and # is a topic with all levels below it."
        required
      />
    </Change>
  );
}
