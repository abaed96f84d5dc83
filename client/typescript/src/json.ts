// JSON without loss. `JSON.parse` rounds large integers, and `JSON.stringify` converts NaN to null and a
// Map to an empty object.

import { isInteger, parse as parseLossless } from "lossless-json";

import { describe, invalid } from "./error.js";
import { shortestFloat } from "./floats.js";

const INTEGER_MIN = -(2n ** 63n);
const INTEGER_MAX = 2n ** 64n - 1n;
/** Above the depth of each valid request, and far below that of the stack. */
const DEPTH_MAX = 256;
/** 2^53 has 16 digits. A match within a string only selects the slower parser. */
const LONG_INTEGER = /(?:^|[\s:,[-])\d{16}/;
/** A float without a fraction, except for the score of a hit. */
const WHOLE_FLOAT = /\d\.0(?:[\]}]|,(?!"highlights":\[))/;

/** The names and positions at which parsed objects and lists had a float without a fraction. */
const wholeFloats = new WeakMap<object, Set<string>>();

/**
 * Parses JSON. Integers outside the safe range of `number` become `bigint`. If the text contains records,
 * `stringify` writes a float such as `1.0` as a float again, as long as it remains in its object or list.
 */
export function parse(text: string): unknown {
  if (text.includes('"payload":') && WHOLE_FLOAT.test(text)) {
    return unwrapFloats(parseExact(text));
  }
  return LONG_INTEGER.test(text) ? parseLossless(text, null, parseNumber) : JSON.parse(text);
}

function unwrapFloats(value: unknown): unknown {
  if (typeof value === "object" && value !== null) {
    for (const [name, member] of Object.entries(value)) {
      if (member instanceof RawJson) {
        (value as Record<string, unknown>)[name] = Number(member.text);
        wholeFloats.set(value, (wholeFloats.get(value) ?? new Set<string>()).add(name));
      } else {
        unwrapFloats(member);
      }
    }
  }
  return value;
}

/** Copies a member to another object, together with the information that it is a float. */
export function copyMember(source: object, name: string, target: object): void {
  Object.defineProperty(target, name, Object.getOwnPropertyDescriptor(source, name)!);
  if (wholeFloats.get(source)?.has(name)) {
    wholeFloats.set(target, (wholeFloats.get(target) ?? new Set<string>()).add(name));
  }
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

/**
 * On Node.js, converts a dense vector to base64, which is shorter and faster than decimal numbers. Returns
 * all other values unchanged.
 */
export function packVector(vector: unknown): unknown {
  if (typeof Buffer === "undefined" || !(Array.isArray(vector) || vector instanceof Float32Array)) {
    return vector;
  }
  const floats = Buffer.allocUnsafe(4 * vector.length);
  for (let index = 0; index < vector.length; index++) {
    const value: unknown = vector[index];
    // The errors for a list name the position.
    if (typeof value !== "number" || !Number.isFinite(Math.fround(value))) {
      return vector;
    }
    floats.writeFloatLE(value, 4 * index);
  }
  return floats.length ? new RawJson(`"${floats.toString("base64")}"`) : vector;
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
  const floats = wholeFloats.get(value);
  if (Array.isArray(value) || (ArrayBuffer.isView(value) && "length" in value)) {
    const type = describe(value);
    const hasFloats = /^Float\d+Array$/.test(type) && !isVector(path);
    const items = Array.from(value as ArrayLike<unknown>, (item, index) =>
      hasFloats
        ? encodeChild(shortestFloat(item as number, type), path, index, true)
        : encodeChild(item, path, index, floats?.has(String(index))),
    );
    return `[${items.join(",")}]`;
  }
  if (value instanceof Date) {
    if (Number.isNaN(value.getTime())) {
      reject(path, "must be a valid date, got Invalid Date");
    }
    // All clients store the same notation.
    return `"${value.toISOString().replace(".000Z", "Z")}"`;
  }
  if ("toJSON" in value && typeof value.toJSON === "function") {
    return encode(value.toJSON(), path);
  }
  if (describe(value) !== "Object") {
    reject(path, `must be a JSON value, got ${describe(value)}`);
  }
  const members = Object.entries(value)
    .filter(([, member]) => member !== undefined)
    .map(([name, member]) => `${JSON.stringify(name)}:${encodeChild(member, path, name, floats?.has(name))}`);
  return `{${members.join(",")}}`;
}

/** The components of vectors keep their binary value. Converting them would also slow down each search. */
function isVector(path: Path): boolean {
  const isInValue = path.some((step) => step === "payload" || step === "set" || step === "defaults");
  return !isInValue && path.some((step) => step === "vector" || step === "vectors");
}

function encodeChild(value: unknown, path: Path, step: string | number, isFloat = false): string {
  if (isFloat && Number.isSafeInteger(value)) {
    return Object.is(value, -0) ? "-0.0" : `${value}.0`;
  }
  path.push(step);
  const text = encode(value, path);
  path.pop();
  return text;
}

function reject(path: Path, problem: string): never {
  const steps = path.map((step) => (typeof step === "number" ? `[${step}]` : `.${step}`));
  throw invalid(steps.join("").replace(/^\./, "") || "request", problem);
}
