// The state of the vectors that the server derives from text.

import type * as v1 from "./generated/messages.js";

/** During a change of the model, the new vector has the name of the present one with this suffix. */
const NEXT_SUFFIX = ".next";

export function defaultVectorName(names: string[]): string {
  const lasting = names.filter((name) => !names.some((other) => name === other + NEXT_SUFFIX));
  return lasting.length === 1 ? lasting[0]! : "default";
}

export function hasEmbedding(vectors?: Record<string, { embedding?: unknown }>): boolean {
  return Object.values(vectors ?? {}).some((vector) => vector?.embedding);
}

/** Whether each record with text has its derived vectors, and searches use them. */
export function areEmbeddingsComplete({ collection, status }: v1.GetCollectionResponse): boolean {
  return (
    !status?.coverage?.missing.length &&
    !Object.values(collection?.spec?.vectors ?? {}).some(({ embedding }) => embedding?.filling) &&
    !Object.values(status?.embeddings ?? {}).some(({ pending }) => pending > 0)
  );
}
