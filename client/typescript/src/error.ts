// The error of all calls, classified by how the caller should react.

import type { Conflict } from "./generated/messages.js";

/** How the caller should react to an error. After `fix_request`, the unchanged call fails again. */
export type ErrorKind =
  "fix_request" | "not_found" | "already_exists" | "denied" | "retry" | "wait" | "internal";

const KINDS = {
  invalid_argument: "fix_request",
  out_of_range: "fix_request",
  unimplemented: "fix_request",
  not_found: "not_found",
  already_exists: "already_exists",
  unauthenticated: "denied",
  permission_denied: "denied",
  resource_exhausted: "wait",
  unavailable: "retry",
  deadline_exceeded: "retry",
  aborted: "retry",
  cancelled: "retry",
  failed_precondition: "fix_request",
  internal: "internal",
  unknown: "internal",
  data_loss: "internal",
} as const;

/** The name of a gRPC status code. */
export type ErrorCode = keyof typeof KINDS;

/** The server returns these codes before it changes anything. Others can follow a write to some partitions. */
const CODES_WITHOUT_EFFECT: ErrorCode[] = [
  "invalid_argument",
  "out_of_range",
  "unimplemented",
  "not_found",
  "already_exists",
  "unauthenticated",
  "permission_denied",
];

/** The optional parts of a {@link FlotillaError}. */
export interface ErrorDetails {
  reason?: string;
  field?: string;
  metadata?: Record<string, string>;
  retryAfterMs?: number;
  cause?: unknown;
}

/** The state of the input after a write of several rows has failed. Later rows were not written. */
export interface WriteProgress {
  /** Number of rows from the start of the input that the server has applied, except for `conflicts`. */
  written: number;
  /** Number of rows after those, each of which may or may not be applied. */
  uncertain: number;
  conflicts: Conflict[];
}

/** An error of the server, of the connection or of an argument. After an abort, `name` is `AbortError`. */
export class FlotillaError extends Error {
  override name = "FlotillaError";
  /** A failed connection has the code `unavailable`. */
  readonly code: ErrorCode;
  readonly kind: ErrorKind;
  /** Such as `QUORUM_LOST` or `TENANT_LIMIT`; `NOT_SENT` if no connection was established. Can be empty. */
  readonly reason: string;
  /** Details of the reason, such as the name of the `limit`. */
  readonly metadata: Record<string, string>;
  /** The delay after which the server advises a retry, in milliseconds. */
  readonly retryAfterMs?: number;
  /** Path of the invalid argument, such as `records[1200].vectors.default`. */
  field?: string;
  /** Set by `upsert`, `patch` and `delete` of a collection. */
  progress?: WriteProgress;
  /** Whether an attempt of the call may have had an effect. */
  mayBeApplied: boolean;

  constructor(code: ErrorCode, message: string, details: ErrorDetails = {}) {
    super(message, "cause" in details ? { cause: details.cause } : undefined);
    this.code = code;
    // Without a delay, waiting does not resolve the limit.
    const isFixedLimit = code === "resource_exhausted" && details.retryAfterMs === undefined;
    this.kind = isFixedLimit ? "fix_request" : (KINDS[code] ?? "internal");
    this.reason = details.reason ?? "";
    this.metadata = details.metadata ?? {};
    this.retryAfterMs = details.retryAfterMs;
    this.field = details.field;
    this.mayBeApplied = !CODES_WITHOUT_EFFECT.includes(code) && this.reason !== NOT_SENT;
  }

  /** Index of the invalid record, patch or key in the whole input, from 0. */
  get row(): number | undefined {
    const match = this.field?.match(/^(?:(?:records|patches|keys)\.?)+\[(\d+)\]/);
    return match ? Number(match[1]) : undefined;
  }
}

/** The reason of an error before the first byte of a request was sent. */
export const NOT_SENT = "NOT_SENT";

export function invalid(field: string, problem: string): FlotillaError {
  return new FlotillaError("invalid_argument", `${field}: ${problem}`, { field, reason: "INVALID_ARGUMENT" });
}

/** Returns an error like those of Node.js: its name is `AbortError`, and its cause is the signal's reason. */
export function aborted(signal: AbortSignal): FlotillaError {
  const error = new FlotillaError("cancelled", "the call was aborted", { cause: signal.reason });
  error.name = "AbortError";
  return error;
}

/** Returns a short form of any value, for a message. */
export function describe(value: unknown): string {
  if (typeof value === "string") {
    return JSON.stringify(value.slice(0, 100));
  }
  return Object(value) === value ? Object.prototype.toString.call(value).slice(8, -1) : String(value);
}

/** Converts the `error` object of a response. */
function fromWire(
  error: ErrorDetails & { code: ErrorCode; message: string; retry_after_ms?: number },
): FlotillaError {
  return new FlotillaError(error.code, error.message, { ...error, retryAfterMs: error.retry_after_ms });
}

/** Codes for the responses of a proxy, as in gRPC's "HTTP to gRPC Status Code Mapping". */
const PROXY_CODES: Record<number, ErrorCode> = {
  401: "unauthenticated",
  403: "permission_denied",
  404: "unimplemented",
  413: "out_of_range",
  429: "unavailable",
  502: "unavailable",
  503: "unavailable",
  504: "unavailable",
};

/** Converts a response that is not a valid result. */
export function fromResponse(status: number, body: string): FlotillaError {
  try {
    const { error } = JSON.parse(body);
    if (Object.hasOwn(KINDS, error.code)) {
      return fromWire(error);
    }
  } catch {
    // The response is from a proxy or from another program.
  }
  return new FlotillaError(
    PROXY_CODES[status] ?? "unknown",
    `unexpected response with the HTTP status ${status}: ${describe(body)}`,
  );
}
