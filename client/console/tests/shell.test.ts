import assert from "node:assert/strict";
import { join } from "node:path";

import type { Page } from "playwright-core";

import { checkPage, consoleTest, consoleUrl, eventually } from "./support/harness";
import { freePort, Server } from "./support/server";

async function enterKey(page: Page, key: string): Promise<void> {
  await page.getByLabel("API key").fill(key);
  await page.keyboard.press("Enter");
}

function title(page: Page, name: string) {
  return page.getByRole("heading", { level: 1, name });
}

consoleTest(
  "the sign-in rejects a wrong key, and lasts until the sign-out",
  async ({ page, open, cluster }) => {
    await open("#/collections", { key: null });
    await enterKey(page, "two words");
    await page.getByText("without spaces").waitFor();
    await enterKey(page, "wrong");
    await page.getByText("The server rejected the key.").waitFor();
    await checkPage(page, "sign-in");

    await enterKey(page, ` ${cluster.keys.reader} `);
    await title(page, "Collections").waitFor();
    await page.reload();
    await page.getByText("Role: read").waitFor();
    assert.deepEqual(await page.context().storageState(), { cookies: [], origins: [] });

    await page.getByRole("button", { name: "Sign out" }).click();
    await title(page, "Sign in").waitFor();
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
  },
);

consoleTest(
  "a new server without keys needs no sign-in, and offers an import",
  async ({ page, cluster, t }) => {
    const server = new Server(cluster.folder, await freePort(), [
      "up",
      `--data=${join(cluster.folder, "new")}`,
    ]);
    t.after(() => server.kill());
    await server.start();
    await page.goto(await consoleUrl(server.url));
    await page.getByRole("link", { name: "Import a file" }).waitFor();
    assert.equal(await page.getByRole("button", { name: "Sign out" }).count(), 0);
    await checkPage(page, "overview-empty");
  },
);

consoleTest("navigation by keyboard sets the title and the focus", async ({ page, open }) => {
  await open("#/collections/%E0/records");
  await page.reload();
  await title(page, "Page not found").waitFor();
  for (const name of ["Skip to content", "Overview", "Collections"]) {
    await page.keyboard.press("Tab");
    assert.equal(await page.locator(":focus").innerText(), name);
  }
  await page.keyboard.press("Enter");
  await page.locator("main:focus").waitFor();
  assert.equal(await page.title(), "Collections · Flotilla");

  await page.getByLabel("System theme").press("ArrowLeft");
  await page.reload();
  await page.locator("html[data-theme=dark]").waitFor();
});

consoleTest("a lost server and a revoked key keep the page mounted", async ({ page, open, cluster }) => {
  await open("#/", { key: await cluster.createKey("shell", "read") });
  const table = await page.getByRole("table", { name: "Nodes" }).elementHandle();
  await cluster.router.kill();
  await page.getByText("The connection to the server is lost.").waitFor();
  await page.getByText("Outdated", { exact: true }).waitFor();
  assert.equal(await page.getByText("Nothing needs attention.").count(), 0);
  await cluster.router.start();
  await page.getByText("Live", { exact: true }).waitFor();

  await cluster.revokeKey("shell");
  await page.getByRole("dialog").getByText("Your key has expired or was revoked.").waitFor();
  await checkPage(page, "sign-in-again");
  await page.keyboard.press("Escape");
  await page.getByRole("alert").getByRole("button", { name: "Sign in" }).click();
  assert(await table?.evaluate((element) => element.isConnected));
  await enterKey(page, cluster.keys.reader);
  await page.getByText("Live", { exact: true }).waitFor();
});

consoleTest("a hidden tab sends no requests", async ({ page, open }) => {
  await page.clock.install();
  await open("#/");
  await page.getByRole("table", { name: "Nodes" }).waitFor();
  // Only new calls count: the clock's jump causes timeouts and retries of a running call.
  const tab = await page.evaluateHandle(() => {
    const state = { isHidden: true, requestCount: 0 };
    const send = fetch;
    window.fetch = (...request) => {
      state.requestCount++;
      return send(...request);
    };
    Object.defineProperty(document, "hidden", { get: () => state.isHidden });
    document.dispatchEvent(new Event("visibilitychange"));
    return state;
  });
  await page.clock.runFor(60_000);
  await tab.evaluate((state) => (state.requestCount = 0));
  await page.clock.runFor(60_000);
  assert.equal((await tab.jsonValue()).requestCount, 0);

  await tab.evaluate((state) => {
    state.isHidden = false;
    document.dispatchEvent(new Event("visibilitychange"));
  });
  await eventually(async () => assert((await tab.jsonValue()).requestCount >= 2));
});

consoleTest("a page that fails to render leaves the navigation usable", async ({ page, open }) => {
  await page.addInitScript(() => addEventListener("error", (event) => event.preventDefault()));
  await page.route("**/v1/cluster/summary*", (route) => route.fulfill({ json: {} }));
  await open("#/");
  await page.getByText("The console cannot show this page").waitFor();
  await page.getByRole("link", { name: "Collections" }).click();
  await page.getByRole("link", { name: "articles" }).waitFor();
});
