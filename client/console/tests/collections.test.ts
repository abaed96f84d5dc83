import assert from "node:assert/strict";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, columnTexts, consoleTest, eventually } from "./support/harness";

consoleTest(
  "the list finds a collection, and its schema shows fields and indexes",
  async ({ page, open }) => {
    await open("#/collections");
    await page.getByRole("row", { name: /articles.*2,400/ }).waitFor();
    await checkPage(page, "collections");
    await page.getByLabel("Find a collection").fill("TICL");
    await waitForText(page, "1–1 of 1");
    await page.getByRole("link", { name: "articles" }).click();
    // The test data cannot produce a recall below the target.
    await page.route("**/v1/collections/get*", async (route) => {
      const json = await (await route.fetch()).json();
      const recall = { target: 0.98, measured: 0.912, samples: 40 };
      Object.assign(json.status.vectors.default, { recall, below_target: { 1: recall } });
      await route.fulfill({ json });
    });
    await page.getByRole("link", { name: "Schema" }).click();
    await page.getByRole("row", { name: "title text english" }).waitFor();
    await page
      .getByRole("row", { name: /91.2% 40 samples, below the target in 1 partition 98% dense, 32/ })
      .waitFor();
    await eventually(async () =>
      assert.equal((await columnTexts(page, "Index progress", "Indexed")).length, 6),
    );
    await checkPage(page, "schema");
    await page.unrouteAll({ behavior: "ignoreErrors" });
  },
);

consoleTest("a list of 10,000 collections loads one page at a time", async ({ page, open, db }) => {
  const [model] = await db.collections();
  await page.route("**/v1/collections/list*", (route) => {
    const { offset, limit } = route.request().postDataJSON();
    const collections = Array.from({ length: limit }, (_, index) => ({
      ...model,
      spec: { ...model!.spec, name: `c${offset + index}` },
    }));
    return route.fulfill({ json: { collections, aliases: {}, sizes: {}, total: 10_000 } });
  });
  await open("#/collections");
  await clickButton(page, "Next page");
  await waitForText(page, "c99");
  await waitForText(page, "51–100 of 10,000");
  assert.equal((await columnTexts(page, "Collections", "Name")).length, 50);
});

consoleTest("a collection is created, gets a record and is deleted", async ({ page, open, db }) => {
  await open("#/collections");
  await clickButton(page, "New collection");
  await page.getByLabel("Name", { exact: true }).fill("articles");
  await clickButton(page, "Add vector");
  await page.getByLabel("Dimensions").fill("2");
  await clickButton(page, "Add field");
  await page.getByLabel("Field name").fill("owner");
  await page.getByLabel("Partitions").fill("1");
  await clickButton(page, "Create");
  await page
    .getByRole("alert")
    .getByText(/exists/)
    .waitFor();
  await checkPage(page, "new-collection");
  await page.getByLabel("Name", { exact: true }).fill("notes");
  await page.keyboard.press("Enter");
  await waitForText(page, "No records yet");
  const { fields, vectors } = (await db.collection("notes").info()).collection!.spec!;
  assert.deepEqual([fields, vectors.default?.dims], [{ owner: "keyword" }, 2]);

  await clickButton(page, "New record");
  await page.getByLabel("Key", { exact: true }).fill("first");
  await page.getByLabel("Payload as JSON").fill('{"owner": "core"}');
  await clickButton(page, "Save");
  await page.getByRole("cell", { name: "core", exact: true }).waitFor();

  await page.getByRole("link", { name: "Schema" }).click();
  await clickButton(page, "Delete collection");
  assert.ok(await page.getByRole("button", { name: "Confirm deletion" }).isDisabled());
  await page.getByLabel("Type notes to confirm").fill("notes");
  await clickButton(page, "Confirm deletion");
  await page.waitForURL(/#\/collections$/);
  await page.goBack();
  await waitForText(page, "This collection does not exist");

  // Another client deletes the collection while its page is open.
  await db.call("collections/create", { spec: { name: "notes", partitions: 1 } });
  await page.reload();
  await waitForText(page, "Delete collection");
  await db.call("collections/delete", { name: "notes" });
  await waitForText(page, "This collection does not exist");
});
