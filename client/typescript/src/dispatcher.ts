// Applies the rule of an RPC to its messages: read options, request ids, commit tokens and warnings.

import { checkItems } from "./batches.js";
import type { Call, Connection } from "./connection.js";
import { hasEmbedding } from "./embeddings.js";
import { describe, invalid } from "./error.js";
import type { CollectionSpecInput, Coverage, ReadOptions } from "./generated/messages.js";
import { REQUEST_STREAMS, RESPONSE_STREAMS } from "./generated/methods.js";
import { packVector, parse, stringify } from "./json.js";
import {
  type Items,
  type Method,
  type ResponseOf,
  RULES,
  type StreamMethod,
  type UnaryMethod,
} from "./methods.js";
import {
  CALL_OPTIONS,
  type CallOptions,
  checkObject,
  checkOptions,
  type ClientOptions,
  type MessageOptions,
  type ReadPreference,
  TIMEOUT_MS_MAX,
} from "./options.js";
import { RequestIdPool } from "./request-id.js";
import { Session } from "./session.js";

const TIMEOUT_MS_DEFAULT = 30_000;
const ATTEMPT_TIMEOUT_MS_DEFAULT = 10_000;
/** The declaration of a derived vector can wait for the download of its model. */
const DOWNLOAD_TIMEOUT_MS = 600_000;
/** A small local model on one idle core is about 3 times as fast. */
const EMBEDDED_BYTES_PER_MS = 1;

/** From this size on, a write waits for a slow server for this number of further timeouts. */
const LARGE_CHARS = 32 << 10;
const OVERTIMES = 3;

/** The fields of requests that the dispatcher reads. */
interface RequestFields {
  collection?: string;
  request?: unknown;
  spec?: CollectionSpecInput;
  add_vectors?: CollectionSpecInput["vectors"];
  read?: ReadOptions;
  vector?: unknown;
  searches?: RequestFields[];
}

/** The fields of responses that the dispatcher reads. */
interface ResponseFields {
  coverage?: Coverage;
  warnings?: string[];
  responses?: ResponseFields[];
}

export class Dispatcher {
  readonly #requestIds: RequestIdPool;
  readonly #options: ClientOptions;
  #session?: Session;

  constructor(
    readonly connection: Connection,
    options: ClientOptions,
    requestIds = new RequestIdPool(),
  ) {
    this.#options = options;
    this.#requestIds = requestIds;
  }

  withSession(): Dispatcher {
    const dispatcher = new Dispatcher(this.connection, this.#options, this.#requestIds);
    dispatcher.#session = new Session();
    return dispatcher;
  }

  /** For writes that the server embeds. */
  withTimeToEmbed(textBytes: number): Dispatcher {
    const extended =
      (this.#options.timeoutMs ?? TIMEOUT_MS_DEFAULT) + Math.ceil(textBytes / EMBEDDED_BYTES_PER_MS);
    const options = { ...this.#options, timeoutMs: Math.min(extended, TIMEOUT_MS_MAX) };
    const dispatcher = new Dispatcher(this.connection, options, this.#requestIds);
    dispatcher.#session = this.#session;
    return dispatcher;
  }

  warn(warning: string): void {
    (this.#options.onWarning ?? printWarning)(warning);
  }

  async call<M extends UnaryMethod>(
    method: M,
    request: object,
    options: MessageOptions,
  ): Promise<ResponseOf<M>> {
    checkCall(method, request, options, false);
    if (RULES[method] === "write" && !REQUEST_STREAMS.has(method) && !(request as RequestFields).request) {
      return this.#requestIds.withId((id) => this.call(method, { ...request, request: id }, options));
    }
    let response;
    for await (const message of this.#send(method, request, options)) {
      response = message;
    }
    return response as ResponseOf<M>;
  }

  async *stream<M extends StreamMethod>(
    method: M,
    request: object,
    options: MessageOptions,
  ): AsyncGenerator<ResponseOf<M>, void> {
    checkCall(method, request, options, true);
    yield* this.#send(method, request, options) as AsyncGenerator<ResponseOf<M>>;
  }

  async *#send(method: Method, request: RequestFields, options: MessageOptions): AsyncGenerator<unknown> {
    const rule = RULES[method];
    const preference = options.readPreference ?? this.#options.readPreference ?? "balanced";
    const collections = new Set<string>();
    const encode = (message: RequestFields) => {
      checkObject("request", message);
      if (rule === "write" && message.collection) {
        collections.add(message.collection);
      }
      return stringify(
        rule === "read" ? this.#completeRead(method, message, preference, options.postgresLsn) : message,
      );
    };
    const body = REQUEST_STREAMS.has(method)
      ? encodeLines(request as Items<RequestFields>, encode)
      : encode(request);
    const isLargeWrite = rule === "write" && typeof body === "string" && body.length >= LARGE_CHARS;
    const responses = this.connection.send({
      method,
      body,
      preference: rule === "read" ? preferenceOf(request.searches?.[0] ?? request, preference) : "master",
      isResponseStream: RESPONSE_STREAMS.has(method),
      signal: options.signal,
      parse: options.parse ?? parse,
      vectorEncoding: options.vectorEncoding,
      ...this.#timeouts(method, request, options, isLargeWrite),
    });
    for await (const response of responses as AsyncIterable<ResponseFields>) {
      for (const collection of collections) {
        this.#session?.recordWrite(collection, response.coverage?.indexes ?? []);
      }
      const results = method === "records/pipeline" ? Object.values(response) : [response];
      for (const warning of new Set(results.flatMap(warningsOf))) {
        this.warn(warning);
      }
      yield response;
    }
  }

  #timeouts(
    method: Method,
    request: RequestFields,
    options: CallOptions,
    isLargeWrite: boolean,
  ): Pick<Call, "timeoutMs" | "silenceMs" | "overtimeMs" | "onPause"> {
    const timeoutMs = options.timeoutMs ?? this.#options.timeoutMs ?? TIMEOUT_MS_DEFAULT;
    if (hasEmbedding(request.spec?.vectors ?? request.add_vectors)) {
      return { timeoutMs: options.timeoutMs ?? Math.max(timeoutMs, DOWNLOAD_TIMEOUT_MS) };
    }
    // A newer server can have methods without a rule.
    if ((RULES[method] ?? "once") === "once") {
      return { timeoutMs };
    }
    if (REQUEST_STREAMS.has(method) || RESPONSE_STREAMS.has(method)) {
      return { timeoutMs: options.timeoutMs ?? Infinity };
    }
    return {
      timeoutMs,
      silenceMs: Math.min(this.#options.attemptTimeoutMs ?? ATTEMPT_TIMEOUT_MS_DEFAULT, timeoutMs / 3),
      overtimeMs: isLargeWrite ? Math.min(OVERTIMES * timeoutMs, TIMEOUT_MS_MAX) : 0,
      onPause:
        RULES[method] === "write" && timeoutMs >= TIMEOUT_MS_DEFAULT ? (text) => this.warn(text) : undefined,
    };
  }

  /** Adds the preference, the LSN and the session's tokens to each read in a request, and packs its vector. */
  #completeRead(method: Method, request: RequestFields, fallback: ReadPreference, lsn?: string): object {
    if (method === "records/pipeline") {
      const entries = Object.entries(request).map(([name, value]) => {
        const inner = name === "search_batch" ? "search/search_batch" : "search/search";
        return [
          name,
          value && typeof value === "object" ? this.#completeRead(inner, value, fallback, lsn) : value,
        ];
      });
      return Object.fromEntries(entries);
    }
    if (method === "search/search_batch") {
      const searches = request.searches?.map((search) =>
        this.#completeRead("search/search", search, fallback, lsn),
      );
      return { ...request, searches };
    }
    checkObject("read", request.read ?? {});
    const read = { ...request.read };
    read.postgres_lsn ??= lsn;
    const preference = preferenceOf(request, fallback);
    if (preference !== "balanced") {
      read.preference ??= preference === "master" ? "leader" : preference;
    }
    const mayLag = preference === "replica" || preference === "nearest" || read.max_lag_ms;
    // Linearizable reads contain all acknowledged writes without tokens.
    read.consistency ??= mayLag ? "bounded" : "linearizable";
    if (this.#session && read.consistency !== "linearizable") {
      read.tokens = [...(read.tokens ?? []), ...this.#session.tokens(request.collection ?? "")];
    }
    const vector = method === "search/search" ? packVector(request.vector) : request.vector;
    return { ...request, read, vector };
  }
}

function checkCall(method: string, request: object, options: CallOptions, expectsStream: boolean): void {
  if (!/^\w+\/\w+$/.test(method)) {
    throw invalid("method", `must have the form service/method, got ${describe(method)}`);
  }
  if (method in RULES && RESPONSE_STREAMS.has(method) !== expectsStream) {
    throw invalid("method", `use ${expectsStream ? "call()" : "stream()"} for ${method}`);
  }
  if (REQUEST_STREAMS.has(method)) {
    checkItems("request", request);
  } else {
    checkObject("request", request);
  }
  checkOptions(options, CALL_OPTIONS);
}

/** The field `read.preference` of a request overrides the options. */
function preferenceOf(request: RequestFields, fallback: ReadPreference): ReadPreference {
  const preference = request.read?.preference ?? fallback;
  if (preference === "leader" || preference === "master") {
    return "master";
  }
  return preference === "replica" || preference === "nearest" ? preference : "balanced";
}

async function* encodeLines<T>(messages: Items<T>, encode: (message: T) => string): AsyncGenerator<string> {
  for await (const message of messages) {
    yield `${encode(message)}\n`;
  }
}

function warningsOf({ warnings = [], coverage, responses = [] }: ResponseFields): string[] {
  const missing = coverage?.missing?.map(
    ({ partition, reason }) => `the result lacks partition ${partition}: ${reason}`,
  );
  return [...warnings, ...(coverage?.warnings ?? []), ...(missing ?? []), ...responses.flatMap(warningsOf)];
}

function printWarning(warning: string): void {
  console.warn(`flotilla-db: ${warning.replace(/\p{Cc}/gu, " ")}`);
}
