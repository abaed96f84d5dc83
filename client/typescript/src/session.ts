// Commit tokens of a session, by which its reads see its own writes on any replica.

import type { PartitionIndex } from "./generated/messages.js";

const COLLECTIONS_MAX = 1_000_000;
const TOKENS_MAX = 1_024;

/** Returns the newest token of each partition. */
export function mergeTokens(tokens: PartitionIndex[]): PartitionIndex[] {
  const newest = new Map<PartitionIndex["partition"], PartitionIndex>();
  for (const token of tokens) {
    if (token.log_index >= (newest.get(token.partition)?.log_index ?? 0)) {
      newest.set(token.partition, token);
    }
  }
  return [...newest.values()];
}

export class Session {
  readonly #tokens = new Map<string, PartitionIndex[]>();

  recordWrite(collection: string, tokens: PartitionIndex[]): void {
    // Beyond either limit, the older entries belong to deleted collections.
    if (this.#tokens.size >= COLLECTIONS_MAX && !this.#tokens.has(collection)) {
      this.#tokens.clear();
    }
    const merged = mergeTokens([...this.tokens(collection), ...tokens]);
    this.#tokens.set(collection, merged.length > TOKENS_MAX ? tokens : merged);
  }

  tokens(collection: string): PartitionIndex[] {
    return this.#tokens.get(collection) ?? [];
  }
}
