// Parses the text of the record editor, and combines it with a concurrent change.

import { parseExactJson, stringifyJson } from "flotilla-db";

import { type Fields, isMap, own } from "../values";

/** Throws an error with the line and the column, or with the path of a number that is out of range. */
export function parseObject(label: string, text: string): Fields {
  try {
    const value = parseExactJson(text);
    if (!isMap(value)) {
      throw new Error("must be a JSON object");
    }
    stringifyJson(value);
    return value;
  } catch (error) {
    const message = (error as Error).message.replace(/at position (\d+)$/, (_, offset: string) => {
      const lines = text.slice(0, Number(offset)).split("\n");
      return `at line ${lines.length}, column ${lines.at(-1)!.length + 1}`;
    });
    throw new Error(`${label}: ${message}`);
  }
}

function isEqual(a: unknown, b: unknown): boolean {
  return a === undefined || b === undefined ? a === b : stringifyJson(a) === stringifyJson(b);
}

/** Returns the names of the fields that were added, changed or removed. */
export function changedNames(before: Fields, after: Fields): string[] {
  return Object.keys({ ...before, ...after }).filter((name) => !isEqual(own(before, name), own(after, name)));
}

export interface Merge {
  fields: Fields;
  /** The fields that both sides changed differently, with the stored value that the edit replaces. */
  collisions: { path: string; stored: unknown }[];
}

/** Applies the changes from `base` to `edited` to the newer version `stored` (three-way merge). */
export function merge(base: Fields, edited: Fields, stored: Fields, prefix = ""): Merge {
  const fields = new Map(Object.entries(stored));
  const collisions: Merge["collisions"][] = [];
  for (const name of changedNames(base, edited)) {
    const [before, mine, theirs] = [base, edited, stored].map((version) => own(version, name));
    if (isMap(before) && isMap(mine) && isMap(theirs)) {
      const inner = merge(before, mine, theirs, `${prefix}${name}.`);
      fields.set(name, inner.fields);
      collisions.push(inner.collisions);
      continue;
    }
    if (!isEqual(before, theirs) && !isEqual(mine, theirs)) {
      collisions.push([{ path: prefix + name, stored: theirs }]);
    }
    if (mine === undefined) {
      fields.delete(name);
    } else {
      fields.set(name, mine);
    }
  }
  return { fields: Object.fromEntries(fields), collisions: collisions.flat() };
}
