import assert from "node:assert/strict";

import type { Page } from "playwright-core";

import { checkPage, columnTexts, eventually, tourTest } from "./support/harness";

async function visit(page: Page, route: string, expected: string | RegExp): Promise<void> {
  await page.goto(new URL(route, page.url()).href);
  await page.getByRole("main").getByText(expected).first().waitFor();
}

function waitForPartitions(page: Page, state: string): Promise<void> {
  return eventually(async () =>
    assert.deepEqual(await columnTexts(page, "Partitions", "State"), Array(6).fill(state)),
  );
}

tourTest("each page works while a leader's node is killed", async ({ page, open, db, cluster }) => {
  const notes = await db.createCollection("notes", { partitions: 1 });
  await open("#/ring?collection=articles");
  await waitForPartitions(page, "Healthy");
  const partition = (await db.call("cluster/partitions", { collection: "articles" })).partitions.find(
    ({ leader }) => leader,
  )!;
  const node = cluster.nodes.find(({ id }) => id === partition.leader)!;
  await node.kill();

  // These reads start before the election has ended.
  await visit(page, "#/collections/articles/records", "2,400 records");
  await checkPage(page, "tour-records");
  await visit(page, "#/collections/articles/schema", "english");
  await checkPage(page, "tour-schema");
  await visit(page, "#/collections/articles/search", /^Words$/);
  await page.getByLabel("Words", { exact: true }).fill("certificate");
  await page.keyboard.press("Enter");
  await page.locator("mark", { hasText: "certificate" }).first().waitFor();
  await checkPage(page, "tour-search");
  await visit(page, "#/collections/articles/map", "Security");
  await page.getByRole("img", { name: "2,400 points in view" }).waitFor();
  await checkPage(page, "tour-map");
  await visit(page, "#/collections", "machines");
  await page.getByRole("row", { name: /articles.*2,400/ }).waitFor();
  await checkPage(page, "tour-collections");

  await visit(page, "#/import", "CSV");
  const buffer = Buffer.from("id,text\n1,first\n2,second\n");
  await page.setInputFiles("input[type=file]", { name: "notes.csv", mimeType: "text/csv", buffer });
  await page.getByRole("button", { name: /^Import/ }).click();
  await page.getByText("Imported 2 rows.").waitFor();
  assert.equal(await notes.count(), 2);
  await checkPage(page, "tour-import");

  await visit(page, "#/", /^2 of 3$/);
  await checkPage(page, "tour-overview");
  await visit(page, "#/operations", `No response from node ${node.id}`);
  await page.getByRole("row", { name: `Node ${node.id} Down` }).waitFor();
  await checkPage(page, "tour-operations");
  await visit(page, "#/keys", "API keys");
  await visit(page, `#/partitions/${partition.id}?node=${node.id}`, "This replica is unavailable.");
  await checkPage(page, "tour-partition");
  await visit(page, "#/ring?collection=articles", "Down");
  await waitForPartitions(page, "Degraded");
  assert.equal(await page.locator(".ring-sector .ring-outline").count(), 6);
  await checkPage(page, "ring-node-killed");

  await node.start();
  await waitForPartitions(page, "Healthy");
});
