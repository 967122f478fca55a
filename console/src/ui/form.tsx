import type { ComponentChildren, TargetedEvent } from "preact";
import { useEffect, useId, useLayoutEffect, useRef, useState } from "preact/hooks";

import { ApiError } from "../api/client";
import { asError } from "../api/hooks";
import { amend, useParameter } from "../lib/router";
import { Icon } from "./icon";
import { inFormWords, labelsOf } from "./wording";

const SEARCH_DELAY_MS = 200;

/** What a form holds, by the names of its fields. */
export class Fields {
  constructor(
    private readonly data = new FormData(),
    readonly labels = new Map<string, string>(),
  ) {}

  text(name: string): string {
    const value = this.data.get(name);
    return typeof value === "string" ? value : "";
  }

  optional(name: string): string | undefined {
    return this.text(name) || undefined;
  }

  number(name: string): number | undefined {
    return this.text(name) ? Number(this.text(name)) : undefined;
  }

  file(name: string): File | undefined {
    const value = this.data.get(name);
    return value instanceof File ? value : undefined;
  }

  /** The chosen files of a field that takes several. */
  files(name: string): File[] {
    return this.data.getAll(name).filter((value): value is File => value instanceof File && value.name !== "");
  }

  isChecked(name: string): boolean {
    return this.data.has(name);
  }

  /** The lines that are not blank. */
  lines(name: string): string[] {
    return this.text(name)
      .split("\n")
      .filter((line) => line.trim());
  }

  /** Lines of `name=value`. */
  pairs(name: string): [string, string][] {
    return this.lines(name).map((line) => {
      const at = line.indexOf("=");
      if (at < 0) throw new Error(`Expected name=value, found: ${line}`);
      return [line.slice(0, at).trim(), line.slice(at + 1)];
    });
  }
}

export function onFields(handle: (fields: Fields) => unknown) {
  return (event: TargetedEvent<HTMLFormElement>) => {
    event.preventDefault();
    handle(new Fields(new FormData(event.currentTarget), labelsOf(event.currentTarget)));
  };
}

/** Runs one action at a time, and keeps its error. With the `fields` of a form, the error names them by their labels. */
export function useAction() {
  const [state, setState] = useState<{ isBusy?: boolean; error?: Error }>({});
  const run = (action: () => Promise<void>, fields?: Fields) => {
    if (state.isBusy) return;
    setState({ isBusy: true });
    action().then(
      () => setState({}),
      (thrown: unknown) => {
        const error = asError(thrown);
        if (fields && error instanceof ApiError) error.message = inFormWords(error.message, fields.labels);
        setState({ error });
      },
    );
  };
  return { ...state, run };
}

interface FieldProps {
  label: string;
  name: string;
  /** The names that the node's errors have for the field, if they differ from `name`: an option, or a key of the API. */
  aliases?: string;
  hint?: string;
  initial?: string;
  required?: boolean;
  placeholder?: string;
}

function useField({ label, hint, name, aliases, required }: FieldProps) {
  const id = useId();
  const wrap = (control: ComponentChildren) => (
    <div class="field" data-name={name}>
      <label for={id}>{label}</label>
      {control}
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
  return { wrap, shared: { id, name, required, "data-aliases": aliases, "aria-describedby": hint && `${id}-hint` } };
}

interface InputProps extends FieldProps {
  kind?: "number" | "password" | "time" | "file" | "files";
  autocomplete?: "username" | "current-password" | "new-password";
  suggestions?: string[];
  onInput?: (value: string) => void;
}

const KINDS = {
  text: { type: "text" },
  password: { type: "password" },
  number: { type: "number", min: 0, max: Number.MAX_SAFE_INTEGER },
  time: { type: "datetime-local", step: 1 },
  file: { type: "file" },
  files: { type: "file", multiple: true },
} as const;

export function Input(props: InputProps) {
  const { wrap, shared } = useField(props);
  const list = props.suggestions && `${shared.id}-list`;
  return wrap(
    <>
      <input
        {...shared}
        {...KINDS[props.kind ?? "text"]}
        {...(list && { list })}
        defaultValue={props.initial}
        placeholder={props.placeholder}
        autocomplete={props.autocomplete ?? "off"}
        autocapitalize="off"
        spellcheck={false}
        onInput={(event) => props.onInput?.(event.currentTarget.value)}
      />
      {list && (
        <datalist id={list}>
          {props.suggestions?.map((value) => (
            <option key={value} value={value} />
          ))}
        </datalist>
      )}
    </>,
  );
}

export function Lines(props: FieldProps & { rows: number }) {
  const { wrap, shared } = useField(props);
  const { rows, initial, placeholder } = props;
  return wrap(<textarea {...shared} rows={rows} defaultValue={initial} placeholder={placeholder} spellcheck={false} />);
}

/** `options` are values, or values with their labels. */
export function Select(
  props: FieldProps & { options: (string | [string, string])[]; onChange?: (value: string) => void },
) {
  const { wrap, shared } = useField(props);
  const options = props.options.map((option) => (typeof option === "string" ? [option, option] : option));
  const [chosen, setChosen] = useState(props.initial);
  const choose = (value: string) => {
    setChosen(value);
    props.onChange?.(value);
  };
  const [value] = options.find(([one]) => one === chosen) ?? options[0] ?? [];
  return wrap(
    <select {...shared} value={value} onChange={(event) => choose(event.currentTarget.value)}>
      {options.map(([one, label]) => (
        <option key={one} value={one}>
          {label}
        </option>
      ))}
    </select>,
  );
}

export function Check(props: { label: string; name: string; initial?: boolean; onChange?: (on: boolean) => void }) {
  const { label, name, initial, onChange } = props;
  return (
    <label class="check">
      <input
        type="checkbox"
        name={name}
        defaultChecked={initial}
        onChange={(event) => onChange?.(event.currentTarget.checked)}
      />
      {label}
    </label>
  );
}

interface ChoiceProps<T> {
  label: string;
  value: T;
  options: [T, string][];
  onChange: (value: T) => void;
}

/** Radio buttons that look like a switch. */
export function Choice<T extends string>({ label, value, options, onChange }: ChoiceProps<T>) {
  const name = useId();
  return (
    <div class="choice" role="radiogroup" aria-label={label}>
      {options.map(([one, text]) => (
        <label key={one}>
          <input type="radio" name={name} checked={one === value} onChange={() => onChange(one)} />
          {text}
        </label>
      ))}
    </div>
  );
}

/** Edits a parameter of the place as the user types, so that a search can be linked to. */
export function Search(props: { label: string; name?: string; placeholder?: string }) {
  const { label, name = "search", placeholder = label } = props;
  const wanted = useParameter(name) ?? "";
  const [text, setText] = useState(wanted);
  const sent = useRef(wanted);
  useLayoutEffect(() => {
    if (wanted !== sent.current) setText((sent.current = wanted));
  }, [wanted]);
  useEffect(() => {
    if (text === sent.current) return;
    const timer = setTimeout(() => amend({ [name]: (sent.current = text) || undefined }), SEARCH_DELAY_MS);
    return () => clearTimeout(timer);
  }, [name, text]);
  return (
    <div class="search">
      <Icon name="search" />
      <input
        type="search"
        aria-label={label}
        placeholder={placeholder}
        value={text}
        spellcheck={false}
        onInput={(event) => setText(event.currentTarget.value)}
      />
    </div>
  );
}
