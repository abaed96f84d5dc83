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

/**
 * A record as one flat object. `vector` is the only vector, or `default`; other vectors have their names.
 * The rest is the payload. An object with `payload` or `vectors` is a {@link NewRecord}.
 */
export type Row<P> = P & { key: v1.KeyInput; vector?: v1.VectorInput; payload?: never; vectors?: never };

/** The derived vector of a text with several passages. */
export interface PassageVectors {
  members: number[][];
  /** The start and the end of each passage, in UTF-8 bytes. */
  spans: number[];
}

/** A record that was read. `vectors` is empty unless the request contains `with_vectors`. */
export interface StoredRecord<P> extends Omit<v1.Record, "payload" | "vectors"> {
  key: v1.Key;
  vectors: Record<string, number[] | number[][] | { indices: number[]; values: number[] } | PassageVectors>;
  payload: P;
}

/** New values by field name or dotted path. */
export type Changes<P> = Partial<P> & { [path: `${string}.${string}`]: unknown };

export interface Patch<P> extends Omit<v1.Patch, "set" | "increment" | "add" | "remove"> {
  key: v1.KeyInput;
  set?: Changes<P>;
  /** Numbers to add to the stored ones, by dotted path. A missing value counts as 0. */
  increment?: { [path: string]: number | bigint };
  /** Elements to append to lists, unless these contain them. Creates missing lists. */
  add?: { [path: string]: readonly unknown[] };
  /** Elements to remove from lists, before `add`. */
  remove?: { [path: string]: readonly unknown[] };
}

export interface PatchMatching<P> extends Omit<v1.PatchMatching, "filter" | "set">, CallOptions {
  set?: Changes<P>;
}

/** A part of a text, with its position. `start` and `end` count code points, not UTF-16 units. */
export interface Passage extends Omit<v1.Passage, "score"> {
  score: number;
}

export interface Hit<P> extends Omit<v1.Hit, "record"> {
  /** After a search of a derived vector: the best parts of the text, best first. */
  passages: Passage[];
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

/** A text to search by meaning, or a dense vector. */
export type SearchTarget = string | number[] | Float32Array | Float64Array;

export interface CreateOptions extends Omit<v1.CollectionSpecInput, "name">, CallOptions {
  /** The dimensions of the vector `default`. */
  dims?: number;
  /** The distance of the vector `default`. Default: cosine. */
  distance?: v1.Distance;
  /** The server derives the vector `default` with this model, by default from the field `text`. */
  embedding?: string | v1.EmbeddingInput;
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

export interface ChangeModelOptions extends WaitOptions {
  /** Default: the only derived vector, or `default`. */
  vector_name?: string;
  /** The dotted paths to embed. Default: the present ones. */
  fields?: string[];
  /** With `false`, the call only starts the change. */
  wait?: boolean;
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
  /** The moment before the call, for `undo`. Empty if there is none. */
  undo: string;
}

export interface DeleteOptions extends CallOptions {
  /**
   * Also erases the history, so that no undo can restore the records. Requires the admin role. Fails while a
   * branch, a named moment or a snapshot has the records.
   */
  permanent?: boolean;
}

/** An added, changed or removed record. A removed one has only its key. */
export interface Change<P> {
  kind: "added" | "changed" | "removed";
  record: StoredRecord<P>;
  /** The former record, if the request contains `with_previous`. */
  previous?: StoredRecord<P>;
}

/** A part of a watch. It can be empty. `next` continues after it. */
export interface ChangePage<P> extends Omit<v1.ChangesResponse, "changes"> {
  changes: Change<P>[];
}

export type DiffOptions = Pick<v1.ChangesRequest, "filter" | "with_vectors" | "with_previous"> & CallOptions;

export type WatchOptions = DiffOptions & {
  /** Starts with all records as additions. */
  snapshot?: boolean;
  /** Starts at this moment. */
  since?: string;
  /** Continues after a page. Fails if the history has ended there. */
  next?: string;
};
