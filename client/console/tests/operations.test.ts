import assert from "node:assert/strict";

import type { Client, v1 } from "flotilla-db";
import type { Locator, Page } from "playwright-core";

import { checkPage, columnTexts, consoleTest, consoleUrl, eventually } from "./support/harness";
import { freePort, Server } from "./support/server";

function button(scope: Page | Locator, name: string | RegExp): Locator {
  return scope.getByRole("button", { name, exact: true });
}

async function confirm(page: Page, label: string): Promise<void> {
  await button(page.getByRole("dialog"), label).click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

async function openMoves(db: Client) {
  return (await db.call("cluster/moves")).moves.filter(
    ({ state }) => state === "queued" || state === "running",
  );
}

async function replicaCount(db: Client, node: number): Promise<number> {
  const { placement } = await db.call("cluster/describe");
  const partitions = placement!.collections.flatMap((collection) => collection.partitions);
  return partitions.filter(({ replicas }) => replicas.includes(node)).length;
}

async function moveReplicaTo(db: Client, collection: string, to: number): Promise<void> {
  const { id, replicas } = (await db.call("cluster/partitions", { collection })).placement!.partitions[0]!;
  await db.call("cluster/apply", { plan: { move_replica: { partition: id, from: replicas.at(-1), to } } });
  await eventually(async () => assert.deepEqual(await openMoves(db), []));
}

consoleTest("impossible operations cannot start", async ({ page, open, db }) => {
  await open("#/operations");
  const dialog = page.getByRole("dialog");
  await button(page, "Drain node 3").press("Enter");
  await dialog.getByText("This is not possible now.").waitFor();
  assert(await button(dialog, "Drain").isDisabled());
  await page.keyboard.press("Escape");
  await button(page, "Drain node 3").and(page.locator(":focus")).waitFor();

  await button(page, "Scale").click();
  const messages = {
    "2": "must be at least 3, got 2",
    "1.5": "Enter a whole number",
    "5": "Start 2 more nodes",
  };
  for (const [target, message] of Object.entries(messages)) {
    await dialog.getByLabel("Shard nodes").fill(target);
    await dialog.getByText(message).waitFor();
    assert(await button(dialog, "Scale").isDisabled());
  }
  await assert.rejects(db.call("cluster/apply", { plan: { scale: 3 } }), { field: "plan.scale" });
});

consoleTest("the command for the next node joins it", async ({ page, open, db, cluster }) => {
  await cluster.nodes[0]!.kill();
  await open("#/operations");
  await page.getByRole("row", { name: "Node 1 Down" }).waitFor();
  await button(page, "Scale").click();
  await page.getByLabel("Shard nodes").fill("4");
  const command = await page.getByText(/^flotilla node /).innerText();
  const { placement } = await db.call("cluster/describe");
  assert(!command.includes(placement!.nodes[0]!.peer_address));
  const node = new Server(
    cluster.folder,
    await freePort(),
    command.replace("--port 0 ", "").split(" ").slice(1),
  );
  cluster.nodes.push(node);
  await node.start();
  await cluster.nodes[0]!.start();
  await cluster.waitUntilHealthy();
});

consoleTest("a new node is filled, scaled away, drained and removed", async ({ page, open, db, cluster }) => {
  const { id } = await cluster.addNode();
  const dialog = page.getByRole("dialog");
  const plannedMoves = dialog.getByRole("table", { name: "Planned moves" });
  await open("#/operations");

  await button(page, "Pause").click();
  await page.getByText("Paused: no further move starts.").waitFor();
  await button(page, "Rebalance").click();
  await plannedMoves.waitFor();
  assert.deepEqual(await openMoves(db), [], "a plan changes nothing");
  // The new node can still change the placement map, which requires another confirmation.
  await eventually(async () => {
    await button(dialog, "Rebalance").evaluateAll(([start]) => (start as HTMLElement | undefined)?.click());
    assert.equal(await dialog.count(), 0);
  });
  await eventually(async () => assert((await openMoves(db)).some(({ add }) => add === id)));
  const queued = await openMoves(db);
  assert(queued.length > 1);
  await button(page, `Abort move ${queued[0]!.id}`).click();
  await confirm(page, "Abort");
  assert.equal((await openMoves(db)).length, queued.length - 1);
  await button(page, "Abort all").click();
  await confirm(page, "Abort");
  assert.deepEqual(await openMoves(db), []);
  await button(page, "Resume").click();

  await moveReplicaTo(db, "articles", id);
  await button(page, "Scale").click();
  await dialog.getByLabel("Shard nodes").fill("3");
  await dialog.getByText(`The cluster drains node ${id}.`).waitFor();
  assert.equal((await columnTexts(page, "Planned moves", "Move")).length, 1);
  assert.equal((await db.call("cluster/status")).target, undefined, "a plan changes nothing");
  await checkPage(page, "scale");
  await confirm(page, "Scale");
  await page.getByText(`You can stop node ${id} now.`).waitFor();
  assert.equal(await replicaCount(db, id), 0);
  await button(page, "Cancel scaling").click();
  await page.getByRole("row", { name: `Node ${id} Active` }).waitFor();
  await eventually(async () => assert.equal((await db.call("cluster/status")).shard_nodes, 4));

  await button(page, `Drain node ${id}`).click();
  await dialog.getByText("No replica has to move.").waitFor();
  await moveReplicaTo(db, "machines", id);
  await button(dialog, "Drain").click();
  await dialog.getByText("The cluster has changed, so nothing was started.").waitFor();
  await plannedMoves.getByText("machines").waitFor();
  await db.call("cluster/control", { control: "pause" });
  await confirm(page, "Drain");
  await button(page, "Abort all").click();
  await confirm(page, "Abort");
  await button(page, "Resume").click();
  await page.getByRole("link", { name: "Overview" }).click();
  await page.getByText(`The drain of node ${id} has stopped`).waitFor();
  await page.getByRole("link", { name: "Open operations" }).first().click();
  await button(page, `Continue to drain node ${id}`).click();
  await confirm(page, "Drain");
  await eventually(async () => assert.equal(await replicaCount(db, id), 0));
  await cluster.nodes.at(-1)!.kill();
  await page.getByRole("row", { name: `Node ${id} Drained and stopped` }).waitFor();
  const { notices } = await db.call("cluster/summary");
  assert.deepEqual(
    notices.filter(({ node }) => node === id).map(({ code }) => code),
    ["node_drained"],
  );
  await button(page, "Scale").click();
  await dialog.getByLabel("Shard nodes").fill("4");
  await dialog.getByText("Start 1 more node").waitFor();
  await confirm(page, "Cancel");
  await button(page, `Remove node ${id}`).click();
  await confirm(page, "Remove");
  await eventually(async () => assert.equal((await columnTexts(page, "Nodes", "Node")).length, 3));
  assert.equal(await db.collection("articles").count(), 2_400);
  assert.equal(await db.collection("machines").count(), 600);
});

consoleTest("a backup is created, and restored under a new name", async ({ page, open, db }) => {
  await open("#/operations");
  const dialog = page.getByRole("dialog");
  const { total } = await db.call("backups/list");
  await button(page, "Back up").click();
  await dialog.getByText("in 3 collections").waitFor();
  await dialog.getByLabel("Collections", { exact: true }).fill("machines, events");
  await dialog.getByText("in 2 collections").waitFor();
  assert.equal((await db.call("backups/list")).total, total, "a plan changes nothing");
  await confirm(page, "Back up");
  await page.getByRole("row", { name: /Backup Succeeded.*machines/ }).waitFor();

  const [backup] = (await db.call("backups/list")).backups;
  await button(page, `Restore ${backup!.id}`).click();
  await dialog.getByRole("row", { name: /^(events|machines)-restored / }).waitFor();
  await dialog.getByLabel("Collections", { exact: true }).fill("machines");
  await dialog.getByLabel("New name").fill("machines-copy");
  await dialog.getByRole("row", { name: "machines-copy 1 600" }).waitFor();
  await checkPage(page, "restore");
  await assert.rejects(db.collection("machines-copy").count(), { code: "not_found" });
  await confirm(page, "Restore");
  await page.getByRole("row", { name: /Restore Succeeded.*machines-copy/ }).waitFor();
  await eventually(async () => assert.equal(await db.collection("machines-copy").count(), 600));
  await checkPage(page, "operations");
});

consoleTest("a sync shows its progress, its rejected rows and its error", async ({ t, page, open, db }) => {
  await open("#/operations");
  const card = page.getByRole("region", { name: "PostgreSQL syncs" });
  await card.getByText("No syncs yet").waitFor();

  const name = "shop";
  const spec = {
    source: "postgres://app@db.example.org/shop",
    slot: name,
    tables: ["articles", "machines"].map((collection) => ({ table: `public.${collection}`, collection })),
  };
  const { term } = await db.call("cluster/update_sync", { action: "define", sync: { name, spec } });
  t.after(() => db.call("cluster/update_sync", { action: "remove", sync: { name, term } }));
  await card.getByText("Stopped").waitFor();
  await card.getByText(spec.source).waitFor();

  async function identity(collection: string) {
    return { collection, collection_id: (await db.collection(collection).info()).collection!.id };
  }
  const status: v1.SyncStatusInput = {
    lag_ms: 40,
    retained_wal_bytes: 2_000_000,
    tables: [
      { ...(await identity("articles")), phase: "copying", copied_rows: 250, estimated_rows: 1_000 },
      {
        ...(await identity("machines")),
        phase: "following",
        verified_ms: Date.UTC(2026, 0, 2),
        differing_rows: 3,
        rejected: { 17: "the vector has 2 dimensions instead of 3" },
        unlisted_rejections: 4,
      },
    ],
  };
  await db.call("cluster/update_sync", { action: "report", sync: { name, term, status } });
  await card.getByText("Lag 40 ms · 2 MB of retained WAL").waitFor();
  assert.equal(await card.getByRole("progressbar").getAttribute("aria-valuenow"), "25");
  await card.getByRole("row", { name: /Following Jan 2, 2026.*Repaired 3 rows\. 5/ }).waitFor();
  await card.getByRole("row", { name: "17 public.machines The vector has 2 dimensions" }).waitFor();
  await checkPage(page, "syncs");

  status.tables![0]!.error = "the table does not exist";
  status.omitted = { "public.log": "it has no primary key" };
  await db.call("cluster/update_sync", { action: "report", sync: { name, term, status } });
  await card.getByRole("row", { name: "public.articles Stopped The table does not exist" }).waitFor();
  await card.getByRole("row", { name: "public.log Omitted It has no primary key" }).waitFor();

  status.error = "password authentication failed";
  await db.call("cluster/update_sync", { action: "report", sync: { name, term, status } });
  await card.getByRole("alert").getByText(status.error).waitFor();
  await checkPage(page, "sync-error");
});

consoleTest("a reader cannot start operations", async ({ page, open, cluster }) => {
  await open("#/operations", { key: cluster.keys.reader });
  await page.getByText("Your key does not permit backups").waitFor();
  assert.equal(await page.getByText("PostgreSQL syncs").count(), 0);
  for (const name of ["Rebalance", "Scale", "Drain node 1", "Pause"]) {
    assert(await button(page, name).isDisabled(), name);
  }
});

consoleTest("an empty single server has no repository and no ring", async ({ t, page, cluster }) => {
  const server = new Server(cluster.folder, await freePort(), ["up", "--data=without-repository"]);
  t.after(() => server.kill());
  await server.start();
  await page.goto(`${await consoleUrl(server.url)}#/operations`);
  await page.getByText("No repository is configured").waitFor();
  assert.equal(await button(page, "Back up").count(), 0);
  assert(await button(page, "Drain node 1").isDisabled());
  await page.getByRole("link", { name: "Ring" }).click();
  await page.getByText("No collections yet").waitFor();
});
