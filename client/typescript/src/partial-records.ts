// Completes records that a read returned without their vectors, or with only some fields. An upsert replaces
// whole records, so writing such a record would delete the other parts.

import { checkItems } from "./batches.js";
import { describe, invalid } from "./error.js";
import { copyMember } from "./json.js";
import type { Items } from "./methods.js";
import type { Payload, StoredRecord } from "./types.js";

type Stored = StoredRecord<Payload>;
/** Returns the current records that exist, with their vectors. */
type Reader = (keys: Stored["key"][], withPayload: boolean) => Promise<Stored[]>;

const READ_RECORDS_MAX = 1_000;

/** The selected paths, by the `vectors` of a record: a copy with a new payload still has that object. */
const selections = new WeakMap<object, readonly string[]>();

/** Remembers that the records of a response contain only these paths. */
export function markSelection(response: object, fields: readonly string[] | undefined): void {
  if (fields) {
    const { records = [], hits = [], groups = [] } = response as Results;
    for (const record of [...records, ...hits.map((hit) => hit.record)]) {
      selections.set(record.vectors, fields);
    }
    groups.forEach((group) => markSelection(group, fields));
  }
}

interface Results {
  records?: Stored[];
  hits?: { record: Stored }[];
  groups?: Results[];
}

/** Yields whole records. The input can also contain hits. Without `read`, records stay as they are. */
export async function* wholeRecords(items: Items<unknown>, read?: Reader): AsyncGenerator<unknown> {
  checkItems("records", items);
  let partial: Stored[] = [];
  let row = 0;
  for await (const item of items) {
    const isHit = describe(item) === "Object" && "record" in (item as object) && "score" in (item as object);
    const record = (isHit ? (item as { record: unknown }).record : item) as Stored;
    const isPartial =
      read && describe(record) === "Object" && (lacksVectors(record) || selections.has(record.vectors));
    if (partial.length === READ_RECORDS_MAX || (partial.length > 0 && !isPartial)) {
      yield* await complete(partial, row - partial.length, read!);
      partial = [];
    }
    row++;
    if (isPartial) {
      partial.push(record);
    } else {
      yield record;
    }
  }
  if (partial.length > 0) {
    yield* await complete(partial, row - partial.length, read!);
  }
}

/** Only reads return a version together with an empty object of vectors. */
function lacksVectors({ version, vectors }: Stored): boolean {
  return Boolean(version) && describe(vectors) === "Object" && Object.keys(vectors).length === 0;
}

async function complete(records: Stored[], firstRow: number, read: Reader): Promise<Stored[]> {
  const withPayload = records.some(({ vectors }) => selections.has(vectors));
  const found = await read(
    records.map(({ key }) => key),
    withPayload,
  );
  const byKey = new Map(found.map((record) => [String(record.key), record]));
  return records.map((record, index) => {
    const stored = byKey.get(String(record.key));
    const paths = selections.get(record.vectors);
    if (!stored) {
      return record;
    }
    const field = `records[${firstRow + index}].payload`;
    return {
      ...record,
      vectors: lacksVectors(record) ? stored.vectors : record.vectors,
      payload: paths ? merge(stored.payload, record.payload ?? {}, paths, field) : record.payload,
    };
  });
}

/** Replaces the values of `stored` at the dotted paths, and adds new fields. */
function merge(stored: Payload, selected: Payload, paths: readonly string[], field: string): Payload {
  const merged: Payload = {};
  for (const name of Object.keys(stored).filter((name) => !paths.includes(name))) {
    copyMember(stored, name, merged);
  }
  for (const [name, value] of Object.entries(selected)) {
    const below = paths
      .filter((path) => path.startsWith(`${name}.`))
      .map((path) => path.slice(name.length + 1));
    const whole = below.length > 0 && Object.hasOwn(merged, name) ? merged[name] : undefined;
    if (Array.isArray(whole)) {
      throw invalid(
        `${field}.${name}`,
        "was read only in part, without the positions in its list; select the whole field",
      );
    }
    if (describe(whole) === "Object" && describe(value) === "Object") {
      merged[name] = merge(whole as Payload, value as Payload, below, `${field}.${name}`);
    } else {
      copyMember(selected, name, merged);
    }
  }
  return merged;
}
