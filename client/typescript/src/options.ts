// The options of clients and of calls, and their validation for callers without a type checker.

import { describe, invalid } from "./error.js";

/** Which replicas serve a read. With `replica` and `nearest`, the data can be up to `max_lag_ms` old. */
export type ReadPreference = "balanced" | "master" | "replica" | "nearest";

/** Addresses by role, such as `http://router-0:15010`. Each call fails over to all other addresses. */
export interface Hosts {
  /** Preferred for writes, and for reads from masters. */
  master?: string | readonly string[];
  /** Preferred for reads from replicas. */
  replicas?: string | readonly string[];
}

export interface CallOptions {
  /** Aborts the call and its retries. An aborted write may still be applied. */
  signal?: AbortSignal;
  /** Overrides the timeout of the client. For a stream, limits its whole duration. */
  timeoutMs?: number;
  /** Overrides the read preference of the client. */
  readPreference?: ReadPreference;
  /** A read waits until the collection's sync has reached this PostgreSQL position, such as `0/16B3748`. */
  postgresLsn?: string;
  /** Parses the response instead of `parseJson`. With `parseExactJson`, `1.0` and `1` remain different. */
  parse?: (text: string) => unknown;
}

/** The options of `call` and `stream`, which return the messages of the API unchanged. */
export interface MessageOptions extends CallOptions {
  /** Returns dense vectors as base64 of little-endian 32-bit floats. */
  vectorEncoding?: "base64";
}

export interface ClientOptions {
  /** Timeout of a request including all retries, in milliseconds; not for streams. Default: 30,000. */
  timeoutMs?: number;
  /**
   * With several hosts, a request leaves one that shows no sign of life for these milliseconds, or for a third
   * of its timeout. It waits for one that is only slow. Default: 10,000.
   */
  attemptTimeoutMs?: number;
  /** Default: `balanced`, which selects the least loaded replicas. */
  readPreference?: ReadPreference;
  /** Receives the server's warnings, such as a filter on an unknown field. Default: `console.warn`. */
  onWarning?: (warning: string) => void;
}

/** The contents of PEM files. */
export interface TlsOptions {
  /** The certificates to trust instead of those of Node.js. */
  ca?: string;
  /** The client's certificate for mutual TLS. */
  cert?: string;
  /** The private key of `cert`. */
  key?: string;
}

export interface ConnectOptions extends ClientOptions {
  /** An API key or a JSON Web Token. */
  apiKey?: string;
  /** Only on Node.js. */
  tls?: TlsOptions;
}

export interface OpenOptions extends ClientOptions {
  /** ONNX models of the Hugging Face hub to allow. `open` fails if the server already runs without one. */
  models?: readonly string[];
  /** Path of a configuration file, also for other models. It applies only if this call starts the server. */
  config?: string;
  /** Aborts the wait for the server's start. */
  signal?: AbortSignal;
}

export const CALL_OPTIONS = [
  "signal",
  "timeoutMs",
  "readPreference",
  "postgresLsn",
  "parse",
  "vectorEncoding",
];
export const CLIENT_OPTIONS = ["timeoutMs", "attemptTimeoutMs", "readPreference", "onWarning"];
export const TIMEOUT_MS_MAX = 99_999_999;

export function checkObject(name: string, value: unknown): void {
  if (describe(value) !== "Object") {
    throw invalid(name, `must be an object, got ${describe(value)}`);
  }
}

export function checkNames(name: string, value: object, known: string[]): void {
  checkObject(name, value);
  const unknown = Object.keys(value).find((key) => !known.includes(key));
  if (unknown !== undefined) {
    throw invalid(`${name}.${unknown}`, `unknown name; expected one of ${known.join(", ")}`);
  }
}

export function checkOptions(options: ClientOptions, known: string[]): void {
  checkNames("options", options, known);
  for (const name of ["timeoutMs", "attemptTimeoutMs"] as const) {
    const value = options[name];
    if (value !== undefined && !(typeof value === "number" && value >= 1 && value <= TIMEOUT_MS_MAX)) {
      throw invalid(name, `must be 1 to ${TIMEOUT_MS_MAX}, got ${describe(value)}`);
    }
  }
  if (![undefined, "balanced", "master", "replica", "nearest"].includes(options.readPreference)) {
    throw invalid(
      "readPreference",
      `must be balanced, master, replica or nearest, got ${describe(options.readPreference)}`,
    );
  }
}

/** Separates the fields of a request from the options of its call. The server rejects unknown fields. */
export function splitOptions<T extends CallOptions>(options: T): [Omit<T, keyof CallOptions>, CallOptions] {
  checkObject("options", options);
  const { signal, timeoutMs, readPreference, postgresLsn, parse, ...fields } = options;
  return [fields, { signal, timeoutMs, readPreference, postgresLsn, parse }];
}
