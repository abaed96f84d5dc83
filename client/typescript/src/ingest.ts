// The types of `Client.ingest`. Only the entry point for Node.js contains its implementation.

export interface IngestOptions {
  /** Default: `documents`. It is created if it is missing. */
  collection?: string;
  /** The embedding model of a new collection. Default: the only model of the server, or else a static one. */
  model?: string;
  /** Fields for all records, such as `{ team: "sales" }`. */
  fields?: Record<string, unknown>;
  /** The encoding of texts that are not Unicode and declare no other one. Default: a guess. */
  encoding?: string;
  /** Receives the numbers of finished files and of all files, at most once per second. */
  onProgress?: (done: number, total: number) => void;
  /** Stops the call. The next one continues its work. */
  signal?: AbortSignal;
}

/** The numbers of files. A renamed file counts as added and as removed. */
export interface IngestReport {
  added: number;
  updated: number;
  removed: number;
  unchanged: number;
  /** Files of other types, such as videos. */
  unsupported: number;
  unsupported_files: string[];
  /** The files that could not be read. Their former texts are removed. */
  skipped: { file: string; reason: string }[];
  /** The stored files with a part that could not be read, such as a scanned page. */
  incomplete: { file: string; reason: string }[];
  /** By file, for those that this call has read. */
  guessed_encodings: Record<string, string>;
}

export type Ingest = (folder: string, options: IngestOptions) => Promise<IngestReport>;
