// Places are `#/path?query`, so the console works under any path prefix and names need no escaping
// rules of their own.

import { Store, useStore } from "./store";

export interface Place {
  path: string;
  query: Partial<Record<string, string>>;
}

export type Query = Record<string, string | number | boolean | null | undefined>;

/** The parameters that are set, as text. */
export function present(query: Query): Record<string, string> {
  const entries = Object.entries(query).filter(([, value]) => value !== undefined && value !== null);
  return Object.fromEntries(entries.map(([name, value]) => [name, String(value)]));
}

export function link(path: string, query: Query = {}): string {
  const text = new URLSearchParams(present(query)).toString();
  return text ? `#${path}?${text}` : `#${path}`;
}

/** The places that former addresses lead to. */
const MOVED = new Map<string, Place>([
  ["/clients", { path: "/devices", query: { state: "online" } }],
  ["/sessions", { path: "/devices", query: {} }],
  ["/sessions/show", { path: "/devices/show", query: {} }],
]);

function current(): Place {
  const [path = "", ...rest] = location.hash.slice(1).split("?");
  const query = Object.fromEntries(new URLSearchParams(rest.join("?")));
  const moved = MOVED.get(path);
  return moved ? { path: moved.path, query: { ...moved.query, ...query } } : { path: path || "/", query };
}

export const place = new Store(current());
addEventListener("hashchange", () => place.set(current()));

export function go(path: string, query?: Query): void {
  location.hash = link(path, query);
  place.set(current());
}

/** The name of a list's parameter. The main list of a page has the name "", and so has plain parameters. */
export const scoped = (list: string, name: string) => (list ? `${list}.${name}` : name);

/** `query` with every list at its first page. */
export function unpaged(query: Place["query"]): Place["query"] {
  return Object.fromEntries(Object.entries(query).filter(([name]) => !/(^|\.)(page|cursor)$/.test(name)));
}

function replace(query: Query): void {
  history.replaceState(null, "", link(place.value.path, query));
  place.set(current());
}

/** Changes what the present place lists, without an entry in the history. Each list returns to its first page. */
export function amend(query: Query): void {
  replace({ ...unpaged(place.value.query), ...query });
}

/** Like `amend`, for a change that leaves the lists as they are, such as the choice of a row. */
export function adjust(query: Query): void {
  replace({ ...place.value.query, ...query });
}

/** A parameter of the present place. */
export function useParameter(name: string): string | undefined {
  return useStore(place).query[name];
}
