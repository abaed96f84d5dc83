// Infers the type of a column from its values, and converts the cells of CSV to that type.

import { parseExactJson, RawJson, type v1 } from "flotilla-db";

import { isMap, isNumber, isPoint, isSparseVector, previewText } from "../values";

/** `any` has no declaration, and `skip` omits the column. */
export type ColumnType = v1.FieldType | "vector" | "any" | "skip";

/** Text of this mean length gets a full-text index, as with `flotilla import`. */
const TEXT_CHARS_MIN = 96;
/** A shorter list of numbers is more probably a field than a vector. */
const VECTOR_DIMS_MIN = 8;
const MISSING = /^(|-|NA|N\/A|NaN|NULL|None)$/i;
/** Excludes codes such as `01067`, `+49` and `1E3`. */
const NUMBER = /^-?(0|[1-9]\d*)(\.\d+(e[+-]?\d+)?|e[+-]\d+)?$/i;
const DATETIME =
  /^(\d{4}[-/]\d\d[-/]\d\d|\d\d\.\d\d\.\d{4})([T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?)?$/;
const UUID = /^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i;

export function isTextType(type: ColumnType): boolean {
  return type === "keyword" || type.startsWith("text");
}

function scalarType(value: unknown): ColumnType {
  if (typeof value === "string") {
    if (DATETIME.test(value)) {
      return "datetime";
    }
    return UUID.test(value) ? "uuid" : "keyword";
  }
  if (isNumber(value)) {
    return typeof value === "bigint" || Number.isSafeInteger(value) ? "integer" : "float";
  }
  if (typeof value === "boolean") {
    return "bool";
  }
  return isPoint(value) ? "geo" : "any";
}

/** Returns the declaration for a value, if it has the form of a vector. */
export function vectorShape(value: unknown): v1.VectorParamsInput | undefined {
  if (isSparseVector(value)) {
    return { kind: "sparse", dims: 0 };
  }
  if (isMap(value) && Array.isArray(value.spans)) {
    const shape = vectorShape(value.members);
    return shape && { ...shape, kind: "passages" };
  }
  if (!Array.isArray(value) || value.length === 0) {
    return undefined;
  }
  const member: unknown[] = Array.isArray(value[0]) ? value[0] : value;
  return member.every(isNumber)
    ? { kind: member === value ? "dense" : "multi", dims: member.length }
    : undefined;
}

/** Returns the type that fits all values. A list has the type of its items. */
export function inferType(values: unknown[]): ColumnType {
  const shape = vectorShape(values[0]);
  const isLong = shape && (shape.kind === "sparse" || shape.dims! >= VECTOR_DIMS_MIN);
  if (isLong && values.every((value) => vectorShape(value)?.dims === shape.dims)) {
    return "vector";
  }
  const items = values.flat().filter((item) => item !== null);
  const [first = "any", ...others] = new Set(items.map(scalarType));
  if (others.length === 0 && first !== "keyword") {
    return first;
  }
  if (items.every((item) => typeof item === "string")) {
    const chars = items.reduce((sum, item) => sum + item.length, 0);
    return chars >= TEXT_CHARS_MIN * items.length ? "text" : "keyword";
  }
  return items.every(isNumber) ? "float" : "any";
}

/** Returns the value that a cell probably denotes, or `undefined` for a missing value such as `NA`. */
export function guessCell(cell: string, decimalMark: string): unknown {
  const text = cell.trim();
  if (MISSING.test(text)) {
    return undefined;
  }
  if (/^(true|false)$/i.test(text)) {
    return text.toLowerCase() === "true";
  }
  try {
    return /^[[{]/.test(text) ? parseExactJson(text) : (parseNumber(text, decimalMark) ?? text);
  } catch {
    return text;
  }
}

/** Rejects integers beyond 64 bits, and amounts that a float would round. */
function parseNumber(cell: string, decimalMark: string): unknown {
  let text = cell;
  if (decimalMark === ",") {
    if (cell.includes(".") && !/^-?\d{1,3}(\.\d{3})+(,\d+)?$/.test(cell)) {
      return undefined;
    }
    text = cell.replaceAll(".", "").replace(",", ".");
  }
  if (!NUMBER.test(text) || /^-?(?=.{17})\d+\.\d{1,4}$/.test(text)) {
    return undefined;
  }
  const value = parseExactJson(text);
  return typeof value === "bigint" && (value < -(2n ** 63n) || value >= 2n ** 64n) ? undefined : value;
}

/** Returns `undefined` for a missing value. The server checks lists, datetimes, UUIDs, points and vectors. */
export function convertCell(
  cell: string,
  column: { path: string; type: ColumnType; hasLists?: boolean },
  decimalMark: string,
): unknown {
  const { path, type } = column;
  if (isTextType(type) && !column.hasLists) {
    return cell;
  }
  const value = guessCell(cell, decimalMark);
  if (value === undefined || Array.isArray(value)) {
    return value;
  }
  if (isTextType(type)) {
    return cell;
  }
  const found = scalarType(value);
  if (type === "float" && found === "integer") {
    return typeof value === "bigint" ? value : new RawJson(`${value}.0`);
  }
  if (type === "integer" && value instanceof RawJson) {
    return Number(value.text);
  }
  if (["integer", "float", "bool"].includes(type) && found !== type) {
    throw new Error(`${path}: expected ${type}, got "${previewText(cell, 40)}"`);
  }
  return value;
}
