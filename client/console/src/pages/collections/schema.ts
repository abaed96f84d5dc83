// The fields and vectors of a collection, by their purpose.

import type { v1 } from "flotilla-db";

export function textFields(spec: v1.CollectionSpec): string[] {
  return Object.keys(spec.fields).filter((path) => spec.fields[path]?.startsWith("text"));
}

/** The first name is the default. */
export function vectorNames(spec: v1.CollectionSpec): string[] {
  const names = Object.keys(spec.vectors).sort();
  return names.sort((a, b) => Number(b === "default") - Number(a === "default"));
}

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
