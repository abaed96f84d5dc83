// Writes the rows of a file in their order, collects the invalid ones, and continues after an interruption.

import { FlotillaError, type RawJson, type v1 } from "flotilla-db";

import { byteLength, embeddingTimeoutMs } from "../embedding-timeout";
import { previewText } from "../values";
import { encodeRow, type ImportPlan } from "./plan";
import { readRows, type Row } from "./rows";

const BATCH_MAX = { rows: 1_000, bytes: 2 << 20 };
/** For rows that the server embeds. A local model reads about 10 kB per second. */
const EMBEDDED_BATCH_MAX = { rows: 64, bytes: 32_000 };
export const REJECTS_MAX = 1_000;
const WARNINGS_MAX = 3;

export interface Reject {
  line: number;
  reason: string;
  /** The start of the row. */
  text: string;
}

export type Upsert = (
  records: RawJson[],
  timeoutMs?: number,
) => Promise<Pick<v1.UpsertResponse, "upserted" | "inserted" | "conflicts" | "coverage">>;
type Batch = { row: Row; record: RawJson; bytes: number }[];

export function rejectOf(row: Row, error: unknown): Reject {
  const reason = (error as Error).message.replace(/^records\[\d+\][.:] ?/, "");
  // A substring would keep its whole chunk of the file in memory.
  return structuredClone({
    line: row.line,
    reason: previewText(reason, 300),
    text: previewText(row.text.trim(), 200),
  });
}

export class ImportJob {
  inserted = 0;
  replaced = 0;
  /** Rows that were not written because their key exists. */
  skipped = 0;
  /** 0 to 1. */
  progress = 0;
  /** All rows up to this line are acknowledged or rejected. */
  line = 0;
  isComplete = false;
  /** By line, because a continued import can reject a row again. */
  readonly rejects = new Map<number, Reject>();
  /** The first warnings of the server, for example about texts that are too long for a model. */
  warnings: string[] = [];

  constructor(
    readonly file: Blob,
    readonly plan: ImportPlan,
    readonly isEmbedded = false,
  ) {}

  /** After an error, a further call continues after the last acknowledged row. */
  async run(upsert: Upsert): Promise<void> {
    const limits = this.isEmbedded ? EMBEDDED_BATCH_MAX : BATCH_MAX;
    let batch: Batch = [];
    let batchBytes = 0;
    for await (const row of readRows(this.file, this.plan.sample.dialect)) {
      if (row.line <= this.line) {
        continue;
      }
      try {
        const record = encodeRow(row, this.plan);
        const bytes = Math.max(
          this.isEmbedded ? byteLength(record.text) : record.text.length,
          row.text.length,
        );
        batch.push({ row, record, bytes });
        batchBytes += bytes;
      } catch (error) {
        this.#reject(row, error);
      }
      if (batch.length === limits.rows || batchBytes >= limits.bytes) {
        await this.#write(batch, upsert);
        batch = [];
        batchBytes = 0;
      }
    }
    await this.#write(batch, upsert);
    this.progress = 1;
    this.isComplete = true;
  }

  async #write(batch: Batch, upsert: Upsert): Promise<void> {
    const last = batch.at(-1)?.row;
    if (!last) {
      return;
    }
    try {
      const bytes = batch.reduce((sum, entry) => sum + entry.bytes, 0);
      const response = await upsert(
        batch.map(({ record }) => record),
        this.isEmbedded ? embeddingTimeoutMs(bytes) : undefined,
      );
      this.inserted += Number(response.inserted);
      this.replaced += Number(response.upserted) - Number(response.inserted);
      this.skipped += response.conflicts.length;
      const warnings = new Set([...this.warnings, ...(response.coverage?.warnings ?? [])]);
      this.warnings = [...warnings].slice(0, WARNINGS_MAX);
    } catch (error) {
      const invalid = error instanceof FlotillaError && batch[error.row ?? -1];
      if (!invalid) {
        throw error;
      }
      this.#reject(invalid.row, error);
      // The server reports one invalid row per request. Halving limits how often a valid row is sent again.
      const rest = batch.filter((entry) => entry !== invalid);
      await this.#write(rest.slice(0, rest.length >> 1), upsert);
      await this.#write(rest.slice(rest.length >> 1), upsert);
    }
    this.line = last.line;
    this.progress = last.progress;
  }

  #reject(row: Row, error: unknown): void {
    if (this.rejects.size === REJECTS_MAX && !this.rejects.has(row.line)) {
      throw new Error(
        `More than ${REJECTS_MAX} rows are invalid. Correct the file or the types, and import it again.`,
      );
    }
    this.rejects.set(row.line, rejectOf(row, error));
  }
}
