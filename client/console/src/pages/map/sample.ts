// Reads a uniform random sample of a collection, with limits on each response and on the whole transfer.

import { type Client, parseJson, type StoredRecord, type v1 } from "flotilla-db";

import { type StoredVector, toFeatures } from "./features";

const HITS_MAX = 10_000;
const BATCH_KEYS_MAX = 1_000;
const BATCH_BYTES = 2_000_000;
/** Enough for 20,000 vectors of 1,536 dimensions. */
export const TRANSFER_BYTES_MAX = 200_000_000;

export interface Source {
  db: Client;
  collection: string;
  signal: AbortSignal;
}

export interface SampleOptions {
  vector: string;
  params: v1.VectorParams;
  filter: string;
  size: number;
  seed: number;
}

/** Returns the keys in random order, so that each prefix is also a uniform sample. */
export async function sampleKeys(
  { db, collection, signal }: Source,
  { vector, filter, size, seed }: SampleOptions,
): Promise<Sample> {
  const conditions: v1.Filter[] = [{ has_vector: { name: vector } }, ...(filter.trim() ? [filter] : [])];
  const counted = await db.call("records/count", { collection, filter: { all: conditions } }, { signal });
  const keys: v1.Key[] = [];
  while (keys.length < size) {
    const limit = Math.min(size - keys.length, HITS_MAX);
    const { hits } = await db
      .collection(collection)
      .search({ sample_seed: seed, filter: { all: conditions }, limit, fields: [], signal });
    const found = hits.map((hit) => hit.record.key);
    keys.push(...found);
    if (found.length < limit) {
      break;
    }
    // An offset cannot reach beyond `HITS_MAX`.
    conditions.push({ not: { keys: { keys: found } } });
  }
  const total = Math.max(Number(counted.count), keys.length);
  return { keys, total, warnings: counted.coverage?.warnings ?? [] };
}

/** Visits the records that still exist. Returns false if it stops at `bytesMax`. */
export async function readRecords(
  { db, collection, signal }: Source,
  request: v1.GetRequest & { keys: v1.Key[] },
  visit: (records: StoredRecord<v1.Record["payload"]>[]) => void,
  bytesMax = TRANSFER_BYTES_MAX,
): Promise<boolean> {
  let bytes = 0;
  const parse = (text: string) => {
    bytes += text.length;
    return parseJson(text);
  };
  let done = 0;
  let batchKeys = 4;
  while (done < request.keys.length && bytes < bytesMax) {
    const keys = request.keys.slice(done, done + batchKeys);
    const options = { signal, parse, vectorEncoding: "base64" } as const;
    const { records } = await db.call("records/get", { ...request, collection, keys }, options);
    visit(records as Parameters<typeof visit>[0]);
    done += keys.length;
    // The schema does not determine the size of payloads, sparse vectors and multivectors.
    batchKeys = Math.min(Math.ceil((BATCH_BYTES * done) / bytes), batchKeys * 8, BATCH_KEYS_MAX);
  }
  return done === request.keys.length;
}

export interface Sample {
  keys: v1.Key[];
  versions?: Map<v1.Key, v1.Int64 | undefined>;
  /** The number of records that have the vector and match the filter. */
  total: number;
  warnings: string[];
}

/** `rows` contains the features of each key. `onProgress` receives 0 to 1. */
export async function readSample(
  source: Source,
  options: SampleOptions,
  onProgress: (share: number) => void,
): Promise<{ sample: Sample; rows: Float32Array[] }> {
  const wanted = await sampleKeys(source, options);
  const sample: Sample = { ...wanted, keys: [], versions: new Map() };
  const rows: Float32Array[] = [];
  const isComplete = await readRecords(source, { keys: wanted.keys, with_vectors: true }, (records) => {
    for (const { key, version, vectors } of records) {
      const vector: StoredVector | undefined = vectors[options.vector];
      if (vector) {
        sample.keys.push(key);
        sample.versions!.set(key, version);
        rows.push(toFeatures(vector, options.params));
      }
    }
    onProgress(rows.length / wanted.keys.length);
  });
  if (!isComplete) {
    sample.warnings.push(
      `the sample is smaller than requested, because a map reads at most ${TRANSFER_BYTES_MAX / 1e6} MB of vectors`,
    );
  }
  return { sample, rows };
}
