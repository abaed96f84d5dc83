// Stores documents one after another. The server converts each file to records, with the rules of
// `flotilla ingest` for the keys of its parts and for the fields that users have added.

import { FlotillaError, parseJson, stringifyJson, type v1 } from "flotilla-db";

import { client, sendHttp } from "../../../app";
import { byteLength, embeddingTimeoutMs } from "../embedding-timeout";

const PART_DELIMITER = "#part=";
const LANGUAGES = { "field:languages:text": "auto" };
/** The limit of the server. A browser can report a rejected upload as a lost connection. */
const FILE_BYTES_MAX = 32 << 20;

type Conversion = { records: v1.RecordInput[]; warnings?: string[]; guessed_encodings: string[] };

/** The schema that `flotilla ingest` also creates. Without a model, searches use only words. */
export function documentSchema(model: string): v1.CollectionSpecInput {
  return {
    fields: { text: "text", title: "text", file: "keyword", language: "keyword" },
    vectors: model ? { default: { embedding: { model, fields: ["text", "preview"] } } } : {},
    annotations: { part_delimiter: PART_DELIMITER, ...LANGUAGES },
  };
}

async function convert(file: File, stored: object[]): Promise<Conversion> {
  if (file.size > FILE_BYTES_MAX) {
    const reason = `file: must have at most ${FILE_BYTES_MAX} bytes, got ${file.size}`;
    throw new FlotillaError("out_of_range", `${reason}; \`flotilla ingest\` reads larger files`);
  }
  // A request with an unreadable file fails like one to a lost server.
  await file.slice(0, 1).arrayBuffer();
  const head = new Blob([stringifyJson(stored)]);
  const response = await sendHttp(
    `/documents/convert?stored=${head.size}&file=${encodeURIComponent(file.name)}`,
    {
      body: new Blob([head, file]),
      contentType: "application/octet-stream",
    },
  );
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

/** Lets searches find inflections and identifiers. A key that may only write still stores the file. */
async function prepareSearch(name: string, isCode: boolean): Promise<void> {
  const { spec } = (await client().call("collections/get", { name })).collection!;
  const isPlain =
    spec!.fields.text === "text" && !spec!.languages.text && spec!.analyzers.text?.code === false;
  if (isCode && isPlain) {
    await client().call("collections/update", {
      name,
      annotations: LANGUAGES,
      drop_fields: ["text"],
      add_fields: { text: "text" },
      analyzers: { text: { code: true } },
    });
  } else if (Object.entries(LANGUAGES).some(([key, value]) => spec!.annotations[key] !== value)) {
    await client().call("collections/update", {
      name,
      annotations: LANGUAGES,
      add_fields: { language: spec!.fields.language ?? "keyword" },
    });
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
  /** The stored files with a guessed encoding. */
  readonly guessed: { name: string; error: unknown }[] = [];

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
    return (this.stored + this.skipped.length) / this.files.length;
  }

  /** `checkpoint` can throw to stop the job. After an error, a further call repeats the current file. */
  async run(checkpoint: () => void): Promise<void> {
    while (this.current) {
      checkpoint();
      try {
        await this.#store(this.current);
        this.stored++;
      } catch (error) {
        if (!isFileError(error)) {
          throw error;
        }
        this.skip(error);
      }
    }
  }

  skip(error: unknown): void {
    this.skipped.push({ name: this.current!.name, error });
  }

  async #store(file: File): Promise<void> {
    const { collection } = this;
    const documents = client().collection(collection);
    // Other records can also name the file.
    const stored = [];
    for await (const { records } of documents.pages({
      key_prefix: file.name,
      limit: 10,
    })) {
      for (const {
        key,
        payload: { text: _, preview: __, ...payload },
      } of records) {
        if (String(key).split(PART_DELIMITER)[0] === file.name) {
          stored.push({ key: String(key), payload });
        }
      }
    }
    const { records, warnings, guessed_encodings } = await convert(file, stored);
    await prepareSearch(collection, records[0]?.payload?.["type"] === "code").catch(() => {});
    // The server embeds all parts of one write before it stores any.
    const timeoutMs = embeddingTimeoutMs(byteLength(stringifyJson(records)));
    await client().call("records/upsert", { collection, records }, { timeoutMs });
    await documents.delete(
      stored.map(({ key }) => key).filter((key) => records.every((part) => part.key !== key)),
    );
    this.guessed.push(
      ...guessed_encodings.map((name) => ({
        name: file.name,
        error: new Error(`the encoding ${name} is a guess; if it is wrong, save the file as UTF-8`),
      })),
    );
    if (warnings) {
      this.incomplete.push({ name: file.name, error: new Error(warnings.join("; ")) });
    }
  }
}
