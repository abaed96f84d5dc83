// Passes a set of keys to the record table. Thousands of keys fit neither a URL nor the filter's input.

import { parseJson, stringifyJson, type v1 } from "flotilla-db";

import { collectionHref, navigate } from "../../../app";
import { unlessBlocked } from "../../../app/store";

const STORAGE_KEY = "flotilla.selection";
const CONDITION_KEYS_MAX = 10_000;

let latest: { id: string; keys: v1.Key[] } | undefined;

/** Opens the record table with these records. The tab keeps only the latest selection. */
export function showSelection(collection: string, keys: v1.Key[]): void {
  latest = { id: Date.now().toString(36), keys };
  // If the storage is full or disabled, the selection lasts until the next reload.
  unlessBlocked(() => sessionStorage.setItem(STORAGE_KEY, stringifyJson(latest)));
  navigate(collectionHref(collection, "records", { selection: latest.id }));
}

export function selectedKeys(id: string): v1.Key[] | undefined {
  latest ??= unlessBlocked(() => parseJson(sessionStorage.getItem(STORAGE_KEY) ?? "") as typeof latest);
  return latest?.id === id ? latest.keys : undefined;
}

export function keysFilter(keys: v1.Key[]): v1.Filter {
  const any = [];
  for (let start = 0; start < keys.length; start += CONDITION_KEYS_MAX) {
    any.push({ keys: { keys: keys.slice(start, start + CONDITION_KEYS_MAX) } });
  }
  return { any };
}
