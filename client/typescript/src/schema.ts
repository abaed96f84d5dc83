// Compares the parts of a schema that determine the meaning of data and queries.

import { NEXT_SUFFIX } from "./embeddings.js";
import { FlotillaError } from "./error.js";
import type * as v1 from "./generated/messages.js";

type Comparison = [field: string, wanted: unknown, found: unknown];

/** Also accepts the next model of a vector, and with a warning its former one. */
export function checkSchema(
  requested: v1.CollectionSpecInput,
  existing: v1.CollectionSpec,
  warn: (warning: string) => void,
): void {
  const comparisons: Comparison[] = [];
  for (const [name, vector] of Object.entries(requested.vectors ?? {})) {
    const present = compareVector(name, vector, existing.vectors[name]);
    const next = compareVector(name, vector, existing.vectors[name + NEXT_SUFFIX]);
    const model = vector.embedding?.model;
    if (!present.some(differs) || (model && !next.some(differs))) {
      continue;
    }
    const current = existing.vectors[name]?.embedding?.model;
    if (model && model !== current && model === existing.annotations[`vector:former_model:${name}`]) {
      warn(`the model of collection ${existing.name} has changed from ${model} to ${current}`);
    } else {
      comparisons.push(...present);
    }
  }
  for (const part of ["fields", "languages"] as const) {
    for (const [name, value] of Object.entries(requested[part] ?? {})) {
      comparisons.push([`${part}.${name}`, value, existing[part][name]]);
    }
  }
  for (const [name, analyzer] of Object.entries(requested.analyzers ?? {})) {
    comparisons.push([`analyzers.${name}.code`, analyzer.code, existing.analyzers[name]?.code ?? false]);
  }
  const difference = comparisons.find(differs);
  if (difference) {
    const [field, wanted, found] = difference;
    const message = `collection ${existing.name} exists, but its ${field} is ${found ?? "missing"} instead of ${wanted}`;
    throw new FlotillaError("already_exists", message, { field });
  }
}

function differs([, wanted, found]: Comparison): boolean {
  return wanted !== undefined && String(wanted) !== String(found);
}

function compareVector(name: string, wanted: v1.VectorParamsInput, found?: v1.VectorParams): Comparison[] {
  const comparisons: Comparison[] = [];
  for (const part of ["dims", "distance", "kind", "datatype"] as const) {
    comparisons.push([`vectors.${name}.${part}`, wanted[part], found?.[part]]);
  }
  for (const part of ["model", "fields", "query_prefix", "passage_prefix"] as const) {
    comparisons.push([
      `vectors.${name}.embedding.${part}`,
      wanted.embedding?.[part],
      found?.embedding?.[part],
    ]);
  }
  return comparisons;
}
