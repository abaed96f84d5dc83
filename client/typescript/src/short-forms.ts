// Converts the short forms of schemas, records and searches to the messages of the API.

import { checkItems } from "./batches.js";
import { defaultVectorName } from "./embeddings.js";
import { describe, invalid } from "./error.js";
import type * as v1 from "./generated/messages.js";
import type { Items } from "./methods.js";
import type { CreateOptions, Payload, SearchTarget } from "./types.js";

export type DeclaredVectors = Record<string, { embedding?: { model?: string } }>;

export function expandSpec({ dims, distance, embedding, ...spec }: CreateOptions): v1.CollectionSpecInput {
  if ((dims ?? distance ?? embedding) === undefined) {
    return spec;
  }
  if (spec.vectors?.default) {
    throw invalid("vectors", "must not contain `default` together with dims, distance or embedding");
  }
  const definition = typeof embedding === "string" ? { model: embedding } : embedding;
  const vector = { dims, distance, embedding: definition && { fields: ["text"], ...definition } };
  return { ...spec, vectors: { ...spec.vectors, default: vector } };
}

export function expandSearch<R extends object>(query: SearchTarget | R): R {
  if (typeof query === "string") {
    return { near_text: query } as R;
  }
  return (Array.isArray(query) || ArrayBuffer.isView(query) ? { vector: query } : query) as R;
}

/** Converts flat rows to records, and yields all other items unchanged. */
export async function* expandRows(
  items: Items<unknown>,
  declared: () => Promise<DeclaredVectors>,
): AsyncGenerator<unknown> {
  checkItems("records", items);
  for await (const item of items) {
    yield isRow(item) ? rowToRecord(item, await declared()) : item;
  }
}

function isRow(item: unknown): item is Payload {
  const names = describe(item) === "Object" ? Object.keys(item as object) : [];
  return (
    names.includes("key") &&
    !names.some((name) => name === "payload" || name === "vectors") &&
    names.some((name) => !["key", "version", "expires_at_ms"].includes(name))
  );
}

function rowToRecord({ key, vector, ...payload }: Payload, declared: DeclaredVectors): object {
  const vectorName = "vector" in declared ? "vector" : defaultVectorName(Object.keys(declared));
  const vectors: Payload = { [vectorName]: vector ?? undefined };
  for (const [name, { embedding }] of Object.entries(declared)) {
    // A field can have the name of a vector, such as the source of a derived one.
    if (!embedding && typeof payload[name] === "object") {
      vectors[name] = payload[name] ?? undefined;
      delete payload[name];
    }
  }
  return { key, vectors, payload };
}
