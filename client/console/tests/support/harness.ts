// Runs tests in Chromium, one after another, against one cluster under load. The first test starts both.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { after, test, type TestContext } from "node:test";
import { pathToFileURL } from "node:url";

import type { Client } from "flotilla-db";
import { chromium, type Page } from "playwright-core";

import { Cluster } from "./cluster";
import { saveScreenshot, watchForProblems } from "./page";
import { runLoad, seed, SEEDED_COLLECTIONS } from "./seed";
import { eventually, TIMEOUT_MS } from "./wait";

export { checkPage, columnTexts } from "./page";
export { eventually };

export interface Fixture {
  t: TestContext;
  /** A page without the storage of earlier tests. */
  page: Page;
  /** Loads a route such as `#/ring`, and signs in: by default as `admin`, and not at all with `key: null`. */
  open(route: string, options?: { key?: string | null }): Promise<void>;
  /** Collections that a test creates are deleted after it. The seeded ones must not change. */
  db: Client;
  cluster: Cluster;
}

const executablePath = process.env.PATH?.split(delimiter)
  .map((folder) => join(folder, "chromium"))
  .find(existsSync);

let environment: ReturnType<typeof startEnvironment> | undefined;
const cleanups: (() => unknown)[] = [];

after(async () => {
  for (const cleanup of cleanups.reverse()) {
    await cleanup();
  }
});

/** Returns the address of the console for the API at `server`. */
export async function consoleUrl(server: string): Promise<string> {
  if (!process.env.CONSOLE_DEV) {
    return `${server}/dashboard/`;
  }
  const { serve } = await import(pathToFileURL("scripts/serve.mjs").href);
  const sources = await serve({ server, port: 0, rebuilds: false });
  cleanups.push(() => sources.close());
  return new URL("/dashboard/", sources.url).href;
}

async function startEnvironment() {
  const cluster = new Cluster();
  cleanups.push(() => cluster.stop());
  await cluster.start();
  await seed(cluster.db);
  const load = new AbortController();
  void runLoad(cluster.db, load.signal);
  cleanups.push(() => load.abort());
  const url = await consoleUrl(cluster.url);
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  cleanups.push(() => browser.close());
  return { cluster, browser, url };
}

async function openConsole(page: Page, url: string, key: string | null): Promise<void> {
  // A change of the fragment alone would not load the page again.
  if (page.url() !== "about:blank") {
    await page.evaluate(() => sessionStorage.clear());
    await page.goto("about:blank");
  }
  await page.goto(url);
  if (key !== null) {
    const input = page.locator("input[type=password]");
    await input.fill(key);
    await input.press("Enter");
    await input.waitFor({ state: "detached" });
  }
}

async function deleteAddedCollections(db: Client): Promise<void> {
  for (const { spec } of await db.collections()) {
    if (spec && !SEEDED_COLLECTIONS.includes(spec.name)) {
      await db.deleteCollection(spec.name);
    }
  }
}

/** Like `tourTest`, for the details of a page. A run with `--short` does not contain it. */
export function consoleTest(name: string, body: (fixture: Fixture) => Promise<void>): void {
  if (!process.env.CONSOLE_SHORT) {
    tourTest(name, body);
  }
}

/** Declares a test. Script errors, violations of the security policy and foreign requests also fail it. */
export function tourTest(name: string, body: (fixture: Fixture) => Promise<void>): void {
  const skip = !executablePath && "chromium is not on the PATH";
  test(name, { skip, timeout: 10 * TIMEOUT_MS }, async (t) => {
    const { cluster, browser, url } = await (environment ??= startEnvironment());
    const context = await browser.newContext({
      viewport: { width: 1280, height: 800 },
      locale: "en-US",
      timezoneId: "UTC",
      reducedMotion: "reduce",
      permissions: ["clipboard-read", "clipboard-write"],
    });
    context.setDefaultTimeout(TIMEOUT_MS);
    const problems = watchForProblems(context);
    const page = await context.newPage();
    try {
      await body({
        t,
        page,
        open: (route, { key = cluster.keys.admin } = {}) => openConsole(page, url + route, key),
        db: cluster.db,
        cluster,
      });
      assert.deepEqual(problems, []);
    } catch (error) {
      const text = await page.innerText("body").catch(String);
      t.diagnostic([...problems, `${page.url()}: ${text.replace(/\s+/g, " ").slice(0, 2_000)}`].join("\n"));
      await saveScreenshot(page, `failed-${name.replace(/\W+/g, "-")}`).catch(String);
      throw error;
    } finally {
      await context.close();
      await cluster.reset();
      await eventually(() => deleteAddedCollections(cluster.db));
    }
  });
}
