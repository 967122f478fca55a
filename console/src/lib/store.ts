import { useLayoutEffect, useState } from "preact/hooks";

/** A value that outlives pages. */
export class Store<T> {
  readonly listeners = new Set<(value: T) => void>();

  constructor(public value: T) {}

  set(value: T): void {
    this.value = value;
    for (const listener of this.listeners) listener(value);
  }
}

export function useStore<T>(store: Store<T>): T {
  const [value, setValue] = useState(store.value);
  useLayoutEffect(() => {
    setValue(store.value);
    store.listeners.add(setValue);
    return () => store.listeners.delete(setValue);
  }, [store]);
  return value;
}

/** A store that is kept in the browser's storage, unless the browser's settings forbid that. */
export function persisted<T>(storage: "localStorage" | "sessionStorage", name: string, initial: T): Store<T> {
  // One origin may proxy several brokers, each under a path.
  const key = `mainstem:${location.pathname}:${name}`;
  const store = new Store(initial);
  try {
    store.value = (JSON.parse(window[storage].getItem(key) ?? "null") as T | null) ?? initial;
    store.listeners.add((value) => window[storage].setItem(key, JSON.stringify(value)));
  } catch {
    // The value then lasts until the page is reloaded.
  }
  return store;
}
