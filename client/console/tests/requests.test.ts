import assert from "node:assert/strict";

import type { Page } from "playwright-core";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, consoleTest } from "./support/harness";

async function send(page: Page, method: string, body: string): Promise<void> {
  await page.getByRole("button", { name: "Stop" }).waitFor({ state: "detached" });
  await page.getByLabel("Method").fill(method);
  await page.getByLabel("Body as JSON").fill(body);
  await page.keyboard.press("Control+Enter");
}

consoleTest(
  "the request editor runs its examples, and shows errors and streams",
  async ({ page, open, db }) => {
    await db.createCollection("notes", {
      partitions: 1,
      fields: { text: "text" },
      vectors: { default: { embedding: { model: "letters", fields: ["text"] } } },
    });
    await open("#/requests");
    await page.getByLabel("Collection of the examples").selectOption("notes");
    const examples = page.getByLabel("Example", { exact: true });
    const titles = await examples.getByRole("option").allTextContents();
    assert(titles.includes("Search by meaning"));
    for (const title of titles) {
      await examples.selectOption(title);
      const method = await page.getByLabel("Method").inputValue();
      const [response] = await Promise.all([
        page.waitForResponse(`**/v1/${method}`),
        clickButton(page, "Send"),
      ]);
      assert.equal(response.status(), 200, title);
    }

    const upsert =
      '{"collection": "notes", "records": [{"key": 18446744073709551615, "payload": {"a": 1.0}}]}';
    await send(page, "records/upsert_stream", `${upsert}\n${upsert}`);
    await waitForText(page, /"upserted": 2/);
    await send(page, "/v1/records/scan_stream", '{"collection": "notes", "with_payload": true}');
    await page
      .getByRole("group", { name: "Response body" })
      .getByText(/18446744073709551615.*"a": 1\.0/s)
      .waitFor();
    await checkPage(page, "requests");
    await send(page, "records/count", "{");
    await waitForText(page, /^Status 400/);
    await send(page, "records/scan_stream", '{"collection": "articles", "with_vectors": true}');
    await waitForText(page, /only the first 500,000 characters/);
    await send(page, "cluster/watch", "");
    await clickButton(page, "Stop");
    await waitForText(page, /You stopped the request/);
  },
);
