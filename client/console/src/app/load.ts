// Hooks that call the server. They report failures to the session, which detects a lost server or key.

import { type RequestOf, type ResponseOf, stringifyJson, type UnaryMethod } from "flotilla-db";
import { useCallback, useEffect, useMemo, useState } from "preact/hooks";

import { client, connection, isVisible, reportFailure } from "./session";

export interface Load<T> {
  /** The last result. It remains during a reload and after an error. */
  data?: T;
  error?: Error;
  /** False during polls. */
  isLoading: boolean;
  reload(): void;
}

interface LoadOptions {
  /** The pause between the end of a call and the start of the next one. */
  pollMs?: number;
  enabled?: boolean;
  /** Keeps the result for the previous dependencies until the new one arrives. */
  keepData?: boolean;
}

interface Outcome<T> {
  data?: T;
  error?: Error;
  /** The dependencies of `data`, compared by identity. */
  source?: object;
  /** The last finished load or reload, compared by identity. */
  attempt?: object;
}

/** Runs `load` after each change of `deps`, and aborts the previous run. */
export function useLoad<T>(
  load: (signal: AbortSignal) => Promise<T>,
  deps: readonly unknown[],
  { pollMs, enabled = true, keepData = false }: LoadOptions = {},
): Load<T> {
  const [outcome, setOutcome] = useState<Outcome<T>>({});
  const [reloadCount, setReloadCount] = useState(0);
  const source = useMemo(() => ({}), [...deps, enabled]);
  const attempt = useMemo(() => ({}), [source, reloadCount]);

  useEffect(() => {
    if (!enabled) {
      return;
    }
    return repeat(pollMs, async (signal) => {
      try {
        const data = await load(signal);
        signal.throwIfAborted();
        setOutcome({ data, source, attempt });
      } catch (error) {
        signal.throwIfAborted();
        reportFailure(error);
        setOutcome((previous) => ({ ...previous, error: toError(error), attempt }));
        throw error;
      }
    });
  }, [attempt, pollMs]);

  return {
    data: keepData || outcome.source === source ? outcome.data : undefined,
    error: outcome.attempt === attempt ? outcome.error : undefined,
    isLoading: enabled && outcome.attempt !== attempt,
    reload: useCallback(() => setReloadCount((count) => count + 1), []),
  };
}

/**
 * Runs `step` now and after each pause of `pollMs`, but not in a hidden tab or without a connection.
 * A failed step also runs again when the tab or the connection returns. Returns a function that stops it.
 */
function repeat(pollMs: number | undefined, step: (signal: AbortSignal) => Promise<void>): () => void {
  const controller = new AbortController();
  let timer: number | undefined;
  let isDue = false;

  async function run() {
    clearTimeout(timer);
    isDue = false;
    await step(controller.signal).catch(() => (isDue = true));
    if (pollMs && !controller.signal.aborted) {
      timer = window.setTimeout(() => {
        isDue = true;
        runIfDue();
      }, pollMs);
    }
  }

  function runIfDue() {
    if (isDue && isVisible.value && connection.value === "connected") {
      void run();
    }
  }

  const subscriptions = [isVisible.subscribe(runIfDue), connection.subscribe(runIfDue)];
  void run();
  return () => {
    controller.abort();
    clearTimeout(timer);
    subscriptions.forEach((unsubscribe) => unsubscribe());
  };
}

/** Loads the response of one RPC. Compares requests by value. */
export function useCall<M extends UnaryMethod>(
  method: M,
  request?: RequestOf<M>,
  options?: LoadOptions,
): Load<ResponseOf<M>> {
  return useLoad(
    (signal) => client().call(method, request, { signal }),
    [method, requestKey(request)],
    options,
  );
}

/** The names of the allowed models. Empty while they load, and for a server without models. */
export function useModels(): string[] {
  return useCall("collections/list_models").data?.models.map(({ name }) => name) ?? [];
}

function requestKey(request: unknown): string {
  try {
    return stringifyJson(request ?? {});
  } catch (error) {
    // The call fails with the same error, and the page shows it.
    return String(error);
  }
}

export type Action = ReturnType<typeof useAction<[]>>;

/** Tracks a call that the user starts. It is never repeated automatically, and `run` never rejects. */
export function useAction<A extends unknown[]>(action: (...args: A) => Promise<unknown>) {
  const [state, setState] = useState<{ isRunning: boolean; error?: Error }>({ isRunning: false });
  return {
    ...state,
    async run(...args: A) {
      setState({ isRunning: true });
      try {
        await action(...args);
        setState({ isRunning: false });
      } catch (error) {
        reportFailure(error);
        setState({ isRunning: false, error: toError(error) });
      }
    },
    reset: () => setState(({ isRunning }) => ({ isRunning })),
  };
}

/** Returns `value` after it has been unchanged for `delayMs`. */
export function useDebounced<T>(value: T, delayMs: number): T {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), delayMs);
    return () => clearTimeout(timer);
  }, [value, delayMs]);
  return settled;
}

function toError(error: unknown): Error {
  return error instanceof Error ? error : new Error(String(error));
}
