import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";

import { parseExactJson, type Payload } from "flotilla-db";
import type { Page } from "playwright-core";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, columnTexts, consoleTest } from "./support/harness";

async function dropFile(page: Page, name: string, text: string): Promise<void> {
  const dataTransfer = await page.evaluateHandle(
    (file) => {
      const transfer = new DataTransfer();
      transfer.items.add(new File([file.text], file.name));
      return transfer;
    },
    { name, text },
  );
  await page.getByText("Drop documents").dispatchEvent("drop", { dataTransfer });
}

async function exportAs(page: Page, format: string): Promise<string> {
  await clickButton(page, "Export");
  await page.getByRole("radio", { name: format }).check();
  const [download] = await Promise.all([page.waitForEvent("download"), clickButton(page, "Download")]);
  return readFile(await download.path(), "utf8");
}

consoleTest(
  "a dropped CSV file becomes a collection, without its invalid lines",
  async ({ page, open, db }) => {
    const lines = Array.from(
      { length: 1_200 },
      (_, id) => `${id},0${id},${id}.5,2025-01-31,${id % 3},"[1,2,3,4,5,6,7,${id}]"`,
    );
    lines[10] = "too,short";
    lines[1_100] = lines[1_100]!.replace("01-31", "13-45");
    await open("#/import");
    await dropFile(page, "orders.csv", ["id,zip,price,day,shop.floor,embedding", ...lines].join("\r\n"));
    await waitForText(page, "A new collection.");
    await page.getByLabel("Type of shop.floor").selectOption("keyword");
    await checkPage(page, "import-preview");
    await clickButton(page, "Create collection and import");
    await waitForText(page, "Imported 1,198 rows.");
    assert.deepEqual(await columnTexts(page, "Invalid rows", "Line"), ["12", "1102"]);
    await checkPage(page, "import-result");

    const orders = db.collection("orders");
    const { fields } = (await orders.info()).collection!.spec!;
    assert.deepEqual(fields, {
      id: "integer",
      zip: "keyword",
      price: "float",
      day: "datetime",
      "shop.floor": "keyword",
    });
    assert.deepEqual((await orders.get([7]))[0]!.payload, {
      id: 7,
      zip: "07",
      price: 7.5,
      day: "2025-01-31",
      shop: { floor: "1" },
    });
    assert.equal(await orders.count('has_vector("default")'), 1_198);
    await page.getByRole("link", { name: "Show records" }).click();
    assert.equal((await exportAs(page, "JSON Lines")).trimEnd().split("\n").length, 1_198);
  },
);

consoleTest("an import keeps existing records and continues after a failure", async ({ page, open, db }) => {
  const items = await db.createCollection("existing", { partitions: 1 });
  await items.upsert([{ key: 5, payload: { isOld: true } }]);
  let calls = 0;
  await page.route("**/v1/records/upsert*", (route) =>
    ++calls === 2 ? route.fulfill({ status: 500, body: "" }) : route.continue(),
  );
  await open("#/import?collection=existing");
  const buffer = Buffer.from(Array.from({ length: 1_500 }, (_, id) => `{"id": ${id}}\n`).join(""));
  await page.getByLabel("Choose files").setInputFiles({ name: "more.jsonl", mimeType: "text/plain", buffer });
  await clickButton(page, "Import records");
  await waitForText(page, /stopped after line 1,000/);
  await clickButton(page, "Continue");
  await waitForText(page, "Imported 1,499 rows.");
  assert.deepEqual([await items.count(), await items.count("isOld = true")], [1_500, 1]);
});

consoleTest(
  "an export contains the matches, and its import restores them exactly",
  async ({ page, open, db }) => {
    const items = await db.createCollection("original", {
      partitions: 1,
      vectors: { text: { dims: 2 }, words: { kind: "sparse" } },
    });
    const payload = parseExactJson(
      '{"a":1.0,"b":-9007199254740993,"c":"=1+1","d":["x","y"],"e":{}}',
    ) as Payload;
    const vectors = { text: [1, 0], words: { indices: [7], values: [0.5] } };
    await items.upsert([{ key: 1, payload, vectors, expires_at_ms: 4e12 }, { key: 2 }]);
    await open("#/collections/original/records?filter=exists+a");
    await waitForText(page, "1 matching record");
    assert.equal(await exportAs(page, "CSV"), `key,a,b,c,d\n1,1.0,-9007199254740993,'=1+1,"[""x"",""y""]"\n`);
    const exported = await exportAs(page, "JSON Lines");

    await page.getByRole("link", { name: "Import" }).click();
    await dropFile(page, "original.jsonl", exported);
    await page.getByLabel("Collection", { exact: true }).fill("copy");
    await clickButton(page, "Create collection and import");
    await waitForText(page, "Imported 1 row.");
    const [before] = await items.get([1], { with_vectors: true, parse: parseExactJson });
    const [after] = await db.collection("copy").get([1], { with_vectors: true, parse: parseExactJson });
    assert.deepEqual({ ...after, version: 0 }, { ...before, version: 0 });
  },
);

consoleTest("a dropped CSV file is searched by meaning, and gets a field", async ({ page, open, db }) => {
  await open("#/import");
  const rows = [`1,Disk,${"The disk is full. ".repeat(5)}`, `2,Network,${"A **slow** network. ".repeat(5)}`];
  await dropFile(page, "tickets.csv", ["id,title,body", ...rows].join("\n"));
  await page.getByLabel("Model").selectOption("letters-v2");
  await page.getByLabel("Search title by meaning").check();
  await checkPage(page, "import-meaning");
  await clickButton(page, "Create collection and import");
  await page.getByRole("link", { name: "Search" }).click();
  await page.getByLabel("Meaning", { exact: true }).fill("networks slowly");
  await clickButton(page, "Search");
  assert.match(await page.getByRole("listitem").first().innerText(), /A slow network/);

  await page.getByRole("link", { name: "Schema" }).click();
  await clickButton(page, "Add field");
  await page.getByLabel("Field name").fill("owner.age");
  await page.getByLabel("Type").selectOption("integer");
  await checkPage(page, "add-field");
  await clickButton(page, "Add");
  await page.getByRole("row", { name: "owner.age integer" }).waitFor();
  const { model, fields } = (await db.collection("tickets").info()).collection!.spec!.vectors.default!
    .embedding!;
  assert.deepEqual([model, fields], ["letters-v2", ["title", "body"]]);
});
