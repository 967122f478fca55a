import type { ComponentChildren } from "preact";

import { count } from "../lib/format";
import { Change, type Outcome, type Question } from "./dialog";
import type { Fields } from "./form";
import { Notice } from "./notices";
import { type Column, Table } from "./table";

const ROWS_MAX = 20;

interface PreviewedProps<B, R> {
  label: string;
  title?: string;
  kind?: "danger" | "small";
  /** The submit button before the dry run, and after it. */
  steps: [string, string];
  body: (fields: Fields) => B;
  /** The real change also gets the result of its dry run. */
  send: (body: B & { dry_run: boolean }, previewed?: R) => Promise<R>;
  /** For a request that cannot name what was previewed: the change is made only if a second dry run finds the same. */
  isRechecked?: boolean;
  /** What the user must see first. With null the change is made at once. */
  preview: (result: R) => ComponentChildren;
  done: (result: R) => ComponentChildren;
  children: ComponentChildren;
}

/** A change that begins with a dry run. Any edit asks for another. */
export function Previewed<B extends object, R>(props: PreviewedProps<B, R>) {
  const { label, title, kind, steps } = props;

  const apply = async (body: B, previewed: R): Promise<Outcome> => ({
    done: props.done(await props.send({ ...body, dry_run: false }, previewed)),
  });
  const question = (body: B, previewed: R, ask: ComponentChildren): Question => ({
    ask,
    submit: steps[1],
    confirm: async () => {
      const present = props.isRechecked ? await props.send({ ...body, dry_run: true }) : previewed;
      if (JSON.stringify(present) === JSON.stringify(previewed)) return apply(body, previewed);

      const again = (
        <>
          <Notice tone="warn">Nothing was changed, because the preview no longer holds. This is the new one.</Notice>
          {props.preview(present)}
        </>
      );
      return question(body, present, again);
    },
  });
  const run = async (fields: Fields) => {
    const body = props.body(fields);
    const previewed = await props.send({ ...body, dry_run: true });
    const ask = props.preview(previewed);
    return ask === null ? apply(body, previewed) : question(body, previewed, ask);
  };

  return (
    <Change label={label} title={title} kind={kind} submit={steps[0]} run={run}>
      {props.children}
    </Change>
  );
}

/** The start of what a dry run has found, by partition. */
export function Affected<T extends { partition: number; topic?: string }>(props: {
  label: string;
  items: T[];
  columns: Column<T>[];
}) {
  const { label, items, columns } = props;
  return (
    <div class="card">
      <Table
        label={label}
        items={items.slice(0, ROWS_MAX)}
        id={(it) => `${it.topic ?? ""}-${it.partition}`}
        columns={columns}
      />
      {items.length > ROWS_MAX && <p class="pager">and {count(items.length - ROWS_MAX)} more</p>}
    </div>
  );
}
