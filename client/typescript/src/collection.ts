// Typed access to the records of one collection.

import { type Batch, batches, checkItems, rethrowAtRow, writeBatches } from "./batches.js";
import type { Dispatcher } from "./dispatcher.js";
import { areEmbeddingsComplete, defaultVectorName, hasEmbedding } from "./embeddings.js";
import { describe, FlotillaError, invalid } from "./error.js";
import type * as v1 from "./generated/messages.js";
import { searchResult } from "./hits.js";
import type { Items, ResponseOf, UnaryMethod } from "./methods.js";
import { type CallOptions, checkNames, checkObject, splitOptions } from "./options.js";
import { markSelection, wholeRecords } from "./partial-records.js";
import { reportingRepeatedKeys } from "./repeated-keys.js";
import { type DeclaredVectors, expandRows, expandSearch } from "./short-forms.js";
import type {
  AggregateResult,
  Change,
  ChangeModelOptions,
  ChangePage,
  DeleteOptions,
  DeleteResult,
  DiffOptions,
  Hit,
  NewRecord,
  Page,
  Patch,
  PatchMatching,
  PatchResult,
  Payload,
  Read,
  Row,
  SearchResult,
  SearchTarget,
  Selected,
  StoredRecord,
  UpsertOptions,
  UpsertResult,
  WaitOptions,
  WatchOptions,
} from "./types.js";

const SCAN_PAGE_RECORDS = 1_000;
const FILL_INTERVAL_MS = 1_000;
const WATCH_WAIT_MS = 20_000;

/**
 * A collection or an alias. All methods reject with a {@link FlotillaError}.
 *
 * @typeParam P - The type of the payloads. Only the compiler checks it; the server checks declared fields.
 */
export class Collection<P extends object = Payload> {
  readonly #dispatcher: Dispatcher;
  readonly name: string;
  /** From the last known schema. */
  #vectors?: DeclaredVectors;

  /** @internal */
  constructor(dispatcher: Dispatcher, name: string, vectors?: DeclaredVectors) {
    this.#dispatcher = dispatcher;
    this.name = name;
    this.#vectors = vectors;
  }

  /** Returns the schema, the size and the progress of the indexes. */
  async info(options: CallOptions = {}): Promise<v1.GetCollectionResponse> {
    return this.#cacheSchema(await this.#call("collections/get", options));
  }

  /** Adds and drops fields and vectors, and changes search defaults and `text_settings`. Keeps the rest. */
  async update(
    change: Omit<v1.UpdateCollectionRequest, "name"> & CallOptions,
  ): Promise<v1.UpdateCollectionResponse> {
    return this.#cacheSchema(await this.#call("collections/update", change));
  }

  /**
   * Embeds all records with another model, and then switches to it atomically. The vector keeps its name, and
   * reads and writes continue. Waits like `waitForEmbeddings`. Idempotent.
   */
  async changeModel(model: string, options: ChangeModelOptions = {}): Promise<void> {
    checkNames("options", options, ["vector_name", "fields", "wait", "signal", "onProgress"]);
    const { vector_name, fields, wait = true, signal, onProgress } = options;
    const { vectors } = (await this.info({ signal })).collection!.spec!;
    const name =
      vector_name ?? defaultVectorName(Object.keys(vectors).filter((each) => vectors[each]?.embedding));
    await this.update({ add_vectors: { [name]: { embedding: { model, fields, replaces: name } } }, signal });
    if (wait) {
      await this.waitForEmbeddings({ signal, onProgress });
      if (this.#vectors?.[name]?.embedding?.model !== model) {
        throw new FlotillaError("aborted", `another call has cancelled the change to the model ${model}`);
      }
    }
  }

  /**
   * Waits until all records with text have their derived vectors, for example after `add_vectors`. The
   * server retries after a failure of a model, so such a failure is only a warning.
   */
  async waitForEmbeddings(options: WaitOptions = {}): Promise<void> {
    checkNames("options", options, ["signal", "onProgress"]);
    const { signal, onProgress } = options;
    let reported: string[] = [];
    for (;;) {
      const info = await this.info({ signal });
      const embeddings = info.status?.embeddings ?? {};
      onProgress?.(embeddings);
      if (areEmbeddingsComplete(info)) {
        return;
      }
      const errors = Object.values(embeddings).flatMap(({ error }) => error || []);
      errors.filter((error) => !reported.includes(error)).forEach((error) => this.#dispatcher.warn(error));
      reported = errors;
      await this.#dispatcher.connection.sleep(FILL_INTERVAL_MS, signal);
    }
  }

  /**
   * Creates an independent collection with the same records and indexes, without a copy. The name
   * `NAME@LABEL` instead keeps a read-only moment until it is deleted.
   */
  async branch(name: string, options: CallOptions = {}): Promise<Collection<P>> {
    await this.#dispatcher.call("collections/branch", { source: this.name, name }, options);
    return new Collection(this.#dispatcher, name);
  }

  /** Atomically gives this branch the name of its parent. Fails if that has changed, unless `force`. */
  async promote(options: { force?: boolean } & CallOptions = {}): Promise<v1.PromoteResponse> {
    return this.#call("collections/promote", options);
  }

  /**
   * Atomically returns to the moment `to`, by default the one before the last destructive call. Also brings
   * back a deleted collection.
   */
  async undo(request: Omit<v1.UndoRequest, "name"> & CallOptions = {}): Promise<v1.UndoResponse> {
    if (request.to === "") {
      throw invalid("to", "is empty: the call had no moment before it; see history()");
    }
    this.#vectors = undefined;
    return this.#call("collections/undo", request);
  }

  /** Returns the last events, the named moments and the branches. */
  async history(request: Omit<v1.HistoryRequest, "name"> & CallOptions = {}): Promise<v1.HistoryResponse> {
    return this.#call("collections/history", request);
  }

  /** Yields the changes that lead from another collection or `NAME@MOMENT` to this one. */
  async *diff(from: string, options: DiffOptions = {}): AsyncGenerator<Change<P>, void> {
    for await (const page of this.#changePages({ ...options, from })) {
      yield* page.changes;
    }
  }

  /**
   * Yields pages of committed changes without an end, by default from the first iteration on. The changes of
   * a key arrive in order, and several between two pages as one. A record that leaves the filter is removed.
   */
  watch({ snapshot, since, ...options }: WatchOptions = {}): AsyncGenerator<ChangePage<P>, void> {
    const from = since ? `${this.name}@${since}` : snapshot ? "" : this.name;
    return this.#changePages({ ...options, from, follow: true, wait_ms: WATCH_WAIT_MS });
  }

  async *#changePages(options: v1.ChangesRequest & CallOptions): AsyncGenerator<ChangePage<P>, void> {
    const [request, callOptions] = splitOptions({ ...options, collection: this.name });
    do {
      const page = await this.#dispatcher.call("collections/changes", request, callOptions);
      request.next = page.next;
      yield page as ChangePage<P>;
    } while (request.next);
  }

  /** Splits a text into tokens, with the rules and the stop words of a text field. */
  async analyze(text: string, field: string, options: CallOptions = {}): Promise<v1.TextToken[]> {
    const request = { collection: this.name, field, text };
    return (await this.#dispatcher.call("collections/analyze", request, options)).tokens;
  }

  /**
   * Starts to remove deleted data from disk. Repeat it with the `log_indexes` until `pending` is empty. If a
   * response has `holders`, these keep some of the data, and the call has started only with `force`.
   */
  async compact(
    options: Omit<v1.CompactCollectionRequest, "name"> & CallOptions = {},
  ): Promise<v1.CompactCollectionResponse> {
    return this.#call("collections/compact", options);
  }

  /**
   * Inserts or replaces any number of records or flat rows, in batches of up to 1,000.
   * The timeout applies to each batch. Hits and the results of other reads are valid records. If their read
   * has omitted vectors or fields, the call reads these parts of the stored records and keeps them.
   * With the mode `merge`, each existing record keeps the fields and vectors that its row lacks.
   *
   * @throws {@link FlotillaError} with the invalid `row`, and with the written records in `progress`.
   */
  async upsert(
    records: Items<NewRecord<P> | Row<P> | Hit<P>>,
    options: UpsertOptions = {},
  ): Promise<UpsertResult> {
    const { onProgress, ...rest } = options;
    const counts = { upserted: 0, inserted: 0 };
    const step = undoStepOf(records);
    const write = async ({ rows, textBytes }: Batch) => {
      const response = await this.#call("records/upsert", rest, { records: rows, ...step(rows) }, textBytes);
      counts.upserted += Number(response.upserted);
      counts.inserted += Number(response.inserted);
      return response;
    };
    const result = await writeBatches("records", this.#whole(records, options), write, {
      onProgress,
      isEmbedded: () => this.#vectorsForNewRecords(options).then(hasEmbedding),
    });
    if (counts.upserted + result.conflicts.length === 0) {
      // An empty input has no batch that would create the collection.
      await this.#vectorsForNewRecords(options);
    }
    return { ...counts, ...result };
  }

  /** Changes parts of any number of records, in batches like `upsert`. A missing record is a conflict. */
  async patch(
    patches: Items<Patch<P>>,
    options: Omit<v1.PatchList, "patches"> & CallOptions = {},
  ): Promise<PatchResult> {
    const [fields, callOptions] = splitOptions(options);
    let patched = 0;
    const step = undoStepOf(patches);
    const write = async ({ rows, textBytes }: Batch) => {
      const request = { patches: { ...fields, patches: rows }, ...step(rows) };
      const response = await this.#call("records/patch", callOptions, request, textBytes);
      patched += Number(response.patched);
      return response;
    };
    const result = await writeBatches("patches", patches, write, {
      isEmbedded: () => this.#declaredVectors(options).then(hasEmbedding),
    });
    return { patched, ...result };
  }

  /** Changes all records that match. A partition changes more than 10,000 records in several steps. */
  async patchMatching(filter: v1.Filter, change: PatchMatching<P>): Promise<v1.PatchResponse> {
    const [fields, callOptions] = splitOptions(change);
    return this.#call("records/patch", callOptions, { matching: { ...fields, filter } });
  }

  /** Deletes any number of records by key, in batches like `upsert`, or all records that match a filter. */
  async delete(
    target: Items<v1.KeyInput> | { filter: v1.Filter },
    options: DeleteOptions = {},
  ): Promise<DeleteResult> {
    if (options.permanent && !isFilterTarget(target)) {
      // The server checks one call as a whole, so it refuses all keys or none.
      const lists = [];
      for await (const { rows } of batches("keys", target)) {
        lists.push({ keys: { keys: rows } });
      }
      target = lists.length > 0 ? { filter: { any: lists } as unknown as v1.Filter } : [];
    }
    if (isFilterTarget(target)) {
      const response = await this.#call("records/delete", options, target);
      return {
        deleted: Number(response.deleted),
        tokens: response.coverage?.indexes ?? [],
        undo: response.undo,
      };
    }
    let deleted = 0;
    let undo = "";
    let undoStep: bigint | undefined;
    const { tokens } = await writeBatches("keys", target, async ({ rows: keys }) => {
      // A small first batch is the only one, and may share the step of other small deletes.
      undoStep ??= keys.length > 9 ? crypto.getRandomValues(new BigUint64Array(1))[0] : undefined;
      const response = await this.#call("records/delete", options, { keys, undo_step: undoStep ?? 0 });
      undo = deleted === 0 ? response.undo : undo;
      deleted += Number(response.deleted);
      return response;
    });
    return { deleted, tokens, undo };
  }

  /**
   * Atomically replaces all records that match `filter` by `records`, which must match it too. Readers see
   * either the old or the new set. If `records` throws or a record is invalid, the old set remains.
   */
  async replace(
    filter: v1.Filter,
    records: Items<NewRecord<P> | Row<P>>,
    options: CallOptions = {},
  ): Promise<v1.ReplaceResponse> {
    checkItems("records", records);
    const collection = this.name;
    const isEmbedded = () => this.#vectorsForNewRecords(options).then(hasEmbedding);
    const whole = this.#whole(records, options);
    async function* messages() {
      yield { collection, filter };
      for await (const batch of batches("records", whole, isEmbedded)) {
        yield { records: batch.rows };
      }
    }
    return this.#dispatcher.call("records/replace", messages(), options);
  }

  /** Returns the records that exist, in the order of the keys. Reads up to 1,000 keys with each request. */
  async get<F extends string = string>(
    keys: Items<v1.KeyInput>,
    options: Read<v1.GetRequest, F> & CallOptions = {},
  ): Promise<StoredRecord<Selected<P, F>>[]> {
    const records = [];
    for await (const batch of batches("keys", keys)) {
      const call = this.#call("records/get", withPayload(options), { keys: batch.rows });
      const response = await call.catch((error) => rethrowAtRow(error, batch));
      records.push(...response.records);
    }
    return records as StoredRecord<Selected<P, F>>[];
  }

  /**
   * Yields the records that match, by key or by `order_by`. `limit` is their total number; default: all.
   *
   * @throws {@link FlotillaError} with the code `aborted` if the server has lost the state of the scan,
   * which it keeps for 60 s after each 1,000 records.
   */
  async *scan<F extends string = string>(
    request: Read<v1.ScanRequest, F> & CallOptions = {},
  ): AsyncGenerator<StoredRecord<Selected<P, F>>, void> {
    checkObject("request", request);
    let remaining = request.limit ?? Infinity;
    if (!(remaining >= 1)) {
      throw invalid("limit", `must be at least 1, got ${describe(remaining)}`);
    }
    // Unlike a stream, pages are retried, and need no connection while the caller's loop is busy.
    for await (const page of this.pages({ ...request, limit: Math.min(remaining, SCAN_PAGE_RECORDS) })) {
      if (page.state_changed) {
        throw stateLost();
      }
      yield* page.records.slice(0, remaining);
      remaining -= page.records.length;
      if (remaining <= 0) {
        return;
      }
    }
  }

  /**
   * Yields pages of `limit` records, by default 100. Each page is a request with retries. It fails like `scan`,
   * unless it continues at the `next` of an earlier page: it then sets `state_changed`.
   */
  async *pages<F extends string = string>(
    request: Read<v1.ScanRequest, F> & CallOptions = {},
  ): AsyncGenerator<Page<Selected<P, F>>, void> {
    let next = request.next;
    do {
      const page = await this.#call("records/scan", { ...withPayload(request), next });
      if (page.state_changed && !request.next) {
        throw stateLost();
      }
      next = page.next;
      yield page as Page<Selected<P, F>>;
    } while (next);
  }

  /** Counts the records that match, or all records. */
  async count(
    filter?: v1.Filter,
    options: Pick<v1.CountRequest, "read"> & CallOptions = {},
  ): Promise<number> {
    const response = await this.#call("records/count", options, { filter });
    return Number(response.count);
  }

  /** Computes metrics and groups. `results` has the names of `aggregations`. */
  async aggregate<N extends string>(
    aggregations: Record<N, v1.Aggregation>,
    options: Pick<v1.AggregateRequest, "filter" | "read"> & CallOptions = {},
  ): Promise<AggregateResult<N>> {
    return (await this.#call("records/aggregate", options, { aggregations })) as AggregateResult<N>;
  }

  /**
   * Searches by `vector` or `near_text`, by `text`, by both (hybrid search), or by `recommend`.
   * `search("question", options)` and `search(vector, options)` are short for the first two.
   */
  async search<F extends string = string>(
    query: SearchTarget | (Read<v1.SearchRequest, F> & CallOptions),
    options: Read<v1.SearchRequest, F> & CallOptions = {},
  ): Promise<SearchResult<Selected<P, F>>> {
    const request = expandSearch(query);
    checkObject("request", request);
    checkObject("options", options);
    return searchResult(await this.#call("search/search", withPayload({ ...options, ...request })));
  }

  /** Runs up to 1,000 searches in one request, and returns the results in the same order. */
  async searchBatch<F extends string = string>(
    requests: readonly (SearchTarget | Read<v1.SearchRequest, F>)[],
    options: CallOptions = {},
  ): Promise<SearchResult<Selected<P, F>>[]> {
    checkItems("requests", requests);
    const searches = requests.map((request) => ({
      ...withPayload(expandSearch(request)),
      collection: this.name,
    }));
    const { responses } = await this.#dispatcher.call("search/search_batch", { searches }, options);
    responses.forEach((response, index) => markSelection(response, searches[index]?.fields));
    return responses.map((response) => searchResult(response));
  }

  /**
   * Yields the nearest records of each record, or all pairs that reach `score_threshold`, with the progress.
   * With `table: {}`, the responses contain the parts of an Arrow IPC stream as base64 instead of `pairs`.
   */
  async *neighbors(
    options: Omit<v1.NeighborsRequest, "collection"> & CallOptions = {},
  ): AsyncGenerator<v1.NeighborsResponse, void> {
    const [request, callOptions] = splitOptions({ ...options, collection: this.name });
    yield* this.#dispatcher.stream("search/neighbors", request, callOptions);
  }

  /** Runs a tree of stages that find, fuse, rescore, rerank and diversify hits. */
  async query<F extends string = string>(
    request: Read<v1.QueryRequest, F> & CallOptions,
  ): Promise<SearchResult<Selected<P, F>>> {
    return searchResult(await this.#call("search/query", withPayload(request)));
  }

  #whole(records: Items<unknown>, { signal, timeoutMs, mode }: UpsertOptions): Items<unknown> {
    // The old values of a replica would overwrite newer ones.
    const options = { signal, timeoutMs, readPreference: "master", with_vectors: true } as const;
    const rows = expandRows(records, () => this.#vectorsForNewRecords(options));
    return wholeRecords(
      reportingRepeatedKeys(rows, (warning) => this.#dispatcher.warn(warning)),
      // The server keeps the stored parts of merged records.
      mode === "merge"
        ? undefined
        : (keys, withPayload) => {
            const read = () => this.get<string>(keys, { ...options, fields: withPayload ? undefined : [] });
            return this.#readOrCreate(read, options) as Promise<StoredRecord<Payload>[]>;
          },
    );
  }

  #cacheSchema<R extends { collection?: v1.Collection }>(response: R): R {
    this.#vectors = response.collection?.spec?.vectors ?? {};
    return response;
  }

  async #declaredVectors({ signal, timeoutMs }: CallOptions): Promise<DeclaredVectors> {
    if (!this.#vectors) {
      await this.info({ signal, timeoutMs });
    }
    return this.#vectors!;
  }

  async #vectorsForNewRecords(options: CallOptions): Promise<DeclaredVectors> {
    return this.#vectors ?? this.#readOrCreate(() => this.#declaredVectors(options), options);
  }

  /** Runs a read that prepares an upsert or a replacement. */
  async #readOrCreate<T>(read: () => Promise<T>, { signal, timeoutMs }: CallOptions): Promise<T> {
    try {
      return await read();
    } catch (error) {
      if (!(error instanceof FlotillaError && error.code === "not_found")) {
        throw error;
      }
      // An empty upsert creates a missing collection from its template.
      await this.#call("records/upsert", { signal, timeoutMs });
      return read();
    }
  }

  /** Sends a request with the name of this collection, the request fields among `options`, and `more`. */
  async #call<M extends UnaryMethod, O extends CallOptions>(
    method: M,
    options: O,
    more: object = {},
    textBytes?: number,
  ): Promise<ResponseOf<M>> {
    const [fields, callOptions] = splitOptions(options);
    const nameField = method.startsWith("collections/") ? "name" : "collection";
    const runsModel = textBytes !== undefined && hasEmbedding(this.#vectors);
    const dispatcher = runsModel ? this.#dispatcher.withTimeToEmbed(textBytes) : this.#dispatcher;
    const response = await dispatcher.call(
      method,
      { ...more, ...fields, [nameField]: this.name },
      callOptions,
    );
    markSelection(response as object, (fields as { fields?: readonly string[] }).fields);
    return response;
  }
}

function stateLost(): FlotillaError {
  return new FlotillaError(
    "aborted",
    "the state of the scan is lost, so records could be missing: scan again",
  );
}

function isFilterTarget(target: unknown): target is { filter: v1.Filter } {
  // Arrays and streams inherit a method with this name.
  return Object.hasOwn(Object(target), "filter");
}

function withPayload<R extends { fields?: readonly string[] }>(request: R): R {
  checkObject("request", request);
  return { with_payload: !request.fields, ...request };
}

/** Returns the field that joins the batches of `items` to one step of an undo. A single batch needs none. */
function undoStepOf(items: unknown): (rows: unknown[]) => { undo_step?: bigint } {
  let step: bigint | undefined;
  return (rows) =>
    Array.isArray(items) && items.length === rows.length
      ? {}
      : { undo_step: (step ??= crypto.getRandomValues(new BigUint64Array(1))[0]!) };
}
