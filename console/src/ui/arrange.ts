// Sorts and filters a whole list, not only its page, by the text of its cells.

import { render } from "preact";
import { useMemo } from "preact/hooks";

import { type Paged, useLoad, useSlices } from "../api/hooks";
import { scoped } from "../lib/router";
import { type Order, sorted } from "./sort";
import type { Column } from "./table";

/** The rows that are read to be sorted or filtered. */
export const ARRANGED_MAX = 5_000;
const REFRESH_MS = 15_000;

/** Must not be called while a component renders. */
function textsOf<T>(item: T, columns: Column<T>[]): Map<string, string> {
  const host = document.createElement("div");
  const texts = new Map<string, string>();
  for (const [name, cell, kind] of columns) {
    if (kind === "action") continue;
    render(cell(item), host);
    texts.set(name, host.innerText.trim());
  }
  render(null, host);
  return texts;
}

/** `list` itself without an order and a filter. `isPartial`: the list has more rows than were read. */
export function useArranged<T>(list: Paged<T>, columns: Column<T>[], order: Order | undefined, filter: string) {
  const whole = order || filter ? list.whole : undefined;
  const load = async (signal: AbortSignal) => {
    const page = await whole?.load(ARRANGED_MAX, signal);
    return page && { ...page, items: page.items.map((item) => ({ item, texts: textsOf(item, columns) })) };
  };
  const loaded = useLoad(whole ? `whole ${whole.key()}` : "", load, whole ? REFRESH_MS : 0);
  const rows = loaded.data?.items;
  const items = useMemo(() => {
    const wanted = filter.toLowerCase();
    const kept = rows?.filter(({ texts }) => [...texts.values()].some((it) => it.toLowerCase().includes(wanted)));
    const ordered = kept && order ? sorted(kept, ({ texts }) => texts.get(order.column) ?? "", order) : kept;
    return ordered?.map(({ item }) => item);
  }, [rows, order, filter]);
  const slices = useSlices({ ...loaded, data: items }, loaded.data?.unreachable, scoped(list.name, "arranged"));
  // Until the rows are read, the page stays, and with it the focus on its header.
  const arranged = items || loaded.error ? slices : { ...list, isLoading: true };
  return { paged: whole ? arranged : list, isPartial: !!whole && typeof loaded.data?.next === "string" };
}
