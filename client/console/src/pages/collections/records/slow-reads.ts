// Counts and facets can take seconds. A browser has only 6 connections to a server, so these reads wait in a
// queue, and leave connections for the table.

import type { CallOptions } from "flotilla-db";

export const SLOW_TIMEOUT_MS = 120_000;
const RUNNING_MAX = 2;

const running = new Set<Promise<unknown>>();

export async function slowRead<T>(
  signal: AbortSignal,
  read: (options: CallOptions) => Promise<T>,
): Promise<T> {
  while (running.size >= RUNNING_MAX) {
    await Promise.race(running);
    signal.throwIfAborted();
  }
  const result = read({ signal, timeoutMs: SLOW_TIMEOUT_MS });
  const end: Promise<unknown> = Promise.allSettled([result]).then(() => running.delete(end));
  running.add(end);
  return result;
}
