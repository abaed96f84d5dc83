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
    lines[1_100] = `${lines[1_100]},long`;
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

consoleTest(
  "the whole file decides, and the next file has its own collection",
  async ({ page, open, db }) => {
    const items = await db.createCollection("existing", { partitions: 1 });
    await items.upsert([{ key: 5, payload: { isOld: true } }]);
    await open("#/import?collection=existing");
    const rows = Array.from({ length: 10_100 }, (_, id) => `${id};${id === 10_050 ? "0,5" : 1}\n`).join("");
    await dropFile(page, "more.csv", `id;n\n${rows}7;1\n`);
    await waitForText(page, /line 10102: an earlier row has the key/);
    await page.getByLabel("Other options").fill("--allow-repeated-keys");
    await page.route("**/tables/import", (route) =>
      route.request().postData()?.includes("dry-run") === false ? route.abort() : route.continue(),
    );
    await clickButton(page, "Import records");
    await waitForText(page, /The import stopped/);
    await page.getByText(/^0(\.0)? ?%$/).waitFor();
    await page.unrouteAll();
    await clickButton(page, "Back to the preview");
    await clickButton(page, "Import records");
    await waitForText(page, "Imported 10,099 rows.");
    assert.deepEqual([await items.count("n = 0.5"), await items.count("isOld = true")], [1, 1]);

    await clickButton(page, "Import another file");
    await dropFile(page, "Umsätze März.csv", "tag,betrag\n2/3/2026,1\n");
    await waitForText(page, /no date shows the order/);
    await page.getByLabel("Order in dates").selectOption("dmy");
    await waitForText(page, "2026-03-02");
    assert.deepEqual(await columnTexts(page, "Columns", "Field"), ["tag", "betrag"]);
    assert.equal(await page.getByLabel("Collection", { exact: true }).inputValue(), "Umsatze_Marz");
  },
);

consoleTest("the commands of the server have only the rights of their caller", async ({ db, cluster }) => {
  await db.createCollection("secret", { partitions: 1 });
  const { key } = await db.call("cluster/create_key", {
    spec: { name: "importer", grants: ["write:other", "read:other"] },
  });
  async function run(command: string, options: string[][], apiKey = key): Promise<string> {
    const body = `${JSON.stringify([["collection", "secret"], ...options])}\nid,name\n1,a\n`;
    const headers = { authorization: `Bearer ${apiKey}`, "content-type": "application/octet-stream" };
    return (await fetch(`${db.url}/tables/${command}`, { method: "POST", headers, body })).text();
  }
  const file = ["records", "a.csv"];
  assert.match(await run("import", [file], "unknown"), /"unauthenticated"/);
  assert.match(await run("import", [file]), /importer[^]*"ok":false/);
  assert.match(await run("export", []), /"ok":false.*importer/);
  assert.match(await run("import", [file, ["resume", "x"]], cluster.keys.admin), /only on the command line/);
  assert.equal(await db.collection("secret").count(), 0);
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
    const exported = await exportAs(page, "JSON Lines");

    await page.getByRole("link", { name: "Import" }).click();
    await dropFile(page, "original.jsonl", exported);
    await page.getByLabel("Collection", { exact: true }).fill("copy");
    await clickButton(page, "Create collection and import");
    await waitForText(page, "Imported 1 row.");
    const [before] = await items.get([1], { with_vectors: true, parse: parseExactJson });
    const [after] = await db.collection("copy").get([1], { with_vectors: true, parse: parseExactJson });
    assert.deepEqual({ ...after, version: 0 }, { ...before, version: 0 });

    const contact = {
      phone: "+49 30 1004",
      version: "1.10",
      ...Object.fromEntries([..."abcdefghijkl"].map((name) => [name, 1])),
    };
    await (await db.createCollection("contacts", { partitions: 1 })).upsert([{ key: 1, payload: contact }]);
    await open("#/collections/contacts/records");
    const csv = await exportAs(page, "CSV");
    await open("#/import");
    await dropFile(page, "contacts2.csv", csv);
    await clickButton(page, "Create collection and import");
    await waitForText(page, "Imported 1 row.");
    assert.deepEqual((await db.collection("contacts2").get([1]))[0]!.payload, contact);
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
  assert.match(await page.getByRole("listitem").first().innerText(), /A \*\*slow\*\* network/);

  await page.getByRole("link", { name: "Schema" }).click();
  await clickButton(page, "Add field");
  await page.getByLabel("Field name").fill("owner.age");
  await page.getByLabel("Type", { exact: true }).selectOption("integer");
  await checkPage(page, "add-field");
  await clickButton(page, "Add");
  await page.getByRole("row", { name: "owner.age integer" }).waitFor();
  const { model, fields } = (await db.collection("tickets").info()).collection!.spec!.vectors.default!
    .embedding!;
  assert.deepEqual([model, fields], ["letters-v2", ["title", "body"]]);
});
