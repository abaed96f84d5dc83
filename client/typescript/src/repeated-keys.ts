// Counts the rows of a write that repeat a key, because the collection keeps only one row of each.

import type { Items } from "./methods.js";

const UUID = /^(?:urn:uuid:|\{)?([\da-f]{32}|[\da-f]{8}-[\da-f-]{27})\}?$/i;

/** Yields the records, and warns at their end. It keeps hashes, because a `Set` is limited to 2^24 keys. */
export async function* reportingRepeatedKeys(
  records: Items<unknown>,
  warn: (warning: string) => void,
): AsyncGenerator<unknown> {
  let hashes = new Float64Array(8);
  let rows = 0;
  for await (const record of records) {
    if (rows === hashes.length) {
      const full = hashes;
      hashes = new Float64Array(2 * rows);
      hashes.set(full);
    }
    const key = String(Object(record).key);
    hashes[rows++] = hash(UUID.exec(key)?.[1]?.replaceAll("-", "").toLowerCase() ?? key);
    yield record;
  }
  const sorted = hashes.subarray(0, rows).sort();
  const count = sorted.filter((each, index) => each === sorted[index - 1]).length;
  if (count > 0) {
    warn(`an earlier row has the same key in ${count} of ${rows} rows; each key has one record`);
  }
}

/** Returns 53 bits. */
function hash(text: string): number {
  let [high, low] = [1, 2];
  for (let index = 0; index < text.length; index++) {
    low = Math.imul(low ^ text.charCodeAt(index), 0x9e3779b1);
    high = Math.imul(high ^ (low >>> 13), 0x85ebca6b);
    low ^= high >>> 15;
  }
  return (high >>> 11) * 2 ** 32 + (low >>> 0);
}
