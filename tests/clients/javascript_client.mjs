// Tests @qdrant/js-client-rest against the server at FLOTILLA_URL. test_javascript.py runs this file.

import assert from "node:assert/strict";
import { test } from "node:test";

import { QdrantClient } from "@qdrant/js-client-rest";

const client = new QdrantClient({ url: process.env.FLOTILLA_URL });
const UUID = "5c56c793-69f3-4fbf-87e6-c4bf54c28c26";
const POINTS = [
  { id: 1, vector: [1, 0], payload: { topic: "disks", year: 2021, offers: [{ shop: "a", price: 5 }, { shop: "b", price: 9 }] } },
  { id: 2, vector: [0.8, 0.6], payload: { topic: "disks", year: 2023, offers: [{ shop: "a", price: 9 }] } },
  { id: 3, vector: [0.6, 0.8], payload: { topic: "networks", year: 2022, offers: null } },
  { id: UUID, vector: [0, 1], payload: { topic: "keys", year: 2024 } },
];

const ids = (points) => points.map((point) => point.id);
const match = (key, value) => ({ must: [{ key, match: { value } }] });

// Creates a collection with POINTS that exists until the end of the test.
async function createCollection(context, name = `javascript ${context.name}`) {
  assert.equal(await client.createCollection(name, { vectors: { size: 2, distance: "Dot" } }), true);
  context.after(() => client.deleteCollection(name));
  assert.equal((await client.upsert(name, { wait: true, points: POINTS })).status, "completed");
  return name;
}

function rejects(promise, status, text) {
  return assert.rejects(promise, (error) => {
    assert.equal(error.status, status);
    assert.match(error.data.status.error, text);
    return true;
  });
}

test("collections", async (context) => {
  assert.match((await client.versionInfo()).version, /^1\.20\./);
  const name = await createCollection(context);
  assert.ok((await client.getCollections()).collections.some((collection) => collection.name === name));
  assert.deepEqual(await client.collectionExists(name), { exists: true });
  assert.equal(await client.updateCollection(name, { optimizers_config: { indexing_threshold: 10000 } }), true);
  const info = await client.getCollection(name);
  assert.deepEqual([info.points_count, info.config.params.vectors.size, info.config.params.vectors.distance], [4, 2, "Dot"]);
  assert.equal(await client.deleteCollection(name), true);
  assert.deepEqual(await client.collectionExists(name), { exists: false });
});

test("indexes", async (context) => {
  const name = await createCollection(context);
  await client.createPayloadIndex(name, { field_name: "year", field_schema: "integer", wait: true });
  assert.equal((await client.getCollection(name)).payload_schema.year.data_type, "integer");
  await client.upsert(name, { points: [{ id: 9, vector: [1, 1], payload: { year: "unknown" } }] });
  assert.deepEqual(await client.count(name, { filter: { must: [{ key: "year", range: { gte: 2023 } }] } }), { count: 2 });
  await client.deletePayloadIndex(name, "year", { wait: true });
  assert.deepEqual((await client.getCollection(name)).payload_schema, {});
});

test("points", async (context) => {
  const name = await createCollection(context);
  const read = async (id) => (await client.retrieve(name, { ids: [id], with_vector: true }))[0];
  assert.deepEqual(await read(1), POINTS[0]);
  await client.setPayload(name, { payload: { seen: true }, filter: match("topic", "disks") });
  await client.deletePayload(name, { keys: ["offers", "year"], points: [1] });
  await client.updateVectors(name, { points: [{ id: 1, vector: [2, 3] }] });
  assert.deepEqual(await read(1), { id: 1, vector: [2, 3], payload: { topic: "disks", seen: true } });
  await client.overwritePayload(name, { payload: { only: 1 }, points: [2] });
  await client.clearPayload(name, { points: [3] });
  assert.deepEqual([(await read(2)).payload, (await read(3)).payload], [{ only: 1 }, {}]);
  await client.batchUpdate(name, { operations: [{ upsert: { batch: { ids: [7], vectors: [[1, 1]] } } }, { delete: { points: [2, UUID] } }] });
  await client.delete(name, { filter: match("seen", true) });
  assert.deepEqual(ids((await client.scroll(name)).points), [3, 7]);
});

test("query", async (context) => {
  const name = await createCollection(context);
  const query = async (request) => ids((await client.query(name, request)).points);
  const { points } = await client.query(name, { query: [1, 0], limit: 2, with_payload: ["year"] });
  assert.deepEqual(points.map(({ id, score, payload }) => [id, score, payload]), [[1, 1, { year: 2021 }], [2, 0.8, { year: 2023 }]]);
  assert.deepEqual(await query({ query: 1 }), [2, 3, UUID]);
  assert.deepEqual(await query({ query: [0, 1], filter: match("topic", "disks"), score_threshold: 0.5 }), [2]);
  assert.deepEqual(await query({ prefetch: { query: [1, 0], limit: 2 }, query: [0, 1] }), [2, 1]);
  const prefetch = [{ query: [1, 0], limit: 2 }, { query: [0, 1], filter: match("topic", "disks"), limit: 1 }];
  assert.deepEqual(await query({ prefetch, query: { fusion: "rrf" } }), [2, 1]);
  const batch = await client.queryBatch(name, { searches: [{ query: [1, 0], limit: 1 }, { query: [0, 1], limit: 1 }] });
  assert.deepEqual(batch.map((response) => ids(response.points)), [[1], [UUID]]);
  const { groups } = await client.queryGroups(name, { query: [1, 0], group_by: "topic", limit: 2, group_size: 2 });
  assert.deepEqual(groups.map((group) => [group.id, ids(group.hits)]), [["disks", [1, 2]], ["networks", [3]]]);
  assert.deepEqual((await client.facet(name, { key: "topic", limit: 1 })).hits, [{ value: "disks", count: 2 }]);
});

test("scroll", async (context) => {
  const name = await createCollection(context);
  const scroll = async (request) => ids((await client.scroll(name, request)).points);
  const first = await client.scroll(name, { limit: 3 });
  assert.deepEqual([ids(first.points), first.next_page_offset], [[1, 2, 3], UUID]);
  const second = await client.scroll(name, { limit: 3, offset: first.next_page_offset });
  assert.deepEqual([ids(second.points), second.next_page_offset], [[UUID], null]);
  assert.deepEqual(await scroll({ order_by: { key: "year", direction: "desc" } }), [UUID, 2, 3, 1]);
  assert.deepEqual(await scroll({ filter: { must: [{ is_null: { key: "offers" } }] } }), [3]);
  assert.deepEqual(await scroll({ filter: { must: [{ key: "offers", values_count: { gte: 2 } }] } }), [1]);
  const offer = { must: [{ key: "shop", match: { value: "a" } }, { key: "price", range: { gt: 8 } }] };
  assert.deepEqual(await scroll({ filter: { must: [{ nested: { key: "offers", filter: offer } }] } }), [2]);
});

test("aliases", async (context) => {
  const blue = await createCollection(context, "javascript-blue");
  const green = await createCollection(context, "javascript-green");
  const alias_name = "javascript-current";
  const create = (collection_name) => ({ create_alias: { collection_name, alias_name } });
  const remove = { delete_alias: { alias_name } };
  assert.equal(await client.updateCollectionAliases({ actions: [create(blue)] }), true);
  await client.delete(alias_name, { points: [1] });
  assert.deepEqual([await client.count(alias_name), await client.count(blue)], [{ count: 3 }, { count: 3 }]);
  await client.updateCollectionAliases({ actions: [remove, create(green)] });
  assert.deepEqual(await client.count(alias_name), { count: 4 });
  assert.deepEqual((await client.getCollectionAliases(green)).aliases, [{ alias_name, collection_name: green }]);
  assert.deepEqual((await client.getCollectionAliases(blue)).aliases, []);
  assert.ok((await client.getAliases()).aliases.some((alias) => alias.alias_name === alias_name));
  await client.updateCollectionAliases({ actions: [remove] });
  await rejects(client.count(alias_name), 404, /doesn't exist/);
});

test("text-ids", async (context) => {
  const name = await createCollection(context);
  const id = "file-17/000003 ä";
  await client.upsert(name, { points: [{ id, vector: [2, 0] }, { id: "17", vector: [-1, 0] }] });
  assert.deepEqual(ids(await client.retrieve(name, { ids: [id] })), [id]);
  // A text that contains only a number is the same ID as this number.
  assert.deepEqual(ids(await client.retrieve(name, { ids: ["17"] })), [17]);
  assert.deepEqual(ids((await client.query(name, { query: [1, 0], limit: 2 })).points), [id, 1]);
  assert.deepEqual(ids((await client.query(name, { query: id, limit: 1 })).points), [1]);
  await client.delete(name, { points: [id, 17] });
  assert.deepEqual(ids((await client.scroll(name)).points), ids(POINTS));
});

test("errors", async (context) => {
  const name = await createCollection(context);
  await rejects(client.getCollection("javascript-missing"), 404, /Collection .* doesn't exist/);
  await rejects(client.createCollection(name, { vectors: { size: 2, distance: "Dot" } }), 409, /already exists/);
  await rejects(client.upsert(name, { points: [{ id: 8, vector: [1, 1] }, { id: 9, vector: [1, 2, 3] }] }), 400, /dim/);
  await rejects(client.query(name, { query: [1, 0], using: "other" }), 400, /other/);
  await rejects(client.setPayload(name, { payload: { a: 1 }, points: [99] }), 404, /99/);
  await rejects(client.createShardKey(name, { shard_key: "a" }), 501, /shard key/i);
  assert.deepEqual(await client.count(name), { count: POINTS.length });
});
