// Derives the columns of an import from the first rows of a file, and converts rows to records.

import { RawJson, stringifyJson, type v1 } from "flotilla-db";

import { type Fields, isMap, isNumber, isValidPath, leaves, own, previewText, valueAt } from "../values";
import { type Dialect, readRows, type Row } from "./rows";
import { type ColumnType, convertCell, guessCell, inferType, isTextType, vectorShape } from "./types";

const SAMPLE_ROWS_MAX = 10_000;
const SAMPLE_CHARS_MAX = 2 << 20;
const DECLARED_FIELDS_MAX = 256;
const EXAMPLES_MAX = 3;
const SENTENCE_WORDS_MIN = 4;
const RECORD_PARTS = ["key", "payload", "vectors", "version", "expires_at_ms", "derived_from", "collection"];

export interface Column {
  path: string;
  type: ColumnType;
  /** Whether the collection declares the field, and so has an index of it. */
  isDeclared: boolean;
  /** The user's choice whether the model of a new collection reads the field. */
  isEmbedded?: boolean;
  /** As in the file. */
  examples: unknown[];
  /** Whether each row of the sample has a different value. */
  isUnique: boolean;
  /** Whether the cells of a CSV column are lists in JSON. */
  hasLists?: boolean;
  shape?: v1.VectorParamsInput;
  vectorName?: string;
}

export interface Sample {
  dialect: Dialect;
  rows: Row[];
  /** Whether the rows are the whole file. */
  isComplete: boolean;
  /** Whether each row has the parts `key`, `payload` and `vectors`, as in an export. */
  hasWholeRecords: boolean;
  columns: Column[];
  /** The vectors of whole records. */
  vectors: Map<string, v1.VectorParamsInput>;
  /** The start of generated keys. A repeated import of the file produces the same keys. */
  fingerprint: string;
}

export interface ImportPlan {
  sample: Sample;
  columns: Map<string, Column>;
  /** Empty for generated keys. */
  keyPath: string;
  /** The vectors of whole records that the import does not write. */
  omittedVectors?: string[];
}

export async function readSample(file: File, dialect: Dialect): Promise<Sample> {
  const rows = [];
  let chars = 0;
  let isComplete = true;
  for await (const row of readRows(file, dialect)) {
    if (rows.length === SAMPLE_ROWS_MAX || chars > SAMPLE_CHARS_MAX) {
      isComplete = false;
      break;
    }
    rows.push(row);
    chars += row.text.length;
  }
  const objects = rows.flatMap((row) => (row.fields ? [row.fields] : []));
  if (objects.length === 0) {
    throw new Error(
      rows[0] ? `No row is valid. Line ${rows[0].line}: ${rows[0].error}` : "The file has no rows.",
    );
  }
  const records = objects.filter(isWholeRecord);
  const hasWholeRecords = records.length > objects.length / 2;
  const vectors = new Map<string, v1.VectorParamsInput>();
  for (const [name, vector] of hasWholeRecords
    ? records.flatMap((record) => Object.entries(record.vectors ?? {}))
    : []) {
    const shape = vectorShape(vector);
    // A text with one passage has a dense vector.
    if (shape && (!vectors.has(name) || shape.kind === "passages")) {
      vectors.set(name, shape);
    }
  }
  const payloads = hasWholeRecords ? records.map((record) => (record.payload ?? {}) as Fields) : objects;
  const columns = inferColumns(payloads, dialect).map((column): Column =>
    hasWholeRecords && column.shape ? { ...column, type: "any", shape: undefined } : column,
  );
  const fingerprint = hash(`${file.name} ${file.size} ${file.lastModified} ${rows[0]!.text.slice(0, 1_000)}`);
  return { dialect, rows, isComplete, hasWholeRecords, columns, vectors, fingerprint };
}

function isWholeRecord(fields: Fields): boolean {
  return (
    "key" in fields &&
    isMap(fields.payload ?? fields.vectors) &&
    Object.keys(fields).every((name) => RECORD_PARTS.includes(name))
  );
}

/** FNV-1a with 64 bits. Browsers offer their own hash functions only with HTTPS or on localhost. */
function hash(text: string): string {
  let state = 0xcbf29ce484222325n;
  for (const byte of new TextEncoder().encode(text)) {
    state = BigInt.asUintN(64, (state ^ BigInt(byte)) * 0x100000001b3n);
  }
  return state.toString(16).padStart(16, "0");
}

function inferColumns(payloads: Fields[], dialect: Dialect): Column[] {
  const valuesByPath = new Map<string, unknown[]>();
  for (const payload of payloads) {
    for (const [path, value] of leaves(payload)) {
      const values = valuesByPath.get(path) ?? [];
      valuesByPath.set(path, values);
      if (value !== null) {
        values.push(value);
      }
    }
  }
  const parents = new Set([...valuesByPath.keys()].flatMap(parentPaths));
  return Array.from(valuesByPath, ([path, values], index) => {
    const distinct = [...new Set(values)];
    return {
      path,
      isDeclared: index < DECLARED_FIELDS_MAX && isValidPath(path) && !parents.has(path),
      examples: distinct.slice(0, EXAMPLES_MAX),
      isUnique: distinct.length === payloads.length,
      ...(dialect.format === "csv"
        ? inferCells(distinct as string[], dialect)
        : { type: inferType(distinct), shape: vectorShape(distinct[0]) }),
    };
  });
}

function inferCells(cells: string[], { decimalMark }: Dialect): Pick<Column, "type" | "shape" | "hasLists"> {
  const values = cells.map((cell) => guessCell(cell, decimalMark)).filter((value) => value !== undefined);
  const type = inferType(values);
  const isJson = values.length > 0 && values.every((value) => Array.isArray(value) || isMap(value));
  if (!isJson && (type === "any" || isTextType(type))) {
    return { type: inferType(cells) };
  }
  return { type, shape: vectorShape(values[0]), hasLists: isJson };
}

function parentPaths(path: string): string[] {
  return isValidPath(path) ? Array.from(path.matchAll(/\./g), (dot) => path.slice(0, dot.index)) : [];
}

export function defaultKeyPath({ columns }: Sample): string {
  const candidates = columns.filter(
    ({ isUnique, type }) => isUnique && ["integer", "keyword", "uuid"].includes(type),
  );
  return (
    ["_key", "key", "id", "_id", "uuid"].flatMap((name) =>
      candidates.filter(({ path }) => path.toLowerCase() === name),
    )[0]?.path ?? ""
  );
}

/** Applies the user's choices, and the declarations of an existing collection, to the inferred columns. */
export function planColumns(
  sample: Sample,
  choices: Map<string, Partial<Column>>,
  existing?: v1.CollectionSpec,
): Map<string, Column> {
  const freeVectors = new Map(
    Object.entries(existing?.vectors ?? {}).filter(
      ([name, { embedding }]) => !embedding && !sample.columns.some(({ path }) => path === name),
    ),
  );
  const columns = sample.columns.map((inferred) => {
    const column = { ...inferred };
    const choice = choices.get(column.path);
    if (!existing) {
      return { ...column, ...choice };
    }
    const declared = own(existing.fields, column.path);
    if (column.shape && !declared) {
      const fitting = [...freeVectors].find(
        ([, { dims, kind }]) => dims === column.shape!.dims && kind === column.shape!.kind,
      );
      column.vectorName = own(existing.vectors, column.path) ? column.path : fitting?.[0];
      column.type = column.vectorName ? "vector" : "any";
    }
    column.type = choice?.type ?? declared ?? column.type;
    if (column.type === "vector") {
      freeVectors.delete(column.vectorName!);
    }
    return { ...column, isDeclared: declared !== undefined };
  });
  const vectors = columns.filter(({ type }) => type === "vector");
  for (const column of vectors) {
    column.vectorName ??= vectors.length === 1 ? "default" : column.path.replace(/[^\w.-]/g, "_");
  }
  return new Map(columns.map((column) => [column.path, column]));
}

export function isFieldType(type: ColumnType): type is v1.FieldType {
  return !["vector", "any", "skip"].includes(type);
}

/** Passages need the definition of their embedding, which an export of the console does not contain. */
export function passageVectors({ vectors }: Sample): string[] {
  return [...vectors.keys()].filter((name) => vectors.get(name)!.kind === "passages");
}

/** Returns the vectors that the import writes, by name. */
export function plannedVectors({
  sample,
  columns,
  omittedVectors,
}: ImportPlan): Map<string, v1.VectorParamsInput> {
  const vectors = [...columns.values()].filter(({ type }) => type === "vector");
  return new Map([
    ...[...sample.vectors].filter(([name]) => !omittedVectors?.includes(name)),
    ...vectors.map(({ vectorName, shape }) => [vectorName!, shape!] as const),
  ]);
}

export function isEmbedded(column: Column): boolean {
  // Short sentences have the type `keyword`.
  const hasSentences = column.examples.some(
    (value) => previewText(value).split(" ").length >= SENTENCE_WORDS_MIN,
  );
  return isTextType(column.type) && (column.isEmbedded ?? (column.type === "text" || hasSentences));
}

/** Whether the file has texts and no vectors. A large file needs the user's choice: a model can need hours. */
export function suitsModel({ isComplete, columns, vectors }: Sample): boolean {
  return (
    isComplete &&
    columns.some(isEmbedded) &&
    vectors.size === 0 &&
    !columns.some(({ type }) => type === "vector")
  );
}

/** With a `model`, the schema also has a derived vector. */
export function plannedSchema(
  plan: ImportPlan,
  distance: v1.Distance,
  model: string,
): v1.CollectionSpecInput {
  const fields = [...plan.columns.values()].flatMap(({ path, type, isDeclared }) =>
    isDeclared && isFieldType(type) ? [[path, type]] : [],
  );
  const vectors = [...plannedVectors(plan)].map(([name, shape]) => [
    name,
    shape.kind === "sparse" ? shape : { ...shape, distance },
  ]);
  if (model) {
    const paths = [...plan.columns.values()].filter(isEmbedded).map(({ path }) => path);
    if (paths.length === 0) {
      throw new Error("Select at least one field in the column Meaning, or choose no model.");
    }
    let name = "default";
    while (plannedVectors(plan).has(name)) {
      name += "_text";
    }
    vectors.push([name, { embedding: { model, fields: paths } }]);
  }
  return { fields: Object.fromEntries(fields), vectors: Object.fromEntries(vectors) };
}

/** Returns the record of a row as JSON. Throws an error with the reason if the row is invalid. */
export function encodeRow(row: Row, plan: ImportPlan): RawJson {
  const { fields } = row;
  if (!fields) {
    throw new Error(row.error);
  }
  const vectors: Fields = Object.create(null);
  if (plan.sample.hasWholeRecords) {
    if (!isWholeRecord(fields)) {
      throw new Error("expected a record with key, payload and vectors, as in the other lines");
    }
    const payload = jsonPayload((fields.payload ?? {}) as Fields, plan, vectors);
    Object.assign(vectors, fields.vectors);
    plan.omittedVectors?.forEach((name) => delete vectors[name]);
    const { key, expires_at_ms } = fields;
    return new RawJson(stringifyJson({ key, expires_at_ms, payload, vectors }));
  }
  const payload = (plan.sample.dialect.format === "csv" ? csvPayload : jsonPayload)(fields, plan, vectors);
  return new RawJson(stringifyJson({ key: keyOf(row, plan), payload, vectors }));
}

/** The server reads a key such as "42" as a number. */
function keyOf(row: Row, { keyPath, sample, columns }: ImportPlan): string {
  if (!keyPath) {
    return `${sample.fingerprint}-${String(row.line).padStart(10, "0")}`;
  }
  let key = valueAt(row.fields, keyPath);
  const column = columns.get(keyPath)!;
  if (sample.dialect.format === "csv" && typeof key === "string" && column.type !== "skip") {
    key = convertCell(key, column, sample.dialect.decimalMark);
  }
  key = key instanceof RawJson ? Number(key.text) : key;
  if (typeof key !== "string" && !(isNumber(key) && /^-?\d+$/.test(String(key)))) {
    throw new Error(
      `${keyPath}: the key must be a text or an integer, got ${previewText(key ?? undefined, 40) || "no value"}`,
    );
  }
  return String(key);
}

/** Moves the vector columns to `vectors`, and returns the remaining fields. */
function jsonPayload(fields: Fields, plan: ImportPlan, vectors: Fields, prefix = ""): Fields {
  const payload: Fields = Object.create(null);
  for (const [name, value] of Object.entries(fields)) {
    const column = plan.columns.get(prefix + name);
    if (column?.type === "vector") {
      vectors[column.vectorName!] = value ?? undefined;
    } else if (column?.type !== "skip") {
      payload[name] = isMap(value) ? jsonPayload(value, plan, vectors, `${prefix}${name}.`) : value;
    }
  }
  return payload;
}

function csvPayload(cells: Fields, { columns, sample }: ImportPlan, vectors: Fields): Fields {
  // Without a prototype, `__proto__` is an ordinary name.
  const payload: Fields = Object.create(null);
  for (const [path, cell] of Object.entries(cells)) {
    const column = columns.get(path)!;
    const value = cell === null ? undefined : convertCell(cell as string, column, sample.dialect.decimalMark);
    if (column.type === "vector") {
      vectors[column.vectorName!] = value;
    } else if (column.type !== "skip" && value !== undefined) {
      const isFlat = !isValidPath(path) || parentPaths(path).some((parent) => columns.has(parent));
      const steps = isFlat ? [path] : path.split(".");
      const name = steps.pop()!;
      steps.reduce((map, step) => (map[step] ??= Object.create(null)) as Fields, payload)[name] = value;
    }
  }
  return payload;
}
