import assert from "node:assert/strict";
import { test } from "node:test";

import { formatSlots, groupedPositions } from "../src/pages/ring/slots";
import { checkPage, columnTexts, consoleTest, eventually } from "./support/harness";

function sum(texts: string[]): number {
  return texts.reduce((total, text) => total + Number(text.replaceAll(",", "")), 0);
}

test("slots are grouped by partition and by move", () => {
  assert.equal(formatSlots([10, 0, 1, 2, 9, 5]), "0–2, 5, 9–10");
  assert.deepEqual(groupedPositions([1, 0, 1, 0], []), [2, 0, 3, 1]);
  assert.deepEqual(groupedPositions([1, 0, 1, 0], [{ slots: [1] }]), [2, 1, 3, 0]);
});

consoleTest("the ring leads to a partition, its replicas and its segments", async ({ page, open, db }) => {
  await open("#/ring");
  await page.getByRole("img", { name: "Ring: 1,024 slots in 6 partitions" }).waitFor();
  await eventually(async () => {
    assert.equal(sum(await columnTexts(page, "Nodes", "Slots led")), 1_024);
    assert.equal(sum(await columnTexts(page, "Nodes", "Slots stored")), 3 * 1_024);
    assert.equal(sum(await columnTexts(page, "Partitions", "Records")), 2_400);
  });
  await checkPage(page, "ring");
  await page.getByRole("button", { name: "Node 2" }).press("Enter");
  await eventually(async () => assert.equal(await page.locator(".ring-dimmed").count(), 2 * 6));
  await page.getByRole("radio", { name: "By partition" }).press("ArrowRight");
  await page.locator(".ring-chart").getByText("512").waitFor();

  const placement = (await db.call("cluster/partitions", { collection: "articles" })).placement!;
  await page.getByRole("link", { name: `Partition ${placement.partitions[0]!.id}` }).press("Enter");
  await page
    .getByText(formatSlots([...placement.slots.keys()].filter((slot) => placement.slots[slot] === 0)))
    .waitFor();
  await eventually(async () => {
    assert.deepEqual((await columnTexts(page, "Replicas", "Role")).sort(), [
      "Follower",
      "Follower",
      "Leader",
    ]);
    assert((await columnTexts(page, "Segments", "State")).includes("Sealed"));
    assert.equal(
      3 * sum(await columnTexts(page, "Segments", "Records")),
      sum(await columnTexts(page, "Replicas", "Records")),
    );
  });
  await checkPage(page, "partition");
});

consoleTest("the ring shows moves of slots as they happen", async ({ page, open, db }) => {
  await db.createCollection("growing", { partitions: 1 });
  await open("#/ring?collection=growing");
  await page.getByText("slots in 1 partition").waitFor();
  await db.call("cluster/control", { control: "pause" });
  await db.call("cluster/apply", { plan: { add_partitions: { collection: "growing", partitions: 2 } } });
  await page.getByRole("row", { name: /Queued.*512 slots to partition/ }).waitFor();
  await page.locator(".ring-move").waitFor();
  await db.call("cluster/control", { control: "resume" });
  await page.locator(".ring-move").waitFor({ state: "detached" });
  await eventually(async () =>
    assert.deepEqual(await columnTexts(page, "Partitions", "Slots"), ["512", "512"]),
  );
});

consoleTest(
  "a partition shows its key ranges, but only to its readers",
  async ({ page, open, db, cluster }) => {
    await db.createCollection("ordered", { strategy: "range", split_points: ["<b>m"], partitions: 2 });
    await open("#/ring?collection=ordered");
    await page.locator(".ring-sector text").first().click();
    await page.getByText('from the first key to "<b>m" (exclusive)').waitFor();

    await open(new URL(page.url()).hash, { key: cluster.keys.limited });
    await page.getByRole("alert").waitFor();
    assert.doesNotMatch(await page.innerText("main"), /ordered/);
    await page.getByRole("main").getByRole("link", { name: "Ring" }).click();
    await page.getByText("slots in 6 partitions").waitFor();
    assert.deepEqual(await page.locator("main option").allTextContents(), ["articles"]);
  },
);
