// The vectors that the server derives from text.

import type { v1 } from "flotilla-db";

/** The sorted names of the derived vectors. */
export function derivedVectors(spec: v1.CollectionSpec): string[] {
  return Object.keys(spec.vectors)
    .filter((name) => spec.vectors[name]?.embedding)
    .sort();
}

/** The paths of the fields from which vectors are derived. */
export function embeddedFields(spec: v1.CollectionSpec): string[] {
  return [...new Set(Object.values(spec.vectors).flatMap(({ embedding }) => embedding?.fields ?? []))];
}

/** `fields` contains paths, separated by commas. */
export function toEmbedding(model: string, fields: string): v1.EmbeddingInput {
  return { model, fields: fields.split(",").flatMap((path) => path.trim() || []) };
}
