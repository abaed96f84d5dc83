import { setTimeout } from "node:timers/promises";

/** The limit of each wait. It only has to end a failed test, so it suits a slow machine. */
export const TIMEOUT_MS = Number(process.env.CONSOLE_TIMEOUT_MS ?? 90_000);

/** Repeats `check` until it does not throw, and returns its result. */
export async function eventually<T>(check: () => T | Promise<T>): Promise<T> {
  const deadline = performance.now() + TIMEOUT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (performance.now() > deadline) {
        throw error;
      }
    }
    await setTimeout(100);
  }
}
