// JSON without loss. `JSON.parse` rounds large integers, and `JSON.stringify` converts NaN to null and a
// Map to an empty object.

import { isInteger, parse as parseLossless } from "lossless-json";

import { describe, invalid } from "./error.js";

const INTEGER_MIN = -(2n ** 63n);
const INTEGER_MAX = 2n ** 64n - 1n;
/** Above the depth of each valid request, and far below that of the stack. */
const DEPTH_MAX = 256;
/** 2^53 has 16 digits. A match within a string only selects the slower parser. */
const LONG_INTEGER = /(?:^|[\s:,[-])\d{16}/;

/** Parses JSON. Integers outside the safe range of `number` become `bigint`. */
export function parse(text: string): unknown {
  return LONG_INTEGER.test(text) ? parseLossless(text, null, parseNumber) : JSON.parse(text);
}

function parseNumber(text: string): number | bigint {
  const number = Number(text);
  return isInteger(text) && !Number.isSafeInteger(number) ? BigInt(text) : number;
}

/** Like `parse`, but a float without a fraction, such as `1.0`, becomes a {@link RawJson}. */
export function parseExact(text: string): unknown {
  return parseLossless(text, null, (digits) =>
    !isInteger(digits) && Number.isSafeInteger(Number(digits)) ? new RawJson(digits) : parseNumber(digits),
  );
}

/** A value that is already encoded. A request contains its text unchanged and unchecked. */
export class RawJson {
  constructor(readonly text: string) {}
}

type Path = (string | number)[];

/**
 * Converts a value to JSON, including `bigint` and typed arrays. Omits properties that are `undefined`.
 *
 * @throws {@link FlotillaError} with the path of a value that JSON or the server cannot represent.
 */
export function stringify(value: unknown): string {
  return encode(value, []);
}

/** Like `stringify`, for the value at `path` of a request. */
export function encode(value: unknown, path: Path): string {
  switch (typeof value) {
    case "string":
    case "boolean":
      return JSON.stringify(value);
    case "number":
      if (!Number.isFinite(value)) {
        reject(path, `must be a finite number, got ${value}`);
      }
      // The usual notation of such a float looks like an integer, and has other digits than its exact value.
      return Math.abs(value) > Number.MAX_SAFE_INTEGER ? value.toExponential() : String(value);
    case "bigint":
      if (value < INTEGER_MIN || value > INTEGER_MAX) {
        reject(path, `must be ${INTEGER_MIN} to ${INTEGER_MAX}, got ${value}`);
      }
      return String(value);
    case "object":
      return value === null ? "null" : encodeObject(value, path);
    default:
      reject(path, `must be a JSON value, got ${describe(value)}`);
  }
}

function encodeObject(value: object, path: Path): string {
  if (value instanceof RawJson) {
    return value.text;
  }
  if (path.length > DEPTH_MAX) {
    reject(path.slice(0, 4), `is circular, or has more than ${DEPTH_MAX} levels`);
  }
  if (Array.isArray(value) || (ArrayBuffer.isView(value) && "length" in value)) {
    const items = Array.from(value as ArrayLike<unknown>, (item, index) => encodeChild(item, path, index));
    return `[${items.join(",")}]`;
  }
  if (value instanceof Date && Number.isNaN(value.getTime())) {
    reject(path, "must be a valid date, got Invalid Date");
  }
  if ("toJSON" in value && typeof value.toJSON === "function") {
    return encode(value.toJSON(), path);
  }
  if (describe(value) !== "Object") {
    reject(path, `must be a JSON value, got ${describe(value)}`);
  }
  const members = Object.entries(value)
    .filter(([, member]) => member !== undefined)
    .map(([name, member]) => `${JSON.stringify(name)}:${encodeChild(member, path, name)}`);
  return `{${members.join(",")}}`;
}

function encodeChild(value: unknown, path: Path, step: string | number): string {
  path.push(step);
  const text = encode(value, path);
  path.pop();
  return text;
}

function reject(path: Path, problem: string): never {
  const steps = path.map((step) => (typeof step === "number" ? `[${step}]` : `.${step}`));
  throw invalid(steps.join("").replace(/^\./, "") || "request", problem);
}
