// Tests @qdrant/js-client-grpc against the server at FLOTILLA_URL. test_javascript.py runs this file.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Distance, QdrantClient } from "@qdrant/js-client-grpc";

// By default, the client compresses each message above 1 KiB with gzip.
const client = new QdrantClient({ url: process.env.FLOTILLA_URL });
const collections = client.api("collections");
const points = client.api("points");

const oneOf = (name, value) => ({ case: name, value });

test("grpc with compression", async (context) => {
  const collectionName = "javascript grpc";
  const params = { size: 2n, distance: Distance.Dot };
  await collections.create({ collectionName, vectorsConfig: { config: oneOf("params", params) } });
  context.after(() => collections.delete({ collectionName }));
  const text = "long text ".repeat(1000);
  const point = (id) => ({
    id: { pointIdOptions: oneOf("num", BigInt(id)) },
    vectors: { vectorsOptions: oneOf("vector", { vector: oneOf("dense", { data: [id, 0] }) }) },
    payload: { text: { kind: oneOf("stringValue", text) } },
  });
  await points.upsert({ collectionName, wait: true, points: [1, 2, 3].map(point) });
  assert.equal((await points.count({ collectionName })).result.count, 3n);
  const { result } = await points.query({
    collectionName,
    query: { variant: oneOf("nearest", { variant: oneOf("dense", { data: [1, 0] }) }) },
    limit: 2n,
    withPayload: { selectorOptions: oneOf("enable", true) },
  });
  assert.deepEqual(result.map((hit) => hit.id.pointIdOptions.value), [3n, 2n]);
  assert.equal(result[0].payload.text.kind.value, text);
  await assert.rejects(points.count({ collectionName: "missing" }), /not_found/);
});
