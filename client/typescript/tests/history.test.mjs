// Branches, undo and changes, against the server of an opened folder.

import assert from "node:assert/strict";
import { after, test } from "node:test";

import { open } from "flotilla-db";

import { collect, freshFolder } from "./support.mjs";

const db = await open(freshFolder());
after(() => db.close());

async function create(name, length) {
  const items = await db.createCollection(name, { partitions: 3 });
  await items.upsert(Array.from({ length }, (_, key) => ({ key, payload: { n: key } })));
  return items;
}

test("an undo restores all batches of a delete", async () => {
  const items = await create("undone", 3_500);
  const { undo: to } = await items.delete(Array(3_400).keys());
  assert.equal(await db.collection(`undone@${to}`).count(), 3_500);
  assert.equal((await items.history()).events[0].operation, "delete");
  assert.equal((await items.undo({ dry_run: true })).added, 3_400);
  await items.undo({ to, filter: "n < 5" });
  await db.deleteCollection("undone");
  await items.undo();
  assert.equal(await items.count(), 105);
});

test("an undo takes back all batches of an upsert", async () => {
  const items = await create("loaded", 50);
  await items.delete(Array(20).keys());
  await items.upsert(Array.from({ length: 2_500 }, (_, key) => ({ key })));
  assert.equal((await items.undo()).removed, 2_470);
  assert.equal(await items.count(), 30);
});

test("a large permanent delete is refused as a whole", async () => {
  const items = await create("erased", 0);
  await items.upsert([{ key: 2_499 }]);
  await items.branch("erased@kept");
  await items.upsert(Array.from({ length: 2_600 }, (_, key) => ({ key })));
  await assert.rejects(items.delete(Array(2_500).keys(), { permanent: true }), /@kept/);
  assert.equal(await items.count(), 2_600);
  await db.deleteCollection("erased@kept");
  assert.equal((await items.delete(Array(2_500).keys(), { permanent: true })).deleted, 2_500);
  assert.equal(await items.count(), 100);
});

test("a branch is compared and promoted, and a watch follows that", async () => {
  const items = await create("parent", 3);
  const watch = items.watch();
  assert.deepEqual((await watch.next()).value.changes, []);
  await (await items.branch("trial")).upsert([{ key: 1, payload: { n: 7 } }]);
  await db.renameCollection("trial", "final");
  const branch = db.collection("final");
  const [change] = await collect(branch.diff("parent", { with_previous: true }));
  assert.deepEqual([change.kind, change.previous.payload], ["changed", { n: 1 }]);
  await branch.promote();
  const { changes } = (await watch.next()).value;
  assert.deepEqual(changes[0].record.payload, { n: 7 });
  await watch.return();
});
