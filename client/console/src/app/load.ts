// Hooks that call the server. They report failures to the session, which detects a lost server or key.

import { FlotillaError, type RequestOf, type ResponseOf, stringifyJson, type UnaryMethod } from "flotilla-db";
import { useCallback, useEffect, useMemo, useRef, useState } from "preact/hooks";

import { refresh, revision, signInCount } from "./refresh";
import { hasUnsavedWork } from "./router";
import { client, connection, hasCode, isVisible, reportFailure } from "./session";
import { Store, useStore } from "./store";

export interface Load<T> {
  /** The last result. It remains during a reload and after an error, unless the key may not see it. */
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
  /** Ignores refreshes and sign-ins: for local files, and for work that is too long to repeat. */
  isFixed?: boolean;
}

interface Outcome<T> {
  data?: T;
  error?: Error;
  /** The dependencies of `data`, compared by identity. */
  source?: object;
  /** The last finished load or reload, compared by identity. */
  attempt?: object;
  /** The sign-in that has loaded `data`. */
  owner?: number;
}

/** Runs `load` after each change of `deps` and each refresh, and aborts the previous run. */
export function useLoad<T>(
  load: (signal: AbortSignal) => Promise<T>,
  deps: readonly unknown[],
  { pollMs, enabled = true, keepData = false, isFixed = false }: LoadOptions = {},
): Load<T> {
  const [outcome, setOutcome] = useState<Outcome<T>>({});
  const [reloadCount, setReloadCount] = useState(0);
  const source = useMemo(() => ({}), [...deps, enabled]);
  const refreshes = useStore(revision);
  const signIns = useStore(signInCount);
  const owner = isFixed ? 0 : signIns;
  const attempt = useMemo(() => ({}), [source, reloadCount, owner, isFixed || refreshes]);

  useEffect(() => {
    if (!enabled) {
      return;
    }
    return repeat(pollMs, async (signal) => {
      try {
        const data = await load(signal);
        signal.throwIfAborted();
        setOutcome({ data, source, attempt, owner });
      } catch (error) {
        signal.throwIfAborted();
        reportFailure(error);
        const isDenied = hasCode(error, "permission_denied");
        setOutcome((previous) => ({ ...(!isDenied && previous), error: toError(error), attempt }));
      }
    });
  }, [attempt, pollMs]);

  // An open editor needs the data of the former key until the new one has loaded it.
  const isPermitted = outcome.owner === owner || hasUnsavedWork();
  return {
    data: isPermitted && (keepData || outcome.source === source) ? outcome.data : undefined,
    error: outcome.attempt === attempt ? outcome.error : undefined,
    isLoading: enabled && outcome.attempt !== attempt,
    reload: useCallback(() => setReloadCount((count) => count + 1), []),
  };
}

/**
 * Runs `step` now and after each pause of `pollMs`, but not in a hidden tab or without a connection.
 * A refresh follows the return of both. Returns a function that stops it.
 */
function repeat(pollMs: number | undefined, step: (signal: AbortSignal) => Promise<void>): () => void {
  const controller = new AbortController();
  let timer: number | undefined;

  async function run() {
    await step(controller.signal).catch(() => {});
    if (pollMs && !controller.signal.aborted) {
      timer = window.setTimeout(() => isVisible.value && connection.value === "connected" && run(), pollMs);
    }
  }

  void run();
  return () => {
    controller.abort();
    clearTimeout(timer);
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

/** The server knows the task of a model only after it has loaded or called it. */
export const RERANKER = /rerank|cross-encoder|ms-marco/i;

/** The names of the allowed models, rerankers last. Empty while they load, and for a server without models. */
export function useModels(): string[] {
  const names = useCall("collections/list_models").data?.models.map(({ name }) => name) ?? [];
  return names.sort((a, b) => Number(RERANKER.test(a)) - Number(RERANKER.test(b)));
}

/** Whether a collection or an alias has this name. */
export async function hasCollection(name: string, signal?: AbortSignal): Promise<boolean> {
  return client()
    .collection(name)
    .info({ signal })
    .then(
      () => true,
      (error) => (hasCode(error, "not_found") ? false : Promise.reject(error)),
    );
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

/** The error of a change whose page the user has left. */
export const lateError = new Store<Error | undefined>(undefined);

/**
 * Tracks a call that the user starts. It is never repeated automatically, and `run` never rejects. Unless it
 * `isRead`, a refresh follows, also after an error, which can hide an effect.
 */
export function useAction<A extends unknown[]>(
  action: (...args: A) => Promise<unknown>,
  { isRead = false } = {},
) {
  const [state, setState] = useState<{ isRunning: boolean; error?: Error }>({ isRunning: false });
  const isGone = useRef(false);
  useEffect(() => () => void (isGone.current = true), []);
  return {
    ...state,
    isRead,
    async run(...args: A) {
      setState({ isRunning: true });
      try {
        await action(...args);
        setState({ isRunning: false });
      } catch (error) {
        reportFailure(error);
        setState({ isRunning: false, error: toError(error) });
        if (isGone.current && !isRead && error instanceof FlotillaError && error.name !== "AbortError") {
          lateError.set(error);
        }
      }
      if (!isRead) {
        refresh();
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
