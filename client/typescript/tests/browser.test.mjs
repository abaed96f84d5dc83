// Follows the tutorial of the web page, and runs the page and the client in Chromium.

import assert from "node:assert/strict";
import { existsSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import { test } from "node:test";

import { background, codeBlocks, freePort, run, SOURCE, waitForUrl } from "./support.mjs";

const { chromium } = createRequire(join(SOURCE, "package.json"))("playwright-core");
const executablePath = process.env.PATH.split(delimiter)
  .map((folder) => join(folder, "chromium"))
  .find(existsSync);

/** Returns the URLs of the database and of the page. */
async function followTutorial(t) {
  const ports = { 15002: await freePort(), 8000: await freePort() };
  const blocks = codeBlocks("docs/src/tutorials/web-search.md");
  const [load, prepare, output, html, script, ...servers] = blocks.map(({ code }) =>
    code.replace(/15002|8000/g, (port) => ports[port]),
  );
  writeFileSync("load.mjs", load);
  assert.equal(await run("sh", ["-ec", prepare]), output);
  writeFileSync("public/index.html", html);
  writeFileSync("public/search.js", script);
  for (const command of servers) {
    background(t, "sh", ["-c", command]);
  }
  const urls = { api: `http://127.0.0.1:${ports[15002]}`, site: `http://127.0.0.1:${ports[8000]}` };
  await waitForUrl(`${urls.api}/readyz`);
  await waitForUrl(urls.site);
  return urls;
}

test("in a browser", { skip: !executablePath && "chromium is not on the PATH" }, async (t) => {
  const { api, site } = await followTutorial(t);
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  t.after(() => browser.close());
  const page = await browser.newPage({ viewport: { width: 800, height: 600 } });
  page.setDefaultTimeout(120_000);
  await page.goto(site);
  const texts = (selector) => page.locator(selector).allTextContents();

  await t.test("the page shows highlights and facets, and HTML as text", async () => {
    await page.getByRole("searchbox").fill("disk");
    await page.getByText("4 found").waitFor();
    assert.deepEqual(await texts("button"), ["Storage (2)", "Backup (1)", "Security (1)"]);
    assert.deepEqual(new Set(await texts("mark")), new Set(["disk", "disks"]));
    assert.match(await page.locator("main").textContent(), /<b>tags<\/b>.*<img src=x/);
    assert.equal(await page.locator("img, b").count(), 0);
    if (process.env.SCREENSHOT) {
      await page.screenshot({ path: process.env.SCREENSHOT });
    }
    await page.getByText("Storage (2)").click();
    await page.getByText("2 found").waitFor();
    assert.deepEqual((await texts("h2")).sort(), ["Free some space", "Replace a drive"]);
    assert.equal(await page.locator("button").count(), 3);
    await page.getByRole("searchbox").fill("certi");
    await page.getByText("Renew a certificate").waitFor();
    await page.getByRole("searchbox").fill("zebra");
    await page.getByText("0 found").waitFor();
  });

  await t.test("streams, large integers, errors and aborts work", async () => {
    const seen = await page.evaluate(async (api) => {
      const { connect, open } = await import("/flotilla-db.js");
      const db = connect(api);
      const items = await db.createCollection("items", { vectors: { v: { dims: 2 } } });
      await items.replace("n < 0", [
        { key: 2n ** 64n - 1n, vectors: { v: Float32Array.of(0, 1) }, payload: { n: 1n - 2n ** 63n } },
      ]);
      const records = [];
      for await (const { key, payload, vectors } of items.scan({ with_vectors: true })) {
        records.push([key, payload.n, vectors.v]);
      }
      const controller = new AbortController();
      const watch = db.stream("cluster/watch", {}, { signal: controller.signal });
      await watch.next();
      controller.abort();
      return {
        records,
        abort: await watch.next().catch((error) => error.name),
        row: await items.upsert([{ key: 1 }, { key: -1 }]).catch((error) => error.row),
        open: await open("data").catch((error) => error.code),
      };
    }, api);
    assert.deepEqual(seen, {
      records: [[2n ** 64n - 1n, 1n - 2n ** 63n, [0, 1]]],
      abort: "AbortError",
      row: 1,
      open: "unimplemented",
    });
  });

  await t.test("a page of another origin gets a hint", async () => {
    await page.goto(site.replace("127.0.0.1", "localhost"));
    const call = page.evaluate(async (api) => {
      const { connect } = await import("/flotilla-db.js");
      await connect(api).deleteCollection("articles");
    }, api);
    await assert.rejects(call, /server.cors_origins/);
  });
});
