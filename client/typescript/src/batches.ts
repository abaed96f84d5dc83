// Splits an input of any length into requests, and relates errors and conflicts to the rows of the input.

import { describe, FlotillaError, invalid, type WriteProgress } from "./error.js";
import type { Conflict, Coverage, PartitionIndex } from "./generated/messages.js";
import { encode, packVector, RawJson } from "./json.js";
import type { Items } from "./methods.js";
import { mergeTokens } from "./session.js";
import type { WriteResult } from "./types.js";

const BATCH_ROWS_MAX = 1_000;
/** For rows that the server embeds. At 20 texts per second, a batch needs 3.2 s. */
const BATCH_TEXTS_MAX = 64;
/** Such a batch also ends with the row that reaches this size. */
const BATCH_TEXT_BYTES = 64 << 10;
/** With less text, a write needs no additional time, so the schema is irrelevant. */
const SHORT_TEXT_BYTES = 8 << 10;
const UTF8 = new TextEncoder();
/** A batch ends with the row that reaches this size, far below the limit of a message. */
const BATCH_CHARS = 4 << 20;
/** A slower batch halves the next ones, and one in a quarter of this time doubles them. */
const SLOW_BATCH_MS = 4_000;
const BATCH_ROWS_MIN = 32;

type Argument = "records" | "patches" | "keys";

export interface Batch {
  /** Index of the first row in the input. */
  start: number;
  rows: RawJson[];
  /** The size of the texts in the payloads, if the server may embed them. */
  textBytes: number;
}

/** Also rejects a string, which is an iterable of characters. */
export function checkItems(name: string, items: unknown): void {
  if (typeof items !== "object" || !items || !(Symbol.iterator in items || Symbol.asyncIterator in items)) {
    throw invalid(name, `must be an array or another iterable, got ${describe(items)}`);
  }
}

/**
 * Encodes each row at once, so the source may reuse its buffers. `isEmbedded` can need a request, so only
 * long inputs call it.
 */
export async function* batches(
  name: Argument,
  items: Items<unknown>,
  isEmbedded?: () => Promise<boolean>,
  rowsMax = () => BATCH_ROWS_MAX,
): AsyncGenerator<Batch> {
  checkItems(name, items);
  let batch: Batch = { start: 0, rows: [], textBytes: 0 };
  let hasModel = isEmbedded ? undefined : false;
  let chars = 0;
  for await (const item of items) {
    const row = batch.start + batch.rows.length;
    const text = encode(packVectors(item), [name, row]);
    batch.rows.push(new RawJson(text));
    chars += text.length;
    if (hasModel !== false) {
      const { payload, set } = Object(item);
      batch.textBytes += textBytes(payload ?? set);
      if (batch.rows.length === BATCH_TEXTS_MAX || batch.textBytes > SHORT_TEXT_BYTES) {
        hasModel ??= await isEmbedded?.();
      }
    }
    const isFull = hasModel
      ? batch.rows.length === BATCH_TEXTS_MAX || batch.textBytes >= BATCH_TEXT_BYTES
      : batch.rows.length >= rowsMax();
    if (isFull || chars >= BATCH_CHARS) {
      yield batch;
      batch = { start: row + 1, rows: [], textBytes: 0 };
      chars = 0;
    }
  }
  if (batch.rows.length > 0) {
    yield batch;
  }
}

function textBytes(value: unknown): number {
  if (typeof value === "string") {
    return UTF8.encode(value).length;
  }
  if (typeof value !== "object" || !value) {
    return 0;
  }
  if ("toJSON" in value && typeof value.toJSON === "function") {
    return textBytes(value.toJSON());
  }
  return Object.values(value).reduce((sum: number, member) => sum + textBytes(member), 0);
}

function packVectors(row: unknown): unknown {
  const vectors = (row as { vectors?: object } | undefined)?.vectors;
  if (describe(vectors) !== "Object") {
    return row;
  }
  const entries = Object.entries(vectors!).map(([name, vector]) => [name, packVector(vector)]);
  return { ...row!, vectors: Object.fromEntries(entries) };
}

/** Throws the error of a batch, with the row in the input instead of the row in the batch. */
export function rethrowAtRow(error: unknown, batch: Batch): never {
  if (error instanceof FlotillaError && error.field && error.row !== undefined) {
    const inBatch = `[${error.row}]`;
    const inInput = `[${batch.start + error.row}]`;
    error.field = error.field.replace(inBatch, inInput);
    setMessage(error, error.message.replace(inBatch, inInput));
  }
  throw error;
}

/** Sends the batches one after the other, so that the written rows are always the start of the input. */
export async function writeBatches(
  name: Argument,
  items: Items<unknown>,
  write: (batch: Batch) => Promise<{ coverage?: Coverage; conflicts?: Conflict[] }>,
  {
    onProgress,
    isEmbedded,
  }: { onProgress?: (rows: number) => void; isEmbedded?: () => Promise<boolean> } = {},
): Promise<WriteResult> {
  const progress: WriteProgress = { written: 0, uncertain: 0, conflicts: [] };
  let tokens: PartitionIndex[] = [];
  let rowsMax = BATCH_ROWS_MAX;
  try {
    for await (const batch of batches(name, items, isEmbedded, () => rowsMax)) {
      const started = performance.now();
      const { coverage, conflicts = [] } = await write(batch).catch((error) => {
        progress.uncertain = error?.mayBeApplied === false ? 0 : batch.rows.length;
        rethrowAtRow(error, batch);
      });
      const share = (performance.now() - started) / SLOW_BATCH_MS;
      if (share > 1) {
        rowsMax = Math.max(batch.rows.length >> 1, BATCH_ROWS_MIN);
      } else if (share < 1 / 4) {
        rowsMax = Math.min(2 * rowsMax, BATCH_ROWS_MAX);
      }
      progress.written += batch.rows.length;
      progress.conflicts.push(
        ...conflicts.map((conflict) => ({ ...conflict, index: batch.start + conflict.index })),
      );
      tokens = mergeTokens([...tokens, ...(coverage?.indexes ?? [])]);
      onProgress?.(progress.written);
    }
  } catch (cause) {
    const error =
      cause instanceof FlotillaError ? cause : new FlotillaError("cancelled", `${name}: ${cause}`, { cause });
    error.progress = progress;
    error.mayBeApplied = progress.written + progress.uncertain > 0;
    setMessage(error, `${error.message} (${describeProgress(name, progress)})`);
    throw error;
  }
  return { conflicts: progress.conflicts, tokens };
}

function describeProgress(name: Argument, { written, uncertain, conflicts }: WriteProgress): string {
  const verb = { records: "written", patches: "applied", keys: "deleted" }[name];
  const parts = [];
  if (written > 0) {
    const exception = conflicts.length > 0 ? `, except for ${conflicts.length} with a conflict` : "";
    parts.push(`${name} 0 to ${written - 1} were ${verb}${exception}`);
  }
  if (uncertain > 0) {
    parts.push(`${name} ${written} to ${written + uncertain - 1} may have been ${verb}`);
  }
  return parts.join("; ") || `no ${name} were ${verb}`;
}

/** Node.js prints the stack of an uncaught error, which contains a copy of the message. */
function setMessage(error: Error, message: string): void {
  error.stack = error.stack?.replace(error.message, () => message);
  error.message = message;
}
