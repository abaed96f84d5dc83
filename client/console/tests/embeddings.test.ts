import assert from "node:assert/strict";

import type { Page } from "playwright-core";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, columnTexts, consoleTest, eventually } from "./support/harness";

const NOTES = Object.entries({
  disk: "The disk is full",
  network: "Slow network",
  tls: "Rotate the certificates of the cluster each year",
}).map(([key, text]) => ({ key, payload: { text } }));

function expectBestHit(page: Page, key: string): Promise<void> {
  const best = page.getByRole("list", { name: "Hits" }).getByRole("button").first();
  return eventually(async () => assert.equal(await best.textContent(), key));
}

consoleTest(
  "a new collection with a model is searched by meaning and reranked",
  async ({ page, open, db }) => {
    await open("#/collections");
    await clickButton(page, "New collection");
    await page.getByLabel("Name", { exact: true }).fill("notes");
    await clickButton(page, "Add embedding");
    await clickButton(page, "Add field");
    await page.getByLabel("Field name").fill("text");
    await page.getByLabel("Type", { exact: true }).selectOption("text");
    await checkPage(page, "create-embedding");
    await clickButton(page, "Create");
    await page.getByRole("link", { name: "Search" }).click();
    await db.collection("notes").upsert(NOTES);

    await page.getByLabel("Meaning").fill("networks slowly");
    await clickButton(page, "Search");
    await expectBestHit(page, "network");
    await page.getByLabel("Words").fill("disk");
    await clickButton(page, "Search");
    await clickButton(page, "Options");
    await page.getByLabel("Fusion").selectOption("90");
    await expectBestHit(page, "disk");
    await page.getByLabel("Reranking").selectOption("longest");
    await expectBestHit(page, "tls");
    await checkPage(page, "search-meaning");
    await page.getByRole("radio", { name: "Explain" }).check();
    await page.getByRole("figure", { name: "Stages" }).getByText("Reranking").waitFor();

    await clickButton(page, "Use a random record");
    await waitForText(page, /cannot also have records/);
  },
);

consoleTest(
  "a change of the model shows its failure and its progress",
  async ({ page, open, db, cluster }) => {
    const notes = await db.createCollection("notes", {
      vectors: { default: { embedding: { model: "letters", fields: ["text"] } } },
    });
    await notes.upsert(NOTES);
    cluster.endpoint.failingModel = "letters-v2";
    await open("#/collections/notes/schema");
    await clickButton(page, "Change model of default");
    await page.getByLabel("New model").selectOption("letters-v2");
    await checkPage(page, "change-model");
    await clickButton(page, "Change");
    await page.getByRole("row", { name: /default.next.*0 of 3 records letters-v2 text/ }).waitFor();
    await waitForText(page, "The vector default.next makes no progress.");
    await checkPage(page, "schema-embeddings");

    cluster.endpoint.failingModel = undefined;
    await page.getByRole("row", { name: "default Complete 3 records letters-v2" }).waitFor();
    assert.deepEqual(await columnTexts(page, "Embeddings", "Vector"), ["default"]);

    await clickButton(page, "Add embedding");
    await page.getByLabel("Vector name").fill("v2");
    await checkPage(page, "add-embedding");
    await clickButton(page, "Add");
    await page.getByRole("row", { name: "v2 Complete 3 records" }).waitFor();
    await clickButton(page, "Delete the vector default");
    await page.getByLabel("Type default to confirm").fill("default");
    await clickButton(page, "Confirm deletion");
    await eventually(async () => assert.deepEqual(await columnTexts(page, "Embeddings", "Vector"), ["v2"]));

    await open("#/collections/notes/search?meaning=full+disks", { key: cluster.keys.reader });
    await expectBestHit(page, "disk");
    await waitForText(page, "The disk is full");
  },
);
