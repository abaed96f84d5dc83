// The pages show the server's state, the end of each action, and the user's unsent input.

import assert from "node:assert/strict";
import { once } from "node:events";

import type { Page } from "playwright-core";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, columnTexts, consoleTest, eventually, tourTest } from "./support/harness";

function openTab(page: Page, name: string): Promise<void> {
  return page.getByRole("link", { name, exact: true }).first().click();
}

function returnToPage(page: Page): Promise<unknown> {
  return page.evaluate(() => document.dispatchEvent(new Event("focus", { bubbles: true })));
}

/** Delays the next call until the test runs the result. With `isLost`, the server applies it without a reply. */
async function holdCall(page: Page, method: string, isLost = false): Promise<() => void> {
  const gate = new AbortController();
  const opened = once(gate.signal, "abort");
  await page.route(
    `**/v1/${method}*`,
    async (route) => {
      await opened;
      const response = await route.fetch();
      await (isLost ? route.abort() : route.fulfill({ response }));
    },
    { times: 1 },
  );
  return () => gate.abort();
}

tourTest("a restore never replaces a collection, and leaves the deleted ones", async ({ page, open, db }) => {
  const bin = await db.createCollection("bin", { partitions: 1 });
  await bin.upsert([{ key: 1 }, { key: 2 }]);
  await db.deleteCollection("bin");
  await open("#/collections");
  const restore = page.getByRole("row", { name: /^bin / }).getByRole("button", { name: "Restore" });
  const dialog = page.getByRole("dialog");
  await restore.click();
  await dialog.getByRole("button", { name: "Restore" }).click();
  await page.getByRole("link", { name: "bin" }).waitFor();
  await restore.waitFor({ state: "detached" });
  const { events } = await db.call("collections/history");
  assert(events.every(({ collection }) => collection !== "bin"));

  await db.deleteCollection("bin");
  await returnToPage(page);
  await restore.click();
  await dialog.getByLabel("Name").fill("bin ");
  await db.createCollection("bin", { partitions: 1 });
  await dialog.getByRole("button", { name: "Restore" }).click();
  await dialog.getByRole("alert").getByText("The name bin is in use").waitFor();
  await dialog.getByLabel("Name").fill("bin-old");
  await dialog.getByRole("button", { name: "Restore" }).click();
  await page.getByRole("link", { name: "bin-old" }).waitFor();
  assert.deepEqual([await bin.count(), await db.collection("bin-old").count()], [0, 2]);
});

tourTest("a new key does not see the rows of the former one", async ({ page, open, db, cluster }) => {
  const { id, key } = await db.call("cluster/create_key", { spec: { name: "former", grants: ["read"] } });
  await open("#/collections/machines/records", { key });
  await waitForText(page, "vm-0001");
  await db.call("cluster/revoke_key", { id });
  await returnToPage(page);
  await page.getByLabel("API key").fill(cluster.keys.limited);
  const release = await holdCall(page, "collections/get");
  await page.keyboard.press("Enter");
  await page.getByText("Role: write on articles").waitFor();
  assert.doesNotMatch(await page.innerText("main"), /vm-0001|600 records/);
  release();
  await waitForText(page, "Your key does not permit this view");
});

consoleTest("a lost change says so, and the page shows its effect", async ({ page, open, db }) => {
  const rows = await db.createCollection("rows", { partitions: 1 });
  await rows.upsert(Array.from({ length: 60 }, (_, key) => ({ key, payload: { n: "old" } })));
  await open("#/collections/rows/records");
  await clickButton(page, /Next/);
  await waitForText(page, "Records 51–60");
  await rows.delete([59]);
  await rows.upsert([{ key: 50, payload: { n: "new" } }]);
  await returnToPage(page);
  await page.getByRole("row", { name: /50 new/ }).waitFor();
  await waitForText(page, "Records 51–59");

  await openTab(page, "Schema");
  await clickButton(page, "Add field");
  await page.getByLabel("Field name").fill("year");
  (await holdCall(page, "collections/update", true))();
  await clickButton(page, "Add");
  await waitForText(page, /^It may have taken effect/);
  await clickButton(page, "Cancel");
  await clickButton(page, "Change type of year");
  await page.getByLabel("Type", { exact: true }).selectOption("integer");
  const release = await holdCall(page, "collections/update", true);
  await clickButton(page, "Change");
  await page.goBack();
  await page.getByRole("table", { name: "Records" }).waitFor();
  release();
  await waitForText(page, "A change on the previous page has failed.");
  await openTab(page, "Schema");
  await page.getByRole("row", { name: "year integer" }).waitFor();
});

consoleTest("the key form explains itself, and waits for its key", async ({ page, open, db }) => {
  const spec = { name: "brief", grants: ["admin"], expires_ms: Date.now() + 3_600_000 };
  await page.setViewportSize({ width: 1366, height: 657 });
  await open("#/keys", { key: (await db.call("cluster/create_key", { spec })).key });
  await waitForText(page, "brief");
  await db.call("cluster/create_key", { spec: { name: "elsewhere", grants: ["read"] } });
  await returnToPage(page);
  await waitForText(page, "elsewhere");

  await clickButton(page, "New key");
  await page.getByLabel("Name", { exact: true }).fill("typo");
  await page.getByLabel("Grants").fill("read:articles,machins,ev*; write:log*");
  await waitForText(page, /^No collection matches machins or log\*\./);
  await page.getByLabel("Validity in days").fill("2");
  await clickButton(page, "Create");
  const alert = page.getByRole("alert");
  assert.match(await alert.innerText(), /^Expires: a new key cannot .* 20\d\d-.*Nothing has changed\.$/s);
  const { y, height } = (await alert.boundingBox())!;
  assert(y + height <= (await page.getByRole("button", { name: "Create" }).boundingBox())!.y);

  await page.getByLabel("Validity in days").fill("");
  const release = await holdCall(page, "cluster/create_key");
  await clickButton(page, "Create");
  await page.getByRole("button", { name: "Cancel", disabled: true }).waitFor();
  await page.keyboard.press("Escape");
  await page.keyboard.press("Escape");
  release();
  await waitForText(page, /^fl_/);
});

consoleTest("requests and queries survive other pages", async ({ page, open }) => {
  await open("#/requests");
  const body = page.getByLabel("Body as JSON");
  const examples = page.getByLabel("Example", { exact: true });
  await body.fill('{"mine": 1}');
  await examples.selectOption({ index: 2 });
  await body.fill('{"mine": 2}');
  await openTab(page, "Collections");
  await page.getByRole("link", { name: "articles" }).waitFor();
  await page.goBack();
  assert.equal(await body.inputValue(), '{"mine": 2}');
  await examples.selectOption({ label: (await examples.getByText(/request 1/).textContent())! });
  assert.equal(await body.inputValue(), '{"mine": 1}');

  await open("#/collections/articles/search?words=disk");
  await page.getByLabel("Similar to records").fill("unsent");
  await page.getByRole("combobox", { name: "Filter" }).fill("views >");
  await openTab(page, "Records");
  await page.getByRole("table", { name: "Records" }).waitFor();
  await openTab(page, "Search");
  await page.getByRole("list", { name: "Hits" }).waitFor();
  assert.equal(await page.getByLabel("Words", { exact: true }).inputValue(), "disk");
  assert.equal(await page.getByLabel("Similar to records").inputValue(), "unsent");
  assert.equal(await page.getByRole("combobox", { name: "Filter" }).inputValue(), "views >");
});

consoleTest("the map drops a deleted record, and keeps its selection", async ({ page, open, db }) => {
  const points = await db.createCollection("points", { partitions: 1, vectors: { default: { dims: 2 } } });
  await points.upsert([1, 2, 3, 4].map((key) => ({ key, vectors: { default: [key, 1] } })));
  await open("#/collections/points/map");
  await page.getByText("Projected by").waitFor();
  await clickButton(page, "Select visible");
  await page.evaluate(() => (location.hash += "?record=2"));
  await clickButton(page, "Delete");
  await clickButton(page, "Confirm deletion");
  await page.getByRole("img", { name: "3 points in view" }).waitFor();
  await waitForText(page, "3 records selected");
  await clickButton(page, "Show records");
  await waitForText(page, "3 matching records");
  await page.goBack();
  await waitForText(page, "3 records selected");

  await points.upsert([
    { key: 5, vectors: { default: [5, 1] } },
    { key: 6, vectors: { default: [6, 1] } },
  ]);
  await returnToPage(page);
  await clickButton(page, "Draw again");
  await page.getByRole("img", { name: "5 points in view" }).waitFor();

  await page.getByText("Projected by").waitFor();
  await points.delete([5]);
  await points.upsert([{ key: 7, vectors: { default: [7, 1] } }]);
  await returnToPage(page);
  await page.getByRole("img", { name: "4 points in view" }).waitFor();
  await clickButton(page, "Draw again");
  await page.getByRole("img", { name: "5 points in view" }).waitFor();

  await page.getByText("Projected by").waitFor();
  assert.equal(await page.getByText("has changed since").count(), 0);
  await points.upsert([{ key: 7, vectors: { default: [-7, 1] } }]);
  await returnToPage(page);
  await page.getByText("has changed since").waitFor();
});

consoleTest("an undo with a filter keeps later edits", async ({ page, open, db }) => {
  const stock = await db.createCollection("stock", { partitions: 1 });
  await stock.upsert([1, 2].map((key) => ({ key, payload: { n: key } })));
  await stock.delete({ filter: "n = 1" });
  await stock.upsert([{ key: 2, payload: { n: 20 } }]);
  await open("#/collections/stock/history");
  await page
    .getByRole("row", { name: /Delete matching/ })
    .getByRole("button", { name: "Undo" })
    .click();
  await page.getByLabel("Only these records").fill("n =");
  await waitForText(page, /^Filter: column 4/);
  await page.getByLabel("Only these records").fill("n = 1");
  await eventually(async () => assert.match(await page.innerText("dialog"), /return\s+1\s.*change\s+0/s));
  await checkPage(page, "undo");
  await clickButton(page, "Return to moment");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.deepEqual(
    (await stock.get([1, 2])).map(({ payload }) => payload.n),
    [1, 20],
  );
});

consoleTest("a new embedding starts without a reranker, and has plain errors", async ({ page, open }) => {
  const models = [{ name: "bge-reranker" }, { name: "letters" }];
  await page.route("**/v1/collections/list_models*", (route) => route.fulfill({ json: { models } }));
  await open("#/collections/articles/schema");
  await clickButton(page, "Add embedding");
  assert.equal(await page.getByLabel("Model", { exact: true }).inputValue(), "letters");
  await page.getByLabel("Vector name").fill("default");
  await page.getByLabel("Text fields").fill("title");
  await clickButton(page, "Add");
  await waitForText(page, /^The vector default: /);
});

consoleTest("an import reports an invalid name, and a lost creation", async ({ page, open }) => {
  await open("#/import");
  const file = { name: "a.txt", mimeType: "text/plain", buffer: Buffer.from("a") };
  await page.getByLabel("Choose files").setInputFiles(file);
  await page.getByLabel("Collection", { exact: true }).fill("Umsätze");
  await waitForText(page, /^Use only A-Z/);
  await page.getByRole("button", { name: "Create collection and import", disabled: true }).waitFor();
  await page.getByLabel("Collection", { exact: true }).fill("sales");
  (await holdCall(page, "collections/create", true))();
  await clickButton(page, "Create collection and import");
  await waitForText(page, /^It may have taken effect/);
});

consoleTest("the parts of a document are one hit", async ({ page, open, db }) => {
  const files = await db.createCollection("files", {
    partitions: 1,
    fields: { text: "text" },
    vectors: { default: { embedding: { model: "letters", fields: ["text"] } } },
    annotations: { part_delimiter: "#part=" },
  });
  const origin = { start: 100, line: 9, page: 7, heading: "Brakes" };
  await files.upsert([
    { key: "manual.txt", payload: { file: "manual.txt", text: "aaaa bbbb" } },
    { key: "manual.txt#part=2", payload: { file: "manual.txt", text: "aaaa pedal", origin } },
    { key: "other.txt", payload: { file: "other.txt", text: "zzzz" } },
  ]);
  const hits = page.getByRole("list", { name: "Hits" });
  await open("#/collections/files/search?words=pedal&meaning=bbbb&compare=1&only=words&b.only=vector");
  await waitForText(page, "Both lists share 1 of 2 hits.");
  await hits
    .first()
    .getByText(/Brakes · page 7/)
    .waitFor();
  await open("#/collections/files/search?like=manual.txt");
  await hits.waitFor();
  assert.deepEqual(await hits.getByRole("button").allInnerTexts(), ["other.txt"]);
});

consoleTest("an incomplete backup and a former collection have plain names", async ({ page, open }) => {
  const edit = (method: string, changes: object) =>
    page.route(`**/v1/${method}*`, async (route) =>
      route.fulfill({ json: { ...(await (await route.fetch()).json()), ...changes } }),
    );
  const job = { kind: "backup", state: "succeeded", collections: [], caller: "", started_ms: 1, records: 1 };
  await edit("backups/jobs", { jobs: [{ ...job, warnings: ["the backup is incomplete"] }] });
  const move = { id: 1, collection: "orders@~1799518916570", partition: 9, add: 1, remove: 2, slots: [] };
  await edit("cluster/summary", { moves: [{ ...move, state: "done" }] });
  await open("#/operations");
  await page.getByRole("row", { name: /^Backup Incomplete/ }).waitFor();
  await eventually(async () =>
    assert.deepEqual(await columnTexts(page, "Moves", "Partition"), ["orders (kept for undo) / 9"]),
  );
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

consoleTest("a search suggests a spelling, and sorts all matches", async ({ page, open, db }) => {
  const shop = await db.createCollection("shop", {
    partitions: 1,
    fields: { title: "text", price: "integer" },
  });
  await shop.upsert([3, 1, 2].map((price) => ({ key: `p${price}`, payload: { title: "keyboard", price } })));
  await open("#/collections/shop/search?words=keybaord");
  await clickButton(page, "Did you mean keyboard?");
  await clickButton(page, "Options");
  await page.getByLabel("Sort by").selectOption("-price");
  const keys = page.getByRole("list", { name: "Hits" }).getByRole("button");
  await eventually(async () => assert.deepEqual(await keys.allInnerTexts(), ["p3", "p2", "p1"]));
});

consoleTest("a picture is shown, and is the query of a search", async ({ page, open, db }) => {
  const buffer = await page.screenshot({ clip: { x: 0, y: 0, width: 8, height: 8 } });
  const preview = `data:image/png;base64,${buffer.toString("base64")}`;
  const photos = await db.createCollection("photos", {
    partitions: 1,
    vectors: { default: { embedding: { model: "letters", fields: ["text"] } } },
  });
  await photos.upsert([{ key: "a.png", payload: { text: "abc", preview } }]);
  await open("#/collections/photos/search?meaning=abc");
  await page
    .getByRole("list", { name: "Hits" })
    .getByRole("img")
    .evaluate((image: HTMLImageElement) => image.decode());
  const sent = page.waitForRequest((request) => request.postData()?.includes(preview) ?? false);
  await page.getByLabel("Picture").setInputFiles({ name: "a.png", mimeType: "image/png", buffer });
  assert.equal((await sent).postDataJSON().near_text, preview);
  await checkPage(page, "picture");
});
