// Converts the texts of the search form to a request. Their names are also the parameters of the URL.

import type { v1 } from "flotilla-db";

import { vectorNames } from "../collections/schema";

/** The part of a search that both sides of a comparison share. */
export const EMPTY_QUERY = {
  meaning: "",
  words: "",
  like: "",
  unlike: "",
  vector: "",
  filter: "",
  limit: "",
};
export type Query = typeof EMPTY_QUERY;

/** An empty text selects the default of the server. */
export const DEFAULT_SETTINGS = {
  /** `words` or `vector` ignores the other part of the query. */
  only: "",
  fields: "",
  operator: "",
  typos: "",
  using: "",
  /** A target recall, or `exact`. */
  recall: "",
  /** The weight of the words in percent, or `rrf`. */
  fusion: "",
  /** The name of a model. */
  rerank: "",
  /** A field, with a leading `-` for the descending order. */
  sort: "",
};
export type Settings = typeof DEFAULT_SETTINGS;

export const LIMITS = ["10", "20", "50", "100"];

export class InputError extends Error {
  constructor(
    readonly input: keyof Query | keyof Settings,
    message: string,
  ) {
    super(message);
  }
}

/** Splits at commas outside of quotes. Numbers remain text, which the server converts without loss. */
export function parseKeys(input: "like" | "unlike", text: string): string[] {
  const parts = text.match(/\s*"(?:[^"\\]|\\.)*"[^,]*|[^,]+/g) ?? [];
  const keys = parts.map((part) => part.trim()).filter(Boolean);
  try {
    return keys.map((key) => (key.startsWith('"') ? JSON.parse(key) : key));
  } catch {
    throw new InputError(input, 'A key in quotes must be a JSON string, such as "a, b".');
  }
}

export function vectorExample({ kind }: v1.VectorParams): string {
  if (kind === "sparse") {
    return '{"indices": [7, 40], "values": [0.5, 1.5]}';
  }
  return kind === "multi" ? "[[0.1, 0.2, …], [0.3, 0.4, …]]" : "[0.1, 0.2, …]";
}

function isNumberList(value: unknown): value is number[] {
  return Array.isArray(value) && value.length > 0 && value.every(Number.isFinite);
}

/** Accepts JSON, and for a dense vector also numbers between spaces, as NumPy prints them. */
export function parseVector(text: string, params: v1.VectorParams): v1.VectorInput {
  let value;
  try {
    value = JSON.parse(text);
  } catch {
    value = text.match(/[^\s,[\]]+/g)?.map(Number);
  }
  if (params.kind === "sparse" && isNumberList(value?.indices) && isNumberList(value.values)) {
    return { indices: value.indices, values: value.values };
  }
  const rows: unknown = params.kind === "multi" ? value : [value];
  if (params.kind === "sparse" || !Array.isArray(rows) || !rows.every(isNumberList)) {
    throw new InputError("vector", `The vector must have the form ${vectorExample(params)}.`);
  }
  const wrong = rows.find((row) => row.length !== params.dims);
  if (wrong) {
    throw new InputError("vector", `The vector must have ${params.dims} dimensions, got ${wrong.length}.`);
  }
  return value;
}

function parseField(text: string): v1.SearchedField {
  const [, name = text, weight = "1"] = /^(.+)\^(.*)$/.exec(text) ?? [];
  if (!Number.isFinite(Number(weight))) {
    throw new InputError("fields", `A weight must be a number, as in title^2, got "${weight}".`);
  }
  return { name, weight: Number(weight) };
}

function textQuery(words: string, settings: Settings): v1.TextQuery {
  const fields = settings.fields.split(",").flatMap((field) => field.trim() || []);
  return {
    query: words,
    syntax: true,
    ...(fields.length > 0 && { fields: fields.map(parseField) }),
    ...(settings.operator === "all" && { operator: "all" }),
    ...(settings.typos === "auto" && { fuzzy_auto: true }),
  };
}

function vectorQuery(
  spec: v1.CollectionSpec,
  query: Query,
  settings: Settings,
): v1.SearchRequest | undefined {
  const positive: v1.Example[] = parseKeys("like", query.like).map((key) => ({ key }));
  const negative = parseKeys("unlike", query.unlike).map((key) => ({ key }));
  if (negative.length > 0 && positive.length === 0) {
    throw new InputError("unlike", "Also enter at least one similar record.");
  }
  const meaning = query.meaning.trim();
  if (positive.length === 0 && !query.vector.trim()) {
    return meaning
      ? { near_text: meaning, ...(settings.using && { vector_name: settings.using }) }
      : undefined;
  }
  if (meaning) {
    throw new InputError("meaning", "A search by meaning cannot also have records or a query vector.");
  }
  const name = settings.using || vectorNames(spec)[0] || "default";
  const params = spec.vectors[name];
  if (!params) {
    throw new InputError("using", `The collection has no vector "${name}".`);
  }
  const vector = query.vector.trim() ? parseVector(query.vector, params) : undefined;
  const recommend = {
    positive: vector ? [...positive, { vector }] : positive,
    ...(negative.length > 0 && { negative }),
  };
  return {
    ...(positive.length > 0 ? { recommend } : { vector }),
    ...(name !== "default" && { vector_name: name }),
  };
}

function fusion(setting: string): v1.Fusion {
  const percent = Number(setting);
  return percent >= 0 && percent <= 100
    ? { vector_weight: (100 - percent) / 100, text_weight: percent / 100 }
    : { kind: "rrf" };
}

/**
 * Returns `undefined` for a query without meaning, words, vector and examples.
 *
 * @throws {@link InputError}
 */
export function buildRequest(
  collection: string,
  spec: v1.CollectionSpec,
  query: Query,
  settings: Settings,
): v1.SearchRequest | undefined {
  const words = settings.only === "vector" ? "" : query.words.trim();
  const byVector = settings.only === "words" ? undefined : vectorQuery(spec, query, settings);
  if (!words && !byVector) {
    return undefined;
  }
  return {
    collection,
    ...byVector,
    ...(byVector && settings.recall === "exact" && { exact: true }),
    ...(byVector && Number(settings.recall) > 0 && { target_recall: Number(settings.recall) }),
    ...(words && { text: textQuery(words, settings), highlight: {} }),
    ...(words && byVector && settings.fusion && { fusion: fusion(settings.fusion) }),
    ...((words || byVector?.near_text) &&
      !settings.sort &&
      settings.rerank && { rerank: { model: settings.rerank, query: byVector?.near_text ?? words } }),
    ...(settings.sort && { order_by: settings.sort.replace(/^-/, "") }),
    ...(settings.sort.startsWith("-") && { descending: true }),
    ...(query.filter.trim() && { filter: query.filter }),
    limit: LIMITS.includes(query.limit) ? Number(query.limit) : 10,
    with_payload: true,
  };
}
