import assert from "node:assert/strict";

import { parseExactJson, type Payload, stringifyJson } from "flotilla-db";
import type { Page, Request } from "playwright-core";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, columnTexts, consoleTest, eventually } from "./support/harness";

async function applyFilter(page: Page, text: string): Promise<void> {
  await page.getByRole("combobox", { name: "Filter" }).fill(text);
  await page.keyboard.press("Enter");
}

function waitForFirstKey(page: Page, key: unknown): Promise<void> {
  return eventually(async () => assert.equal((await columnTexts(page, "Records", "Key"))[0], String(key)));
}

consoleTest(
  "a reader pages, sorts and chooses columns while a node is down",
  async ({ page, open, db, cluster }) => {
    const { records } = await db.call("records/scan", {
      collection: "articles",
      order_by: "views",
      descending: true,
    });
    await open("#/collections/articles/records", { key: cluster.keys.reader });
    await waitForText(page, "2,400 records");
    assert.equal(await page.getByRole("button", { name: "New record" }).count(), 0);
    await cluster.nodes[1]!.kill();
    await clickButton(page, "Next page");
    await waitForFirstKey(page, 51);
    await clickButton(page, "Previous page");
    await waitForFirstKey(page, 1);
    await clickButton(page, "views");
    await clickButton(page, "views");
    await clickButton(page, "Columns");
    await page.getByRole("checkbox", { name: "body" }).uncheck();
    await page.reload();
    await waitForFirstKey(page, records[0]!.key);
    assert.equal(await page.getByRole("columnheader", { name: "body" }).count(), 0);
  },
);

consoleTest("the filter completes by keyboard and marks errors", async ({ page, open }) => {
  await open("#/collections/articles/records");
  const input = page.getByRole("combobox", { name: "Filter" });
  for (const [typed, option] of [
    ["top", "topic keyword"],
    ["", "= equals"],
    ["Sec", '"Security"'],
  ] as const) {
    await input.pressSequentially(typed);
    await page.getByRole("option", { name: option }).waitFor();
    await input.press("ArrowDown");
    await input.press("Enter");
  }
  await input.press("Enter");
  await waitForText(page, "400 matching records");
  assert.equal(await input.inputValue(), 'topic = "Security"');

  await applyFilter(page, "veiws > 1");
  await waitForText(page, /did you mean .?views/);
  await applyFilter(page, 'topic = "😀" and views == 1');
  await waitForText(page, /^Column 23: /);
  assert.equal(await page.getByRole("alert").locator("mark").innerText(), "==");
  await input.pressSequentially(" and ");
  await input.press("ArrowDown");
  await checkPage(page, "filter");
});

consoleTest("a click on a facet selects the records that it counts", async ({ page, open }) => {
  await open("#/collections/articles/records");
  await clickButton(page, "Backup 400");
  await waitForText(page, "400 matching records");
  await clickButton(page, "Backup 400");
  await waitForText(page, "2,400 records");
  await checkPage(page, "records");
  for (const name of ["published", "rating"]) {
    const facet = page.getByRole("group", { name });
    await facet.getByRole("progressbar").waitFor({ state: "detached" });
    const bar = facet.getByRole("button", { disabled: false }).nth(1);
    const count = /: ([\d,]+) record/.exec((await bar.getAttribute("aria-label"))!)![1];
    await bar.press("Enter");
    await waitForText(page, new RegExp(`^${count} matching`));
  }
});

consoleTest("slow counts and facets do not block the table, and are cancelled", async ({ page, open }) => {
  const pending: Request[] = [];
  await page.route(/records\/(count|aggregate)/, (route) => void pending.push(route.request()));
  await open("#/collections/articles/records");
  await clickButton(page, "Next page");
  await waitForFirstKey(page, 51);
  await eventually(async () => assert.equal(pending.length, 2));
  await applyFilter(page, "key = 7");
  await waitForFirstKey(page, 7);
  await eventually(async () => assert.ok(pending.slice(0, 2).every((request) => request.failure())));
});

consoleTest(
  "an edit keeps exact values, vectors, the expiry and concurrent changes",
  async ({ page, open, db }) => {
    const items = await db.createCollection("edited", {
      partitions: 1,
      vectors: { default: { dims: 2, distance: "dot" } },
    });
    const key = 2n ** 64n - 1n;
    const text = '{"big":9007199254740993,"float":1.0,"mine":"old","theirs":1}';
    await items.upsert([
      { key, payload: parseExactJson(text) as Payload, vectors: { default: [0.1, 2] }, expires_at_ms: 4e12 },
    ]);
    await open("#/collections/edited/records");
    await clickButton(page, `Open record ${key}`);
    await clickButton(page, "Edit");
    const editor = page.getByLabel("Payload as JSON");
    await editor.fill((await editor.inputValue()).replace("old", "new"));
    await items.patch([{ key, set: { mine: "other", theirs: 2 } }]);
    await clickButton(page, "Save");
    await waitForText(page, "payload.mine: other");
    assert.equal(await items.count('mine = "other"'), 1);
    await checkPage(page, "record-conflict");
    await clickButton(page, "Save");
    await editor.waitFor({ state: "detached" });
    const [saved] = await items.get([key], { with_vectors: true, parse: parseExactJson });
    assert.equal(
      stringifyJson(saved!.payload),
      '{"big":9007199254740993,"float":1.0,"mine":"new","theirs":2}',
    );
    assert.deepEqual([stringifyJson(saved!.vectors), saved!.expires_at_ms], ['{"default":[0.1,2.0]}', 4e12]);

    await clickButton(page, "Edit");
    await page.getByRole("radio", { name: "Vectors" }).check();
    await page.getByLabel("Vectors as JSON").fill('{"default": [3, 4]}');
    await clickButton(page, "Save");
    await clickButton(page, "Edit");
    await items.delete([key]);
    await clickButton(page, "Save");
    await waitForText(page, /was deleted while you edited/);
    await clickButton(page, "Save");
    await editor.waitFor({ state: "detached" });
    assert.deepEqual((await items.get([key], { with_vectors: true }))[0]!.vectors, { default: [3, 4] });
  },
);

consoleTest(
  "an edit survives navigation, a lost server and a revoked key",
  async ({ page, open, db, cluster }) => {
    const items = await db.createCollection("drafts", { partitions: 1 });
    await items.upsert([{ key: 1 }]);
    await open("#/collections", { key: await cluster.createKey("editor", "write:drafts") });
    await page.getByRole("link", { name: "drafts" }).click();
    await clickButton(page, "Open record 1");
    await clickButton(page, "Edit");
    const editor = page.getByLabel("Payload as JSON");
    await editor.fill('{"note": "unsaved"}');
    await page.keyboard.press("Escape");
    await clickButton(page, "Keep editing");
    await Promise.all([
      page.waitForEvent("dialog").then((dialog) => dialog.dismiss()),
      page.evaluate(() => history.back()),
    ]);

    await cluster.router.kill();
    const lost = page
      .getByRole("dialog", { name: "Edit record 1" })
      .getByText("The connection to the server is lost.");
    await lost.waitFor();
    await cluster.router.start();
    await lost.waitFor({ state: "detached" });
    await cluster.revokeKey("editor");
    await page.getByLabel("API key").fill(cluster.keys.admin);
    await page.keyboard.press("Enter");
    await clickButton(page, "Save");
    await editor.waitFor({ state: "detached" });
    assert.deepEqual((await items.get([1]))[0]!.payload, { note: "unsaved" });
  },
);

consoleTest("records are deleted singly, by selection and by filter", async ({ page, open, db }) => {
  const items = await db.createCollection("deleted", { partitions: 1 });
  await items.upsert(Array.from({ length: 120 }, (_, key) => ({ key, payload: { n: key } })));
  await open("#/collections/deleted/records");
  await clickButton(page, "Next page");
  await clickButton(page, "Open record 50");
  await clickButton(page, "Delete");
  await clickButton(page, "Confirm deletion");
  await waitForFirstKey(page, 51);
  await page.getByLabel("Select record 51").check();
  await page.getByLabel("Select record 52").check();
  await clickButton(page, "Delete 2 selected");
  await clickButton(page, "Confirm deletion");
  await waitForFirstKey(page, 53);
  await applyFilter(page, "n >= 10");
  await clickButton(page, "Delete matches");
  await waitForText(page, "Delete 107 records?");
  await page.getByLabel("Type deleted to confirm").fill("deleted");
  await clickButton(page, "Confirm deletion");
  await waitForText(page, "No record matches");
  assert.equal(await items.count(), 10);

  await open("#/collections/deleted/records?selection=unknown");
  await waitForText(page, "0 matching records");
});

consoleTest("markup, 1 MB and 10,000 fields are shown as bounded text", async ({ page, open, db }) => {
  const items = await db.createCollection("unusual", { partitions: 1 });
  const markup = '<b id="markup">`bold`\\</b>';
  await items.upsert([
    {
      key: markup,
      payload: { [markup]: markup, constructor: [{ [markup]: null }], long: "x".repeat(1_000_000) },
    },
    { key: "wide", payload: Object.fromEntries(Array.from({ length: 10_000 }, (_, n) => [`f${n}`, n])) },
  ]);
  await open("#/collections/unusual/records");
  await clickButton(page, "Open record wide");
  await waitForText(page, "Show more (9,900 left)");
  assert.ok((await page.locator("*").count()) < 2_000);
  await page.getByLabel("Find a field").fill("f9999");
  await waitForText(page, "9999");
  await clickButton(page, "Close");

  await page.locator("summary", { hasText: markup }).click();
  await clickButton(page, `${markup} 1`);
  await waitForText(page, "1 matching record");
  await clickButton(page, `Open record ${markup}`);
  await waitForText(page, "Show more (999,000 left)");
  assert.equal(await page.locator("#markup").count(), 0);
  assert.ok((await page.content()).length < 100_000);
  await checkPage(page, "record-unusual");
});
