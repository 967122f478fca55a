import { type ComponentChildren, createContext } from "preact";
import { useContext, useId, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";

import { useLeaving } from "../lib/leaving";
import { Store } from "../lib/store";
import type { Fields } from "./form";
import { Icon, type IconName } from "./icon";

export const focusHeading = () => document.querySelector("h1")?.focus();

const SetLocked = createContext<(isLocked: boolean) => void>(() => undefined);

/** While `isLocked`, the user cannot close the surrounding dialog, and the browser asks before the tab closes. */
export function useLock(isLocked: boolean): void {
  const setLocked = useContext(SetLocked);
  useLeaving(isLocked);
  useLayoutEffect(() => {
    setLocked(isLocked);
    return () => setLocked(false);
  }, [isLocked, setLocked]);
}

/** A held key would confirm each step of a dialog before the user has seen it. */
function ignoreHeldKey(event: KeyboardEvent) {
  if (!event.repeat || event.target instanceof HTMLTextAreaElement) return;
  if (event.key === "Enter" || (event.key === " " && event.target instanceof HTMLButtonElement)) event.preventDefault();
}

/** So would the second click of a double click. */
function ignoreSecondClick(event: MouseEvent) {
  if (event.detail < 2 || !(event.target instanceof Element) || !event.target.closest(".actions button")) return;
  event.preventDefault();
  event.stopPropagation();
}

/** Modal while it is rendered. The browser keeps the focus inside, and Escape closes it unless it is locked. */
export function Dialog({
  title,
  onClose,
  children,
}: {
  title: string;
  onClose: () => void;
  children: ComponentChildren;
}) {
  const element = useRef<HTMLDialogElement>(null);
  const [isLocked, setLocked] = useState(false);
  const id = useId();
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    dialog?.querySelector<HTMLElement>(".field :is(input, textarea, select), .cancel")?.focus();
    return () => dialog?.close();
  }, []);

  const onKeyDown = (event: KeyboardEvent) => {
    if (isLocked && event.key === "Escape") event.preventDefault();
    ignoreHeldKey(event);
  };
  // A browser also closes a dialog without a key, as for a phone's back gesture.
  const onClosed = () => {
    if (!element.current?.isConnected) return;
    if (isLocked) element.current.showModal();
    else onClose();
  };
  return (
    <dialog
      ref={element}
      aria-labelledby={id}
      onClose={onClosed}
      onKeyDown={onKeyDown}
      onClickCapture={ignoreSecondClick}
    >
      <div class="dialog-head">
        <h2 id={id}>{title}</h2>
        <button type="button" class="quiet" aria-label="Close" disabled={isLocked} onClick={onClose}>
          <Icon name="close" />
        </button>
      </div>
      <SetLocked.Provider value={setLocked}>{children}</SetLocked.Provider>
    </dialog>
  );
}

/** A step that the user must see before the change. `confirm` runs on its button `submit`. Any edit withdraws it. */
export interface Question {
  ask: ComponentChildren;
  submit: string;
  confirm: () => Promise<Outcome>;
}

/** A result that replaces the form. Only its button closes one that `isOnlyCopy`, such as a generated password. */
export interface Shown {
  show: ComponentChildren;
  isOnlyCopy?: boolean;
}

/** `done` closes the dialog with a message. */
export type Outcome = { done: ComponentChildren } | Shown | Question;

export interface ChangeProps {
  /** Of the button that opens the dialog. */
  label: string;
  title?: string;
  submit?: string;
  icon?: IconName;
  /** A `row` button removes its row. */
  kind?: "primary" | "danger" | "row" | "small";
  run: (fields: Fields) => Promise<Outcome>;
  onOpen?: () => void;
  /** Whether Write on the topic is enough. */
  isPublish?: boolean;
  /** What else the user must know if the change's answer is lost. */
  ifUnknown?: string;
  children: ComponentChildren;
}

export interface OpenChange {
  /** Identifies the button that has opened the dialog. */
  opener: symbol;
  props: ChangeProps;
  /** Whether the button has left the page. `props` are then its last ones. */
  isOrphan: boolean;
}

/** The dialog is rendered outside the page, so that its text and its result outlive a row, a page or a login. */
export const openChange = new Store<OpenChange | null>(null);

/** A button that asks in a dialog, and then changes something. */
export function Change(props: ChangeProps) {
  // With another label it is another button, so an open "Protect" never turns into "Unprotect".
  const opener = useMemo(() => Symbol(props.label), [props.label]);
  useLayoutEffect(() => {
    if (openChange.value?.opener === opener) openChange.set({ opener, props, isOrphan: false });
  }, [opener, props]);
  useLayoutEffect(
    () => () => {
      if (openChange.value?.opener === opener) openChange.set({ ...openChange.value, isOrphan: true });
    },
    [opener],
  );

  const open = () => {
    props.onOpen?.();
    openChange.set({ opener, props, isOrphan: false });
  };
  return (
    <button type="button" class={props.kind} aria-haspopup="dialog" onClick={open}>
      {props.icon && <Icon name={props.icon} />}
      {props.label}
    </button>
  );
}
