// Stores documents one after another. The server converts each file to one record, or to several parts.

import { FlotillaError, parseJson, stringifyJson, type v1 } from "flotilla-db";

import { client, sendHttp } from "../../../app";
import { byteLength, embeddingTimeoutMs } from "../embedding-timeout";

const PART_DELIMITER = "#part=";
/** The annotation with the languages of the texts, and its first value. */
const LANGUAGES = "field:languages:text";
const FIRST_LANGUAGES = "arabic,english,greek,russian";
/** The limit of the server. A browser can report a rejected upload as a lost connection. */
const FILE_BYTES_MAX = 32 << 20;

type Conversion = { records: v1.RecordInput[]; warnings?: string[] };

/** The schema that `flotilla ingest` also creates. Without a model, searches use only words. */
export function documentSchema(model: string): v1.CollectionSpecInput {
  return {
    fields: { text: "text", title: "text", file: "keyword" },
    vectors: model ? { default: { embedding: { model, fields: ["text"] } } } : {},
    annotations: { part_delimiter: PART_DELIMITER, [LANGUAGES]: FIRST_LANGUAGES },
  };
}

async function convert(file: File): Promise<Conversion> {
  if (file.size > FILE_BYTES_MAX) {
    const reason = `file: must have at most ${FILE_BYTES_MAX} bytes, got ${file.size}`;
    throw new FlotillaError("out_of_range", `${reason}; \`flotilla ingest\` reads larger files`);
  }
  // A request with an unreadable file fails like one to a lost server.
  await file.slice(0, 1).arrayBuffer();
  const response = await sendHttp(`/documents/convert?file=${encodeURIComponent(file.name)}`, {
    body: file,
    contentType: "application/octet-stream",
  });
  if (!response.ok) {
    // A proxy responds without JSON.
    const { error } = await response.json().catch(() => ({}));
    throw new FlotillaError(
      response.status === 413 ? "out_of_range" : (error?.code ?? "unknown"),
      error?.message ?? `the conversion failed with the HTTP status ${response.status}`,
    );
  }
  return parseJson(await response.text()) as Conversion;
}

/** Lets searches find inflected words. A key that may only write cannot do this, and still stores the file. */
async function addLanguages(name: string, parts: v1.RecordInput[]): Promise<void> {
  const { collection } = await client().call("collections/get", { name });
  const known = (collection?.spec?.annotations[LANGUAGES] ?? FIRST_LANGUAGES).split(",");
  const all = new Set([...known, ...parts.flatMap(({ payload }) => payload?.["language"] ?? [])]);
  if (all.size > known.length) {
    const annotations = { [LANGUAGES]: [...all].join(",") };
    await client().call("collections/update", { name, annotations });
  }
}

/** Other errors, such as a lost server or a failed model, would also affect the following files. */
function isFileError(error: unknown): boolean {
  return error instanceof FlotillaError
    ? ["invalid_argument", "out_of_range"].includes(error.code)
    : error instanceof DOMException;
}

export class DocumentJob {
  stored = 0;
  readonly skipped: { name: string; error: unknown }[] = [];
  /** The stored files with a part that could not be read. */
  readonly incomplete: { name: string; error: unknown }[] = [];
  /** The written share of the current file, 0 to 1. */
  #fileProgress = 0;

  constructor(
    readonly collection: string,
    readonly files: File[],
  ) {}

  /** Undefined when the job is complete. */
  get current(): File | undefined {
    return this.files[this.stored + this.skipped.length];
  }

  /** 0 to 1. */
  get progress(): number {
    return (this.stored + this.skipped.length + this.#fileProgress) / this.files.length;
  }

  /** `checkpoint` can throw to stop the job. After an error, a further call repeats the current file. */
  async run(checkpoint: () => void): Promise<void> {
    while (this.current) {
      checkpoint();
      try {
        await this.#store(this.current, checkpoint);
        this.stored++;
      } catch (error) {
        if (!isFileError(error)) {
          throw error;
        }
        this.skip(error);
      } finally {
        this.#fileProgress = 0;
      }
    }
  }

  skip(error: unknown): void {
    this.skipped.push({ name: this.current!.name, error });
  }

  async #store(file: File, checkpoint: () => void): Promise<void> {
    const { collection } = this;
    const { records: parts, warnings } = await convert(file);
    // `flotilla ingest` would no longer update the record.
    const stored = await client().call("records/get", {
      collection,
      keys: [file.name],
      fields: ["ingest.path"],
    });
    if (stored.records.some(({ payload }) => payload["ingest"])) {
      throw new FlotillaError(
        "invalid_argument",
        "`flotilla ingest` maintains this file; run that command again",
      );
    }
    // A write waits for the model, so it contains the text of only one part.
    for (const part of parts) {
      checkpoint();
      const timeoutMs = embeddingTimeoutMs(byteLength(stringifyJson(part)));
      await client().call("records/upsert", { collection, records: [part] }, { timeoutMs });
      this.#fileProgress += 1 / parts.length;
    }
    await addLanguages(collection, parts).catch(() => {});
    // An earlier version can have more parts. Other records that name the file remain.
    const documents = client().collection(collection);
    const written = { keys: { keys: parts.map(({ key }) => key!) } };
    const filter = { all: [{ equal: { field: "file", value: file.name } }, { not: written }] };
    for await (const { records } of documents.pages({ filter, fields: [] })) {
      const keys = records.map(({ key }) => String(key));
      await documents.delete(keys.filter((key) => key.startsWith(file.name + PART_DELIMITER)));
    }
    if (warnings) {
      this.incomplete.push({ name: file.name, error: new Error(warnings.join("; ")) });
    }
  }
}
