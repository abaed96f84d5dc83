// State outside of the component tree.

import { useLayoutEffect, useState } from "preact/hooks";

export class Store<T> {
  #value: T;
  readonly #listeners = new Set<() => void>();

  constructor(value: T) {
    this.#value = value;
  }

  get value(): T {
    return this.#value;
  }

  set(value: T): void {
    if (value !== this.#value) {
      this.#value = value;
      [...this.#listeners].forEach((listener) => listener());
    }
  }

  /** Returns a function that ends the subscription. */
  subscribe(listener: () => void): () => void {
    this.#listeners.add(listener);
    return () => void this.#listeners.delete(listener);
  }
}

/** Returns the current value, and renders the component again after each change. */
export function useStore<T>(store: Store<T>): T {
  const [, setSeen] = useState(store.value);
  useLayoutEffect(() => {
    setSeen(store.value);
    return store.subscribe(() => setSeen(store.value));
  }, [store]);
  return store.value;
}

/** Returns a store that survives a reload, unless the browser's settings block the storage. */
export function persistentStore(storage: "localStorage" | "sessionStorage", name: string): Store<string> {
  const store = new Store(unlessBlocked(() => window[storage].getItem(name)) ?? "");
  store.subscribe(() =>
    unlessBlocked(() =>
      store.value ? window[storage].setItem(name, store.value) : window[storage].removeItem(name),
    ),
  );
  return store;
}

export function unlessBlocked<T>(access: () => T): T | undefined {
  try {
    return access();
  } catch {
    return undefined;
  }
}
