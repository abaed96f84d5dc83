// The one way to renew what the console shows: each mounted `useLoad` follows these stores.

import { Store } from "./store";

export const revision = new Store(0);
/** Changes with each sign-in, which discards the data of the former key. */
export const signInCount = new Store(0);

/** Loads all visible data again. It follows each action, a sign-in, and a return to the page or the server. */
export function refresh(): void {
  revision.set(revision.value + 1);
}
