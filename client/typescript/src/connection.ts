// Sends encoded calls to the hosts, with timeouts, failover and retries.

import { aborted, FlotillaError, fromResponse, invalid, NOT_SENT } from "./error.js";
import { Host } from "./hosts.js";
import type { ReadPreference } from "./options.js";
import type { HttpResponse, Transport } from "./transport.js";

/** A field that each result of the method has, unlike the JSON of a gateway or of another program. */
const RESULT_FIELDS: Record<string, string | undefined> = {
  "records/get": "records",
  "records/scan": "records",
  "records/scan_stream": "records",
  "records/count": "count",
  "records/aggregate": "count",
  "records/upsert": "upserted",
  "records/upsert_stream": "upserted",
  "records/patch": "patched",
  "records/delete": "deleted",
  "records/replace": "written",
  "search/search": "hits",
  "search/query": "hits",
  "search/search_batch": "responses",
  "search/neighbors": "records_total",
  "collections/list": "collections",
};
const TICKET = "flotilla-resume";
const BACKOFF_MS_MIN = 20;
const BACKOFF_MS_MAX = 1_000;
/** The client waits this much longer than the server, because the server's error contains the reason. */
const TIMEOUT_GRACE_MS = 100;
/** With a smaller share of the timeout, a retry would only replace the error by a misleading one. */
const RETRY_SHARE_MIN = 0.02;

export interface Call {
  method: string;
  /** The JSON of a message, or the lines of a stream. */
  body: string | AsyncIterable<string>;
  preference: ReadPreference;
  /** Infinity for no timeout. */
  timeoutMs: number;
  /** Present if the call is idempotent. It leaves a host after this time without a sign of life. */
  silenceMs?: number;
  /** Further time for one more attempt, if the server is too slow for the timeout. */
  overtimeMs?: number;
  /** Present if the call outlasts the pauses of a model's provider. */
  onPause?: (message: string) => void;
  isResponseStream: boolean;
  parse: (text: string) => unknown;
  vectorEncoding?: "base64";
  signal?: AbortSignal;
}

export class Connection {
  readonly #hosts: Host[];
  #calls = 0;
  readonly #transport: Transport;
  readonly #headers: Record<string, string>;
  /** The running steps, by the signal of their caller. */
  readonly #running = new Map<AbortSignal | undefined, Set<AbortController>>();
  /** The running checks, by their host and their timeout. */
  readonly #checks = new Map<string, Promise<boolean>>();
  #closeReason?: string;

  constructor(hosts: Host[], transport: Transport, apiKey?: string) {
    if (apiKey !== undefined && !/^[!-~]+$/.test(apiKey)) {
      throw invalid("apiKey", "must be ASCII text without spaces and line breaks, and not empty");
    }
    this.#hosts = hosts;
    this.#transport = transport;
    this.#headers = apiKey === undefined ? {} : { authorization: `Bearer ${apiKey}` };
  }

  /** Yields the messages of the response. Never retries after the first one. */
  async *send(call: Call): AsyncGenerator<unknown> {
    let deadline = performance.now() + call.timeoutMs;
    let overtimeMs = call.overtimeMs ?? 0;
    let backoffMs = BACKOFF_MS_MIN;
    let firstTimeout: FlotillaError | undefined;
    const failures: Failures = { mayBeApplied: false };
    try {
      for (;;) {
        const error = yield* this.#tryHosts(call, deadline, failures);
        if (!error) {
          return;
        }
        const delayMs = retryDelayMs(call, error, backoffMs);
        if (error.reason === "MODEL_PAUSE" && call.onPause && delayMs < Infinity) {
          call.onPause(`the write waits: ${error.message}`);
          deadline = performance.now() + delayMs + call.timeoutMs;
        }
        // The first attempt has had the most time to find the cause.
        const reported = error.code === "deadline_exceeded" ? (firstTimeout ??= error) : error;
        const nextStart = performance.now() + delayMs + call.timeoutMs * RETRY_SHARE_MIN;
        if (nextStart >= deadline && error.code !== "unavailable") {
          deadline += overtimeMs;
          overtimeMs = 0;
        }
        if (nextStart >= deadline) {
          throw reported;
        }
        await this.sleep(delayMs, call.signal);
        backoffMs = failures.ticket ? BACKOFF_MS_MIN : Math.min(backoffMs * 2, BACKOFF_MS_MAX);
      }
    } catch (error) {
      if (error instanceof FlotillaError) {
        error.mayBeApplied = failures.mayBeApplied;
      }
      throw error;
    }
  }

  /** Tries each host at most once. Returns the last error if none of them succeeds. */
  async *#tryHosts(
    call: Call,
    deadline: number,
    failures: Failures,
  ): AsyncGenerator<unknown, FlotillaError | undefined> {
    let lastError: FlotillaError | undefined;
    const hosts = Host.order(this.#hosts, call.preference, this.#calls++);
    hosts.sort((a, b) => Number(b === failures.pausedHost) - Number(a === failures.pausedHost));
    for (const host of hosts) {
      const started = performance.now();
      if (lastError && deadline < Infinity && started + call.timeoutMs * RETRY_SHARE_MIN >= deadline) {
        break;
      }
      // An attempt gets all the time, because a retry would start its work again.
      const timeoutMs = Math.max(deadline - started, 1);
      const scope = this.#enter(call.signal);
      try {
        yield* this.#attempt(host, call, Math.ceil(timeoutMs), scope.controller, failures.ticket);
        if (call.silenceMs !== undefined) {
          host.recordSuccess(performance.now() - started);
        }
        return undefined;
      } catch (error) {
        if (!(error instanceof FlotillaError)) {
          throw error;
        }
        failures.mayBeApplied ||= error.mayBeApplied;
        failures.pausedHost = error.reason === "MODEL_PAUSE" ? host : undefined;
        failures.ticket = error.metadata[TICKET];
        const isNotSent = error.reason === NOT_SENT;
        if (!isNotSent && !isTransient(error)) {
          return error;
        }
        host.recordFailure();
        if (!isNotSent && call.silenceMs === undefined) {
          return error;
        }
        // A host that rejects the certificate must not end the retries at the other hosts.
        lastError = isTransient(error) ? error : (lastError ?? error);
      } finally {
        scope.leave();
      }
    }
    return lastError;
  }

  async *#attempt(
    host: Host,
    call: Call,
    timeoutMs: number,
    controller: AbortController,
    ticket?: string,
  ): AsyncGenerator<unknown> {
    const { signal } = controller;
    let url = `${host.url}/v1/${call.method}`;
    let timer: ReturnType<typeof setTimeout> | undefined;
    if (Number.isFinite(timeoutMs)) {
      url += `?timeout_ms=${timeoutMs}`;
      timer = setTimeout(() => {
        controller.abort(
          new FlotillaError("deadline_exceeded", `${call.method}: no response within ${timeoutMs} ms`),
        );
      }, timeoutMs + TIMEOUT_GRACE_MS);
    }
    if (call.vectorEncoding) {
      url += `${url.includes("?") ? "&" : "?"}vectors=${call.vectorEncoding}`;
    }
    const mayLeave = this.#hosts.length > 1 && call.silenceMs !== undefined;
    const stopWatch = mayLeave ? this.#watch(host, call.silenceMs!, controller) : undefined;
    const body = typeof call.body === "string" ? call.body : abortOnError(call.body, controller);
    const contentType = typeof body === "string" ? "application/json" : "application/x-ndjson";
    const headers = { ...this.#headers, "content-type": contentType, ...(ticket && { [TICKET]: ticket }) };
    try {
      const { silenceMs, isResponseStream } = call;
      // A ticket needs a new connection, because an idle one can lead to the wrong router each time.
      const isRetryable = silenceMs !== undefined && !ticket;
      const request = { url, headers, body, signal, isRetryable, isResponseStream };
      const response = await Promise.race([this.#transport.send(request), whenAborted(signal)]);
      for await (const message of readMessages(response, call)) {
        signal.throwIfAborted();
        yield message;
      }
    } catch (cause) {
      signal.throwIfAborted();
      if (cause instanceof FlotillaError) {
        throw cause;
      }
      throw new FlotillaError("unavailable", `the connection to ${host.url} broke: ${cause}`, { cause });
    } finally {
      clearTimeout(timer);
      stopWatch?.();
      if (call.isResponseStream || typeof body !== "string") {
        // Ends the direction of the stream that is still open.
        controller.abort();
      }
    }
  }

  /** Aborts an attempt when its server fails a check. Returns the function that ends the checks. */
  #watch(host: Host, silenceMs: number, controller: AbortController): () => void {
    const intervalMs = Math.ceil(silenceMs / 2);
    const key = `${host.url} ${intervalMs}`;
    const start = () =>
      this.#transport
        .isSilent(`${host.url}/livez`, AbortSignal.timeout(intervalMs))
        .finally(() => this.#checks.delete(key));
    let isRunning = true;
    const timer = setInterval(async () => {
      const check = this.#checks.get(key) ?? start();
      this.#checks.set(key, check);
      if ((await check) && isRunning) {
        controller.abort(new FlotillaError("unavailable", `${host.url} has stopped answering`));
      }
    }, intervalMs);
    return () => {
      isRunning = false;
      clearInterval(timer);
    };
  }

  /** Rejects after an abort of `signal`, and after `close`. */
  async sleep(delayMs: number, signal?: AbortSignal): Promise<void> {
    const scope = this.#enter(signal);
    let timer: ReturnType<typeof setTimeout> | undefined;
    try {
      const elapsed = new Promise((resolve) => (timer = setTimeout(resolve, delayMs)));
      await Promise.race([elapsed, whenAborted(scope.controller.signal)]);
    } finally {
      clearTimeout(timer);
      scope.leave();
    }
  }

  /** Starts a step that `signal` and `close` abort. */
  #enter(signal?: AbortSignal): { controller: AbortController; leave(): void } {
    if (signal?.aborted) {
      throw aborted(signal);
    }
    if (this.#closeReason) {
      throw closed(this.#closeReason);
    }
    const controller = new AbortController();
    const controllers = this.#running.get(signal) ?? new Set();
    this.#running.set(signal, controllers.add(controller));
    signal?.addEventListener("abort", this.#onAbort);
    return {
      controller,
      leave: () => {
        controllers.delete(controller);
        if (controllers.size === 0) {
          signal?.removeEventListener("abort", this.#onAbort);
          this.#running.delete(signal);
        }
      },
    };
  }

  /** All calls share this listener, because Node.js warns about a signal with more than 10. */
  readonly #onAbort = (event: Event): void => {
    const signal = event.target as AbortSignal;
    this.#running.get(signal)?.forEach((controller) => controller.abort(aborted(signal)));
  };

  /** Makes all running and later calls fail with this message. */
  fail(message: string): void {
    this.#closeReason ??= message;
    for (const controllers of this.#running.values()) {
      controllers.forEach((controller) => controller.abort(closed(message)));
    }
  }

  async close(): Promise<void> {
    this.fail("the client is closed");
    await this.#transport.close?.();
  }
}

/** The summary of the failed attempts of a call. */
interface Failures {
  mayBeApplied: boolean;
  /** The host with the finished vectors of a paused write. */
  pausedHost?: Host;
  /** Leads the retry to that router through a load balancer. */
  ticket?: string;
}

function closed(message: string): FlotillaError {
  return new FlotillaError("unavailable", message, { reason: "CLOSED" });
}

/** After the loss of a quorum or of the object store, an early retry fails too. */
function isTransient({ code, reason }: FlotillaError): boolean {
  const isLasting = ["QUORUM_LOST", "OBJECT_STORE", "CLOSED"].includes(reason);
  return ["unavailable", "deadline_exceeded"].includes(code) && !isLasting;
}

/** Returns Infinity if the call must not be retried. */
function retryDelayMs(call: Call, error: FlotillaError, backoffMs: number): number {
  if (call.silenceMs === undefined) {
    return Infinity;
  }
  // The jitter keeps clients from retrying all at once.
  const jitteredMs = (backoffMs * (1 + Math.random())) / 2;
  if (isTransient(error)) {
    return Math.max(error.retryAfterMs ?? 0, jitteredMs);
  }
  if (error.kind === "wait") {
    return Math.max(error.retryAfterMs ?? Infinity, jitteredMs);
  }
  return Infinity;
}

function whenAborted(signal: AbortSignal): Promise<never> {
  return new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
}

/** An error of the caller's iterable becomes the error of the call, instead of a broken connection. */
async function* abortOnError(
  lines: AsyncIterable<string>,
  controller: AbortController,
): AsyncGenerator<string> {
  try {
    yield* lines;
  } catch (error) {
    // The iterable may have failed in another call. Its reason must not cause a failover of this one, which
    // would send an empty stream.
    const isNotSent = error instanceof FlotillaError && error.reason === NOT_SENT;
    controller.abort(isNotSent ? new FlotillaError(error.code, error.message, { cause: error }) : error);
    throw error;
  }
}

async function* readMessages({ status, chunks }: HttpResponse, call: Call): AsyncGenerator<unknown> {
  const hasLines = call.isResponseStream && status === 200;
  let pending = "";
  let needsMessage = !hasLines || call.method in RESULT_FIELDS;
  for await (const chunk of chunks) {
    const [first, ...rest] = hasLines ? chunk.split("\n") : [chunk];
    pending += first;
    for (const next of rest) {
      yield parseMessage(pending, call);
      pending = next;
      needsMessage = false;
    }
  }
  if (status !== 200) {
    throw fromResponse(status, pending);
  }
  if (pending || needsMessage) {
    yield parseMessage(pending, call);
  }
}

function parseMessage(text: string, { method, parse }: Call): unknown {
  try {
    const message = parse(text) as { error?: { code?: unknown } };
    const field = RESULT_FIELDS[method];
    if (!message.error?.code && (!field || field in message)) {
      return message;
    }
  } catch {
    // The text is no JSON object.
  }
  throw fromResponse(200, text);
}
