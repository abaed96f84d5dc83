// Values, batches and bad input, against the server of an opened folder.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { Readable } from "node:stream";
import { after, test } from "node:test";

import { open, parseExactJson, stringifyJson } from "flotilla-db";

import { collect, freshFolder } from "./support.mjs";

const SPEC = { vectors: { default: { dims: 2, distance: "dot" } }, fields: { n: "integer" } };
const warnings = [];
const db = await open(freshFolder(), { onWarning: (warning) => warnings.push(warning) });
after(() => db.close());

function rows(length) {
  return Array.from({ length }, (_, key) => ({ key, payload: { n: key } }));
}

test("values return unchanged, each one alone in its response", async () => {
  const items = await db.createCollection("values");
  const integers = [2 ** 53 - 1, 2n ** 53n, 2n ** 53n + 1n, -(2n ** 53n) - 1n, -(2n ** 63n), 2n ** 64n - 1n];
  const floats = [0.1 + 0.2, 2 ** 53, -(2 ** 60), 1e20, Number.MAX_VALUE, Number.MIN_VALUE];
  const texts = [": 9007199254740993", '"\\\n\u2028', "🚢".repeat(100_000)];
  const others = [null, [], [2n ** 60n], { ["__proto__"]: { n: 2n ** 60n }, toJSON: 1, constructor: 2 }];
  for (const value of [...integers, ...floats, ...texts, ...others]) {
    await items.upsert([{ key: 1, payload: { value } }]);
    assert.deepEqual((await items.get([1]))[0].payload, { value });
    const [page] = await collect(
      db.stream("records/scan_stream", { collection: "values", with_payload: true }),
    );
    assert.deepEqual(page.records[0].payload, { value });
  }
});

test("vectors in base64 have the same values and errors as lists", async () => {
  const items = await db.createCollection("packed", SPEC);
  // A Float64Array is sent as a list.
  const forms = [Float64Array.of(0.1, -3e-7), [0.1, -3e-7], Float32Array.of(9, 0.1, -3e-7).subarray(1)];
  await items.upsert(forms.map((vector, key) => ({ key, vector })));
  const results = [...(await items.searchBatch(forms)), await items.search(forms[1])];
  const scores = results.flatMap(({ hits }) => hits.map(({ score }) => score));
  assert.deepEqual(scores, Array(12).fill(scores[0]));
  await assert.rejects(items.search([0, NaN]), /vector\[1\].*NaN/);
  for (const vector of [[0, 1e39], [1], []]) {
    const { message } = await items.search(Float64Array.from(vector)).catch((error) => error);
    await assert.rejects(items.search(vector), { message });
  }
});

test("the exact parser keeps floats without a fraction", async () => {
  const items = await db.createCollection("floats");
  const text = '{"a":1.0,"b":1,"c":-0.0,"d":[0.5,18446744073709551615]}';
  await items.upsert([{ key: 1, payload: parseExactJson(text) }]);
  const [record] = await items.get([1], { parse: parseExactJson });
  assert.equal(stringifyJson(record.payload), text);
});

test("keys, filters and sums distinguish adjacent large integers", async () => {
  const items = await db.createCollection("large", SPEC);
  const keys = [2n ** 60n, 2n ** 60n + 1n];
  await items.upsert(keys.map((key) => ({ key, payload: { n: key } })));
  const found = await collect(items.scan({ filter: { equal: { field: "n", value: keys[1] } } }));
  assert.deepEqual(
    found.map(({ key }) => key),
    [keys[1]],
  );
  const { results } = await items.aggregate({ sum: { field: "n", metric: "sum" } });
  assert.equal(results.sum.value, 2n ** 61n + 1n);
});

test("vectors can be views of a buffer that the source reuses", async () => {
  const items = await db.createCollection("views", SPEC);
  const buffer = new Float32Array(4);
  function* records() {
    for (const key of [1, 2]) {
      yield { key, vectors: { default: buffer.subarray(1, 3).fill(key) } };
    }
    yield { key: 3, vectors: { default: Int8Array.of(-1, 0) } };
  }
  await items.upsert(records());
  const { hits } = await items.search({ vector: Float32Array.of(1, 0), with_vectors: true });
  assert.deepEqual(
    hits.flatMap((hit) => hit.record.vectors.default),
    [2, 2, 1, 1, -1, 0],
  );
});

test("counts and conflicts refer to the whole input", async () => {
  const items = await db.createCollection("batches", SPEC);
  const keys = rows(1_200).map(({ key }) => key);
  await items.upsert([{ key: 1_100 }]);
  const progress = [];
  const result = await items.upsert(Readable.from(rows(1_200)), {
    mode: "insert_only",
    onProgress: (count) => progress.push(count),
  });
  assert.deepEqual([result.upserted, result.inserted, result.conflicts[0].index], [1_199, 1_199, 1_100]);
  assert.deepEqual(progress, [1_000, 1_200]);
  const patches = keys.map((key) => ({ key, set: { seen: true } }));
  const { patched, conflicts } = await items.patch(patches, { condition: "n >= 0" });
  assert.deepEqual([patched, conflicts[0].index], [1_199, 1_100]);
  await assert.rejects(items.patch([...patches, { key: "", set: { n: 1 } }]), { row: 1_200 });
  assert.equal((await items.get(keys)).length, 1_200);
  assert.equal((await collect(items.scan())).length, 1_200);
  assert.equal((await collect(items.scan({ limit: 1_001 }))).length, 1_001);
  await assert.rejects(items.get([...keys, -1]), { row: 1_200 });
  assert.equal((await items.patchMatching("n < 10", { set: { n: -1 } })).patched, 10);
  assert.equal((await items.delete({ filter: "n = -1" })).deleted, 10);
  assert.equal((await items.delete(keys)).deleted, 1_190);
  await assert.rejects(items.delete([...keys, -1]), { row: 1_200 });
});

test("a bad record is reported with its row and the written records", async (t) => {
  const items = await db.createCollection("bad", SPEC);
  const circular = {};
  circular.self = circular;
  const cases = {
    "wrong length": [{ vectors: { default: [1, 2, 3] } }, /vectors.*2.*3/],
    "wrong shape": [{ vectors: { default: [[1, 2]] } }, /vectors/],
    "wrong component": [{ vectors: { default: ["a", "b"] } }, /vectors/],
    "beyond 32 bits": [{ vectors: { default: [1e300, 0] } }, /vectors/],
    NaN: [{ vectors: { default: Float32Array.of(0, NaN) } }, /default\[1\].*NaN/],
    "missing await": [{ vectors: { default: Promise.resolve([1, 2]) } }, /Promise/],
    "missing key": [{ key: undefined }, /key/],
    "rounded key": [{ key: 2 ** 60 }, /key/],
    "unknown field": [{ payload: {}, title: "a" }, /title/],
    "wrong type": [{ payload: { n: "many" } }, /integer/],
    "65 bits": [{ payload: { n: 2n ** 64n } }, /18446744073709551615, got 18446744073709551616/],
    "half a character": [{ payload: { text: "🚢".slice(0, 1) } }, /payload.text/],
    "invalid date": [{ payload: { at: new Date(NaN) } }, /payload.at/],
    "undefined in a list": [{ payload: { list: [undefined] } }, /list\[0\]/],
    Map: [{ payload: new Map() }, /Map/],
    cycle: [{ payload: circular }, /circular/],
  };
  for (const [name, [fields, message]] of Object.entries(cases)) {
    await t.test(name, async () => {
      const records = [...rows(1_002), { key: "bad", ...fields }];
      const expected = { code: "invalid_argument", row: 1_002, message };
      await assert.rejects(items.upsert(records), {
        ...expected,
        progress: { written: 1_000, uncertain: 0, conflicts: [] },
      });
      await assert.rejects(items.replace({ all: [] }, records), expected);
      assert.equal(await items.count(), 1_000);
    });
  }
});

test("a source that fails or is aborted never commits a replacement", async () => {
  const items = await db.createCollection("replaced", SPEC);
  await items.upsert(rows(3));
  const cause = new Error("the file is damaged");
  async function* source(end) {
    yield* rows(1_500);
    await db.collections();
    await end();
  }
  const fail = () => Promise.reject(cause);
  await assert.rejects(items.replace("n >= 0", source(fail)), cause);
  const controller = new AbortController();
  const aborting = source(() => controller.abort());
  await assert.rejects(items.replace("n >= 0", aborting, { signal: controller.signal }), {
    name: "AbortError",
  });
  assert.equal(await items.count(), 3);
  await assert.rejects(items.upsert(source(fail)), { cause, message: /damaged.*0 to 999 were written/ });
  assert.equal((await items.replace("n >= 0", [])).removed, 1_000);
});

test("an early error of a long request stream is not hidden by the closed connection", async () => {
  const records = rows(200).map(({ key }) => ({ key, payload: { text: "x".repeat(100_000) } }));
  await assert.rejects(db.collection("missing").replace("n >= 0", records), { code: "not_found" });
});

test("a mistake in the arguments never selects other records", async () => {
  const items = await db.createCollection("mistakes", SPEC);
  await items.upsert(rows(3));
  const calls = [
    () => items.delete("12"),
    () => items.delete(),
    () => items.delete({ filter: undefined }),
    () => items.delete([1], { filter: "n = 2" }),
    () => items.replace(undefined, []),
    () => items.patchMatching(undefined, { set: { n: -1 } }),
    () => items.upsert({ key: 1 }),
    () => items.search(12),
    () => items.search([1, 2], 5),
    () => items.search({ vector: [1, 2], filtr: "n = 1" }),
    () => collect(items.scan("n = 1")),
    () => collect(items.scan({ limit: 0 })),
  ];
  for (const call of calls) {
    await assert.rejects(call, { code: "invalid_argument" }, String(call));
  }
  assert.equal(await items.count("n >= 0"), 3);
  await items.searchBatch([{ vector: [1, 2], filter: "misspelled = 1" }]);
  assert.match(warnings.at(-1), /misspelled/);
});

test("existOk accepts only a collection with the requested schema", async () => {
  const spec = {
    vectors: { a: { dims: 2, kind: "dense", datatype: "f32", distance: "cosine" } },
    existOk: true,
  };
  const items = await db.createCollection("schema", spec);
  await db.createCollection("schema", spec);
  await assert.rejects(db.createCollection("schema"), { code: "already_exists" });
  await assert.rejects(
    db.createCollection("schema", { ...spec, vectors: { a: { dims: 3 } } }),
    /dims is 2, not 3/,
  );
  const extended = { ...spec, fields: { n: "integer" } };
  await assert.rejects(db.createCollection("schema", extended), { field: "fields.n" });
  await items.update({ add_fields: extended.fields });
  await db.createCollection("schema", extended);
});

test("aliases and collections can be listed and removed", async () => {
  const items = await db.createCollection("temporary");
  await db.updateAliases({ a: "temporary", b: "temporary" });
  await db.updateAliases({ a: null });
  assert.deepEqual(await db.aliases(), { b: "temporary" });
  assert((await db.collections()).some(({ spec }) => spec.name === "temporary"));
  await items.compact();
  await db.deleteCollection("temporary");
  await assert.rejects(items.info(), { kind: "not_found" });
});

test("a flat row contains the key, the vectors and the payload", async () => {
  await db.createCollection("flat", { dims: 2, distance: "dot", vectors: { image: { dims: 1 } } });
  const items = db.collection("flat");
  await items.upsert([{ key: 1, vector: Float32Array.of(1, 2), image: [1], tags: [3], version: "v2" }]);
  const { record } = (await items.search([1, 0], { with_vectors: true })).hits[0];
  assert.deepEqual(record.vectors, { default: [1, 2], image: [1] });
  assert.deepEqual(record.payload, { tags: [3], version: "v2" });
});

test("the first write creates the collection from its template", async () => {
  await db.createCollection("customer-*", SPEC);
  const withoutVectors = [{ key: 1, version: 1, vectors: {}, payload: {} }];
  const inputs = [[], rows(1), rows(2_000), [{ key: 1, vector: [1, 1] }], withoutVectors];
  for (const [index, records] of inputs.entries()) {
    await db.collection(`customer-u${index}`).upsert(records);
    await db.collection(`customer-r${index}`).replace("true", records);
    assert.equal(await db.collection(`customer-u${index}`).count(), records.length);
    assert.equal(await db.collection(`customer-r${index}`).count(), records.length);
  }
  const patches = rows(100).map(({ key }) => ({ key, set: { n: 1 } }));
  await assert.rejects(db.collection("customer-patched").patch(patches), { code: "not_found" });
  await assert.rejects(db.collection("no-customer").upsert(rows(100)), { code: "not_found" });
});

test("a write reports the rows that repeat a key", async () => {
  const items = await db.createCollection("repeated");
  const uuid = "0191d2a4-7b3c-7def-8abc-0123456789ab";
  const keys = [uuid, "a-1", "A1", ...Array(1_500).keys(), "7", 8n, uuid.toUpperCase()];
  const rows = keys.map((key, row) => ({ key, row }));
  warnings.length = 0;
  await items.upsert(rows.slice(0, -3));
  await items.upsert(rows);
  assert.deepEqual(warnings, ["an earlier row has the same key in 3 of 1506 rows; each key has one record"]);
  assert.equal((await items.get([7]))[0].payload.row, 1_503);
});

test("a file is imported, and a merge keeps the other fields", async () => {
  const folder = freshFolder();
  mkdirSync(folder, { recursive: true });
  const path = join(folder, "stock.csv");
  writeFileSync(path, "id;price;stock\n1;1.234,5;7\nTotal;1.234,5;7\n");
  const { inserted, messages } = await db.importFile(path, "stock", { key: "id", create: true });
  assert.equal(inserted, 1);
  assert.match(messages.join(), /skipped the total/);
  await assert.rejects(db.importFile(path, "stock", { key: "nr" }), { code: "invalid_argument" });
  const stock = db.collection("stock");
  await stock.upsert(
    [1, 2].map((key) => ({ key, payload: { price: 2.5 } })),
    { mode: "merge" },
  );
  const payloads = (await stock.get([1, 2])).map(({ payload }) => payload);
  assert.deepEqual(payloads, [{ id: 1, price: 2.5, stock: 7 }, { price: 2.5 }]);
});
