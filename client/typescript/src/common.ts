// The exports that are equal on all platforms.

export { Client, type Target } from "./client.js";
export { Collection } from "./collection.js";
export type { ImportOptions, ImportReport } from "./commands.js";
export {
  type ErrorCode,
  type ErrorDetails,
  type ErrorKind,
  FlotillaError,
  type WriteProgress,
} from "./error.js";
/** The messages of the HTTP API. */
export type * as v1 from "./generated/messages.js";
export type { Methods } from "./generated/methods.js";
export type { IngestOptions, IngestReport } from "./ingest.js";
export {
  parse as parseJson,
  parseExact as parseExactJson,
  RawJson,
  stringify as stringifyJson,
} from "./json.js";
export type { Items, Method, RequestOf, ResponseOf, StreamMethod, UnaryMethod } from "./methods.js";
export type {
  CallOptions,
  ClientOptions,
  ConnectOptions,
  Hosts,
  MessageOptions,
  OpenOptions,
  ReadPreference,
  TlsOptions,
} from "./options.js";
export { picture } from "./picture.js";
export { deriveToken, type TokenOptions } from "./token.js";
export type * from "./types.js";
