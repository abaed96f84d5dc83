// Reads and formats the values of records. A preview reads only the start of texts and lists.

import { RawJson, stringifyJson, type v1 } from "flotilla-db";

import { truncate } from "../../ui/format";

export type Fields = Record<string, unknown>;

const PATHS_MAX = 20_000;
const VISITS_MAX = 50_000;

export function isMap(value: unknown): value is Fields {
  return typeof value === "object" && value !== null && !Array.isArray(value) && !(value instanceof RawJson);
}

/** A `RawJson` is a float without a fraction: see `parseExactJson`. */
export function isNumber(value: unknown): boolean {
  return typeof value === "number" || typeof value === "bigint" || value instanceof RawJson;
}

/** Ignores inherited properties, because a field can have a name such as `constructor`. */
export function own<T>(map: Record<string, T>, name: string): T | undefined {
  return Object.hasOwn(map, name) ? map[name] : undefined;
}

/** Returns the value at a dotted path, or a list if there are several. Names can contain dots. */
export function valueAt(payload: unknown, path: string): unknown {
  const values = valuesAt(payload, path);
  return values.length > 1 ? values : values[0];
}

function valuesAt(value: unknown, path: string): unknown[] {
  if (Array.isArray(value)) {
    return value.flatMap((item) => valuesAt(item, path));
  }
  if (!isMap(value)) {
    return [];
  }
  let values = Object.hasOwn(value, path) ? [value[path]] : [];
  for (let dot = path.indexOf("."); dot >= 0; dot = path.indexOf(".", dot + 1)) {
    values = values.concat(valuesAt(own(value, path.slice(0, dot)), path.slice(dot + 1)));
  }
  return values;
}

export function isPoint(value: unknown): boolean {
  return isMap(value) && isNumber(value.lat) && isNumber(value.lon);
}

export function isSparseVector(value: unknown): value is { indices: unknown[]; values: unknown[] } {
  return isMap(value) && Array.isArray(value.indices) && Array.isArray(value.values);
}

/** Yields the dotted path and the value of each field that has no subfields. */
export function* leaves(fields: Fields, prefix = ""): Generator<[string, unknown]> {
  for (const name of Object.keys(fields)) {
    const value = fields[name];
    if (isMap(value) && !isPoint(value) && !isSparseVector(value)) {
      yield* leaves(value, `${prefix}${name}.`);
    } else {
      yield [prefix + name, value];
    }
  }
}

/** Whether a request can refer to the path. */
export function isValidPath(path: string): boolean {
  return path.length <= 255 && !path.split(".").includes("");
}

/** Returns the known paths, followed by those of the payloads. Examines a bounded number of fields. */
export function addPaths(known: string[], payloads: Fields[]): string[] {
  const paths = new Set(known);
  let visits = 0;
  for (const payload of payloads) {
    for (const [path] of leaves(payload)) {
      if (++visits > VISITS_MAX || paths.size >= PATHS_MAX) {
        return [...paths];
      }
      if (isValidPath(path)) {
        paths.add(path);
      }
    }
  }
  return [...paths];
}

/** Formats a key as an element of a list in the search form. */
export function keyText(key: v1.Key): string {
  return /^[^\s,"]+$/.test(String(key)) ? String(key) : JSON.stringify(key);
}

/** Returns the start of a value. A text has no quotes, unless it is empty or within a list or map. */
export function previewText(value: unknown, charsMax = 120): string {
  if (isPicture(value)) {
    return "Picture";
  }
  if (value === undefined) {
    return "";
  }
  return truncate(typeof value === "string" && value !== "" ? value : jsonStart(value, charsMax), charsMax);
}

/** Whether the value is the data URL of a picture. SVG is not among them, because it can contain more. */
export function isPicture(value: unknown): value is string {
  return typeof value === "string" && /^data:image\/(jpeg|png|webp);base64,/.test(value);
}

/** The result is either complete or longer than `chars`. */
function jsonStart(value: unknown, chars: number): string {
  if (typeof value === "string") {
    return JSON.stringify(value.slice(0, Math.max(chars, 0)));
  }
  if (!Array.isArray(value) && !isMap(value)) {
    return value instanceof RawJson ? value.text : String(value);
  }
  let text = "";
  for (const name of isMap(value) ? Object.keys(value) : value.keys()) {
    if (text.length > chars) {
      break;
    }
    text += (text && ", ") + (typeof name === "string" ? `${name.slice(0, chars)}: ` : "");
    text += jsonStart((value as Fields)[name], chars - text.length);
  }
  return isMap(value) ? `{${text}}` : `[${text}]`;
}

/** Returns indented JSON without loss. A list of plain values stays on one line. */
export function prettyJson(value: unknown, indent = ""): string {
  const inner = `${indent}  `;
  if (Array.isArray(value)) {
    const items = value.map((item) => prettyJson(item, inner));
    const isNested = value.some((item) => isMap(item) || Array.isArray(item));
    return isNested ? `[\n${inner}${items.join(`,\n${inner}`)}\n${indent}]` : `[${items.join(", ")}]`;
  }
  if (!isMap(value)) {
    return stringifyJson(value);
  }
  const lines = Object.keys(value)
    .filter((name) => value[name] !== undefined)
    .map((name) => `${inner}${JSON.stringify(name)}: ${prettyJson(value[name], inner)}`);
  return lines.length > 0 ? `{\n${lines.join(",\n")}\n${indent}}` : "{}";
}
