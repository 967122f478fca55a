import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";

import { Dialog } from "./dialog";

interface HeadingProps {
  title: ComponentChildren;
  about?: ComponentChildren;
  /** The name and link of the list that the page belongs to. */
  parent?: [string, string];
  children?: ComponentChildren;
}

export function Heading({ title, about, parent, children }: HeadingProps) {
  return (
    <header class="heading">
      <div>
        {parent && (
          <a class="parent" href={parent[1]}>
            {parent[0]}
          </a>
        )}
        <h1 tabIndex={-1}>{title}</h1>
        {about && <p>{about}</p>}
      </div>
      {children && <div class="actions">{children}</div>}
    </header>
  );
}

export function Card({
  title,
  tools,
  children,
}: {
  title?: string;
  tools?: ComponentChildren;
  children: ComponentChildren;
}) {
  return (
    <section class="card">
      {(title ?? tools) && (
        <div class="card-head">
          {title && <h2>{title}</h2>}
          {tools}
        </div>
      )}
      {children}
    </section>
  );
}

export type Pair = [name: ComponentChildren, value: ComponentChildren];

function Pairs({ kind, of }: { kind: string; of: (Pair | false | null)[] }) {
  const pairs = of.filter((pair) => !!pair);
  return (
    <dl class={kind}>
      {pairs.map(([name, value], index) => (
        <div key={index}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

export const Facts = ({ of }: { of: (Pair | false | null)[] }) => <Pairs kind="facts" of={of} />;
export const Figures = ({ of }: { of: (Pair | false | null)[] }) => <Pairs kind="figures" of={of} />;

interface TabsProps<Name> {
  current: Name;
  names: Name[];
  href: (name: Name) => string;
  /** Without it, a tab shows its name. */
  label?: (name: Name) => ComponentChildren;
}

export function Tabs<Name extends string>({ current, names, href, label }: TabsProps<Name>) {
  return (
    <nav class="tabs" aria-label="Sections">
      {names.map((name) => (
        <a key={name} href={href(name)} aria-current={name === current && "page"}>
          {label?.(name) ?? name}
        </a>
      ))}
    </nav>
  );
}

const wide = matchMedia("(min-width: 1180px)");

interface SplitProps {
  title: string;
  detail: ComponentChildren;
  /** Whether the user has asked for the detail. */
  isOpen: boolean;
  onClose: () => void;
  children: ComponentChildren;
}

/** A list with the detail of one item: beside it if there is room, else in a dialog. */
export function Split({ title, detail, isOpen, onClose, children }: SplitProps) {
  const [isWide, setWide] = useState(wide.matches);
  useEffect(() => {
    const update = () => setWide(wide.matches);
    wide.addEventListener("change", update);
    return () => wide.removeEventListener("change", update);
  }, []);
  return (
    <div class={isWide && detail ? "split" : undefined}>
      {children}
      {isWide && detail && (
        <section class="card detail" aria-label={title} tabIndex={0}>
          {detail}
        </section>
      )}
      {!isWide && isOpen && (
        <Dialog title={title} onClose={onClose}>
          {detail}
        </Dialog>
      )}
    </div>
  );
}
