import { useEffect, useMemo, useRef, useState } from "preact/hooks";

import { adjust, scoped, useParameter } from "../lib/router";
import { Store, useStore } from "../lib/store";
import { pause } from "../lib/wait";
import { read } from "./client";
import type { Item, Parameters, Read, ReadPath, Unreachable } from "./types";

const PAGE_ITEMS = 50;
const REQUEST_ITEMS_MAX = 1_000;
const REFRESH_MS = 5_000;
/** The node may return short pages while it searches. After so many, the user decides whether to go on. */
const REQUESTS_PER_PAGE_MAX = 20;

/** Counts the user's changes; each makes the page read again. */
export const revision = new Store(0);
export const reload = () => revision.set(revision.value + 1);

export interface Loaded<T> {
  data?: T;
  error?: Error;
  /** `data` is still that of other parameters. */
  isLoading: boolean;
  /** When `data` was read, by the browser's clock. */
  loadedAtMs?: number;
}

export const asError = (thrown: unknown) => (thrown instanceof Error ? thrown : new Error(String(thrown)));

/** Runs `load` when `key` changes, then every `everyMs` unless that is 0. A failed refresh keeps the data. */
export function useLoad<T>(key: string, load: (signal: AbortSignal) => Promise<T>, everyMs: number): Loaded<T> {
  const [state, setState] = useState<{ key?: string } & Omit<Loaded<T>, "isLoading">>({});
  const latest = useRef(load);
  latest.current = load;
  const changes = useStore(revision);
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    const run = async () => {
      while (!signal.aborted) {
        const result = await latest.current(signal).then(
          (data) => ({ data, loadedAtMs: Date.now(), error: undefined }),
          (thrown: unknown) => ({ error: asError(thrown) }),
        );
        if (controller.signal.aborted) return;
        setState((old) => ({ ...(old.key === key ? old : { key }), ...result }));
        if (everyMs === 0) return;
        await pause(everyMs, signal);
      }
    };
    void run();
    return () => controller.abort();
  }, [key, everyMs, changes]);
  return { data: state.data, error: state.error, loadedAtMs: state.loadedAtMs, isLoading: state.key !== key };
}

export function useRead<P extends ReadPath>(path: P, parameters: Parameters<P>, everyMs = REFRESH_MS): Loaded<Read<P>> {
  return useLoad(JSON.stringify([path, parameters]), (signal) => read(path, parameters, signal), everyMs);
}

export interface Page<T> {
  items: T[];
  next: string | null;
  unreachable: Unreachable[];
}

export type PageReader<T> = (paging: { cursor?: string; limit: number }, signal: AbortSignal) => Promise<Page<T>>;

export interface Paged<T> extends Loaded<Page<T>> {
  /** Distinguishes the list's parameters in the URL from those of the page's other lists. */
  name: string;
  /** From 1. */
  number: number;
  previous?: () => void;
  next?: () => void;
  /** Reads the list from its start. `key` changes when the list becomes another one. */
  whole?: { key: () => string; load: (limit: number, signal: AbortSignal) => Promise<Page<T>> };
}

/** Joins short pages into one of `limit` items. */
export async function fill<T>(reader: PageReader<T>, cursor: string | undefined, limit: number, signal: AbortSignal) {
  const page = await reader({ cursor, limit }, signal);
  for (let made = 1; page.next !== null && page.items.length < limit && made < REQUESTS_PER_PAGE_MAX; made++) {
    const more = await reader({ cursor: page.next, limit: limit - page.items.length }, signal);
    page.items.push(...more.items);
    page.unreachable.push(...more.unreachable.filter((one) => page.unreachable.every((it) => it.node !== one.node)));
    if (more.next === page.next) break;
    page.next = more.next;
  }
  return page;
}

/** The page of the list `name`, which the URL holds. */
function usePosition(name: string) {
  const page = Number(useParameter(scoped(name, "page")));
  const cursor = useParameter(scoped(name, "cursor"));
  const turn = (to: number, from?: string) =>
    adjust({ [scoped(name, "page")]: to > 1 ? to : undefined, [scoped(name, "cursor")]: from });
  return { number: Number.isInteger(page) && page > 1 ? page : 1, cursor, turn };
}

/** One page at a time. Cursors only go forward, so those of earlier pages are kept. */
export function usePages<T>(key: string, reader: PageReader<T>, everyMs = REFRESH_MS, name = ""): Paged<T> {
  const { number, cursor, turn } = usePosition(name);
  const { cursors } = useMemo(() => ({ key, cursors: new Map<number, string>() }), [key]);

  const load = async (signal: AbortSignal): Promise<Page<T>> => {
    if (cursor !== undefined) cursors.set(number, cursor);
    // A link has only the cursor of its own page. That of an earlier page is found by reading up to it.
    for (let page = 1; page < number && !cursors.has(number); page++) {
      const skipped = await fill(reader, cursors.get(page), PAGE_ITEMS, signal);
      if (skipped.next === null) return { ...skipped, items: [] };
      cursors.set(page + 1, skipped.next);
    }
    return fill(reader, cursors.get(number), PAGE_ITEMS, signal);
  };
  const loaded = useLoad(JSON.stringify([key, number, cursor]), load, everyMs);

  const capped: PageReader<T> = (paging, signal) =>
    reader({ ...paging, limit: Math.min(paging.limit, REQUEST_ITEMS_MAX) }, signal);
  const next = loaded.isLoading ? null : loaded.data?.next;
  return {
    ...loaded,
    whole: { key: () => key, load: (limit, signal) => fill(capped, undefined, limit, signal) },
    name,
    number,
    previous: number > 1 ? () => turn(number - 1, cursors.get(number - 1)) : undefined,
    next: typeof next === "string" ? () => turn(number + 1, next) : undefined,
  };
}

type PagedPath = { [P in ReadPath]: Read<P> extends Page<unknown> ? P : never }[ReadPath];

export function useListing<P extends PagedPath>(path: P, parameters: Parameters<P>, name = ""): Paged<Item<P>> {
  const reader: PageReader<Item<P>> = (paging, signal) => read(path, { ...parameters, ...paging }, signal);
  return usePages(JSON.stringify([path, parameters]), reader, REFRESH_MS, name);
}

/** Pages of a list that the node sends whole. */
export function useSlices<T>(loaded: Loaded<T[]>, unreachable: Unreachable[] = [], name = ""): Paged<T> {
  const { number: wanted, turn } = usePosition(name);
  const last = Math.max(1, Math.ceil((loaded.data?.length ?? 0) / PAGE_ITEMS));
  const number = Math.min(wanted, last);
  const items = loaded.data?.slice((number - 1) * PAGE_ITEMS, number * PAGE_ITEMS);
  return {
    ...loaded,
    data: items && { items, next: null, unreachable },
    whole: {
      key: () => JSON.stringify(loaded.data ?? null),
      load: () => Promise.resolve({ items: loaded.data ?? [], next: null, unreachable }),
    },
    name,
    number,
    previous: number > 1 ? () => turn(number - 1) : undefined,
    next: number < last ? () => turn(number + 1) : undefined,
  };
}
