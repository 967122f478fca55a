// Places are `#/path?query`, so the console works under any path prefix and names need no escaping
// rules of their own.

import { Store } from "./store";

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

/** Changes parameters of the present place, without an entry in the history. */
export function amend(query: Query): void {
  history.replaceState(null, "", link(place.value.path, { ...place.value.query, ...query }));
  place.set(current());
}
