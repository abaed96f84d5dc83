// Routes and the state of a page are in the URL's fragment, so the server has a single page to serve.

import { useCallback, useLayoutEffect } from "preact/hooks";

import { refresh } from "./refresh";
import { Store, unlessBlocked, useStore } from "./store";

type Params = Record<string, string | number | bigint | undefined>;

const route = new Store(location.hash);
let unsavedCount = 0;

function split(hash: string): { path: string; params: URLSearchParams } {
  const [path, ...query] = hash.slice(1).split("?");
  return { path: path || "/", params: new URLSearchParams(query.join("?")) };
}

/** Returns the target of a link. Omits empty parameters. */
export function href(path: string, params: Params = {}): string {
  const entries = Object.entries(params).map(([name, value]) => [name, String(value ?? "")]);
  const query = new URLSearchParams(entries.filter(([, value]) => value)).toString();
  return query ? `#${path}?${query}` : `#${path}`;
}

export function collectionHref(name: string, tab = "records", params?: Params): string {
  return href(`/collections/${encodeURIComponent(name)}/${tab}`, params);
}

export function partitionHref(id: number | bigint): string {
  return href(`/partitions/${id}`);
}

/** Adds the parameters of the last visit to a link to a tab of a collection. */
export function lastHref(target: string): string {
  return unlessBlocked(() => sessionStorage.getItem(target)) ?? target;
}

function rememberParams(): void {
  const { path, params } = split(route.value);
  params.delete("record");
  if (path.startsWith("/collections/")) {
    unlessBlocked(() => sessionStorage.setItem(href(path), href(path, Object.fromEntries(params))));
  }
}

export function navigate(target: string): void {
  location.hash = target;
}

export function usePath(): string {
  return split(useStore(route)).path;
}

/** Changes parameters of the current page, without a new entry in the browser's history. */
export function setParams(changes: Params): void {
  const { path, params } = split(route.value);
  // The event of a navigation is still pending, and the changes belong to the previous page.
  if (split(location.hash).path !== path) {
    return;
  }
  const target = href(path, { ...Object.fromEntries(params), ...changes });
  route.set(target);
  history.replaceState(null, "", target);
}

export function useParam(name: string, fallback = ""): [string, (value: string) => void] {
  const setValue = useCallback(
    (value: string) => setParams({ [name]: value === fallback ? undefined : value }),
    [name, fallback],
  );
  return [split(useStore(route)).params.get(name) ?? fallback, setValue];
}

/** While `isDirty`, the user must confirm a navigation, a reload and a sign-out. */
export function useUnsavedGuard(isDirty: boolean): void {
  useLayoutEffect(() => {
    unsavedCount += Number(isDirty);
    return () => void (unsavedCount -= Number(isDirty));
  }, [isDirty]);
}

export function hasUnsavedWork(): boolean {
  return unsavedCount > 0;
}

export function confirmLeave(): boolean {
  return !hasUnsavedWork() || confirm("Leave this page and discard its unsaved work?");
}

rememberParams();
route.subscribe(rememberParams);

addEventListener("hashchange", () => {
  if (confirmLeave()) {
    route.set(location.hash);
    refresh();
  } else {
    history.pushState(null, "", route.value || "#/");
  }
});

addEventListener("beforeunload", (event) => {
  if (hasUnsavedWork()) {
    event.preventDefault();
  }
});
