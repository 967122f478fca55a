// The dialog of a `Change`: its form, its questions, the request in flight, and the result.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";

import { lapsed, session, UnknownOutcome } from "../api/client";
import { revision } from "../api/hooks";
import { useStore } from "../lib/store";
import {
  type ChangeProps,
  Dialog,
  focusHeading,
  type OpenChange,
  openChange,
  type Outcome,
  type Question,
  type Shown,
  useLock,
} from "./dialog";
import { type Fields, onFields, useAction } from "./form";
import { Failure, Notice, toast } from "./notices";
import { Text } from "./text";

const close = () => openChange.set(null);

const isDangerous = ({ kind }: ChangeProps) => kind === "danger" || kind === "row";

/** Takes the focus from the field or the button, so that a second Enter does not pass the step unread. */
function Step({ children }: { children: ComponentChildren }) {
  const element = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => element.current?.focus(), []);
  return (
    <div class="form step" tabIndex={-1} ref={element}>
      {children}
    </div>
  );
}

/** Asks before a change is repeated that may have been made. */
function afterUnknown(error: UnknownOutcome, props: ChangeProps, repeat: () => Promise<Outcome>): Question {
  const doubt = props.isPublish
    ? "The message may have been sent, and would then arrive twice if you send it again."
    : "The change may have been made. Check that before you repeat it.";
  const ask = (
    <Notice tone="bad">
      <strong>The outcome is unknown.</strong> {doubt} {props.ifUnknown}
      <div>
        <Text of={error.message} max={600} />
      </div>
    </Notice>
  );
  return { ask, submit: props.isPublish ? "Send again" : "Repeat", confirm: repeat };
}

/** Closes the dialog when the user goes to another place or the login ends, unless it `isNeeded`. */
function useDismissal(isNeeded: boolean) {
  useLayoutEffect(() => {
    if (isNeeded) return;
    addEventListener("hashchange", close);
    lapsed.listeners.add(close);
    return () => {
      removeEventListener("hashchange", close);
      lapsed.listeners.delete(close);
    };
  }, [isNeeded]);
}

/** Leads from the fields through any questions to the result. */
function useSteps(props: ChangeProps) {
  const action = useAction();
  const [question, setQuestion] = useState<Question & { fields: Fields; number: number }>();
  const [shown, setShown] = useState<Shown>();
  const edits = useRef(0);

  const finish = (outcome: Exclude<Outcome, Question>) => {
    revision.set(revision.value + 1);
    if ("show" in outcome) {
      setShown(outcome);
      return;
    }

    toast.set(outcome.done);
    close();
    // The button that had the focus is about to go.
    if (isDangerous(props)) setTimeout(focusHeading);
  };
  const take = async (step: () => Promise<Outcome>, fields: Fields) => {
    const editsBefore = edits.current;
    const number = (question?.number ?? 0) + 1;
    let outcome;
    try {
      outcome = await step();
    } catch (error) {
      if (!(error instanceof UnknownOutcome)) throw error;
      revision.set(revision.value + 1);
      // A repetition must not differ from the fields on the screen.
      if (edits.current !== editsBefore) throw error;
      outcome = afterUnknown(error, props, step);
    }

    if (!("ask" in outcome)) finish(outcome);
    else if (edits.current === editsBefore) setQuestion({ ...outcome, fields, number });
  };

  return {
    action,
    question,
    shown,
    submit: (fields: Fields) => {
      if (!question) action.run(() => take(() => props.run(fields), fields), fields);
    },
    confirm: () => {
      if (question) action.run(() => take(question.confirm, question.fields), question.fields);
    },
    onEdit: () => {
      edits.current += 1;
      setQuestion(undefined);
    },
  };
}

function Result({ of: { show } }: { of: Shown }) {
  return (
    <div class="form">
      <Step>{show}</Step>
      <div class="actions">
        <button type="button" class="primary" onClick={close}>
          Done
        </button>
      </div>
    </div>
  );
}

function ChangeForm({ props, isOrphan }: OpenChange) {
  const { action, question, shown, submit, confirm, onEdit } = useSteps(props);
  const form = useRef<HTMLFormElement>(null);
  const isBusy = !!action.isBusy;
  useLock(isBusy || !!shown?.isOnlyCopy);
  useDismissal(isBusy || !!shown);
  if (shown) return <Result of={shown} />;

  // Without fields, a dialog only confirms a state of the page, which no longer holds.
  const isVoid = isOrphan && !isBusy && !form.current?.querySelector(".field");
  const style = isDangerous(props) ? "destructive" : "primary";
  return (
    <form class="form" ref={form} onSubmit={onFields(submit)} onInput={onEdit}>
      {session.value?.may_alter === false && !props.isPublish && !action.error && (
        <Notice tone="warn">Changes need Alter on Cluster, which you did not have when you logged in.</Notice>
      )}
      {props.children}
      {question && <Step key={question.number}>{question.ask}</Step>}
      {isOrphan && !isBusy && <Notice tone="warn">The subject of this dialog has changed or is gone.</Notice>}
      <Failure error={action.error} />
      <div class="actions">
        <button type="button" class="cancel" disabled={isBusy} onClick={close}>
          Cancel
        </button>
        {!isVoid && !question && (
          <button class={style} aria-disabled={isBusy}>
            {props.submit ?? props.label}
          </button>
        )}
        {!isVoid && question && (
          <button type="button" class={style} aria-disabled={isBusy} onClick={confirm}>
            {question.submit}
          </button>
        )}
      </div>
    </form>
  );
}

/** The dialog of the `Change` that the user has opened, if any. */
export function ChangeDialog() {
  const open = useStore(openChange);
  if (!open) return null;
  return (
    <Dialog key={open.opener} title={open.props.title ?? open.props.label} onClose={close}>
      <ChangeForm {...open} />
    </Dialog>
  );
}
