// Sorting by what cells show.

import type { ComponentChildren } from "preact";
import { useMemo } from "preact/hooks";

import { amend, type Query, scoped, useParameter } from "../lib/router";

export interface Order {
  column: string;
  isDescending: boolean;
}

const UNITS: Partial<Record<string, number>> = {
  "": 1,
  B: 1,
  KiB: 2 ** 10,
  MiB: 2 ** 20,
  GiB: 2 ** 30,
  TiB: 2 ** 40,
  PiB: 2 ** 50,
  ms: 0.001,
  s: 1,
  min: 60,
  h: 3_600,
  d: 86_400,
};
const QUANTITY = /^(-?\d[\d,]*(?:\.\d+)?(?:e[+-]?\d+)?) ?([a-z]*)(?:\/s)?\+?$/i;
const natural = new Intl.Collator("en", { numeric: true });

/** The number in a text such as `-3.5`, `1,200` or `15 MiB`; otherwise NaN. */
function quantity(text: string): number {
  const [, digits, unit = ""] = QUANTITY.exec(text) ?? [];
  return Number(digits?.replaceAll(",", "")) * (UNITS[unit] ?? NaN);
}

/** Numbers by their value, and after them the other texts in either direction. */
export function sorted<T>(items: T[], textOf: (item: T) => string, { isDescending }: Order): T[] {
  const keyed = items.map((item) => ({ item, text: textOf(item), number: quantity(textOf(item)) }));
  keyed.sort((a, b) => {
    const kinds = Number(Number.isNaN(a.number)) - Number(Number.isNaN(b.number));
    return kinds || (isDescending ? -1 : 1) * (a.number - b.number || natural.compare(a.text, b.text));
  });
  return keyed.map(({ item }) => item);
}

export interface Sorting {
  order?: Order;
  onOrder: (order?: Order) => void;
}

/** The order of the list `name`, which the URL holds as `order=COLUMN`, or as `order=-COLUMN` if it descends. */
export function useSorting(name: string, change: (query: Query) => void = amend): Sorting {
  const parameter = scoped(name, "order");
  const text = useParameter(parameter);
  const order = useMemo(
    () => (text ? { column: text.replace(/^-/, ""), isDescending: text.startsWith("-") } : undefined),
    [text],
  );
  const onOrder = (to?: Order) => change({ [parameter]: to && `${to.isDescending ? "-" : ""}${to.column}` });
  return { order, onOrder };
}

/** A click sorts ascending, the next descending, and the third restores the list's own order. */
export function SortHeader(props: Sorting & { column: string; kind?: string; children: ComponentChildren }) {
  const { order, onOrder, column, kind, children } = props;
  const own = order?.column === column ? order : undefined;
  const turn = () => onOrder(own?.isDescending ? undefined : { column, isDescending: !!own });
  return (
    <th scope="col" class={kind} aria-sort={own && (own.isDescending ? "descending" : "ascending")}>
      <button type="button" class="sort" onClick={turn}>
        {children}
      </button>
    </th>
  );
}
