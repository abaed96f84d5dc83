// The messages of the API with typed payloads, and the arguments and results of a collection's methods.

import type * as v1 from "./generated/messages.js";
import type { CallOptions } from "./options.js";

/** The payload of a collection without a type argument. */
export type Payload = Record<string, unknown>;

/** The part of the payload `P` with the dotted paths `F`. */
export type Selected<P, F extends string> = string extends F
  ? P
  : Pick<P, F & keyof P> & {
      [K in (F extends `${infer Head}.${string}` ? Head : never) & keyof P]?: Partial<P[K]>;
    };

/** A record to write. */
export interface NewRecord<P> extends Omit<v1.RecordInput, "payload"> {
  key: v1.KeyInput;
  payload?: P;
}

/** A record that was read. `vectors` is empty unless the request contains `with_vectors`. */
export interface StoredRecord<P> extends Omit<v1.Record, "payload" | "vectors"> {
  key: v1.Key;
  vectors: Record<string, number[] | number[][] | { indices: number[]; values: number[] }>;
  payload: P;
}

/** New values by field name or dotted path. */
export type Changes<P> = Partial<P> & { [path: `${string}.${string}`]: unknown };

export interface Patch<P> extends Omit<v1.Patch, "set"> {
  key: v1.KeyInput;
  set?: Changes<P>;
}

export interface PatchMatching<P> extends Omit<v1.PatchMatching, "filter" | "set">, CallOptions {
  set?: Changes<P>;
}

export interface Hit<P> extends Omit<v1.Hit, "record"> {
  record: StoredRecord<P>;
  /** Larger is better. */
  score: number;
}

export interface SearchResult<P> extends Omit<v1.SearchResponse, "hits" | "groups"> {
  /** Best first; empty with groups. */
  hits: Hit<P>[];
  groups: { value?: v1.Value; hits: Hit<P>[] }[];
}

export interface AggregateResult<N extends string> extends Omit<v1.AggregateResponse, "results"> {
  results: Record<N, v1.AggregationResult>;
}

export interface Page<P> extends Omit<v1.ScanResponse, "records"> {
  records: StoredRecord<P>[];
}

/** The fields of the request `R` that the caller of a collection's method sets. */
export type Read<R, F extends string = string> = Omit<
  R,
  "collection" | "keys" | "fields" | "with_payload"
> & {
  /** Return only these dotted paths of the payload; `[]` for no payload. Default: the whole payload. */
  fields?: readonly F[];
};

export interface CreateOptions extends Omit<v1.CollectionSpecInput, "name">, CallOptions {
  /** Accept an existing collection if it has the requested vectors, fields and languages. */
  existOk?: boolean;
}

export interface UpsertOptions extends Pick<v1.UpsertRequest, "mode" | "ttl_ms" | "condition">, CallOptions {
  /** Receives the number of acknowledged rows after each batch. */
  onProgress?: (rows: number) => void;
}

export interface WaitOptions {
  /** Ends the wait, for example `AbortSignal.timeout(60_000)`. The server continues its work. */
  signal?: AbortSignal;
  /** Receives the progress of each derived vector, about once per second. */
  onProgress?: (embeddings: Record<string, v1.EmbeddingStatus>) => void;
}

export interface WriteResult {
  /** The rows that failed a condition. `index` is the position in the whole input. */
  conflicts: v1.Conflict[];
  /** Commit tokens: a read with `read: { tokens }` sees this write on any replica. */
  tokens: v1.PartitionIndex[];
}

export interface UpsertResult extends WriteResult {
  upserted: number;
  /** Number of written records with a new key. */
  inserted: number;
}

export interface PatchResult extends WriteResult {
  patched: number;
}

export interface DeleteResult extends Pick<WriteResult, "tokens"> {
  deleted: number;
}
