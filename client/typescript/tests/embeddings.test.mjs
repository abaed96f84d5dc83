import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { json } from "node:stream/consumers";
import { test } from "node:test";
import { inspect } from "node:util";

import { connect, open } from "flotilla-db";

import { freshFolder, serve } from "./support.mjs";

const ROWS = Array.from({ length: 100 }, (_, key) => ({ key, payload: { text: "x".repeat(key + 1) } }));

function derived(model) {
  return { embedding: { model, fields: ["text"] } };
}

/** Opens a folder with two models that embed the length of a text. */
async function openWithModels(t, { onWarning, isDown = () => false } = {}) {
  const texts = [];
  const url = await serve(t, async (request, response) => {
    const { model, input } = await json(request);
    texts.push(...input);
    const data = input.map((text, index) => ({ index, embedding: [text.length, 10] }));
    response.writeHead(isDown(model) ? 503 : 200).end(JSON.stringify({ data }));
  });
  const endpoint = { url, dims: 2, retries: 0, max_chars: 200 };
  const config = join(freshFolder(), "config.yaml");
  writeFileSync(config, JSON.stringify({ models: { endpoints: { old: endpoint, new: endpoint } } }));
  const folder = freshFolder();
  const db = await open(folder, { config, onWarning });
  t.after(() => db.close());
  return { folder, db, texts, notes: await db.createCollection("notes", { embedding: "old" }) };
}

test("texts are written in small batches, with a warning if they are cut", async (t) => {
  const warnings = [];
  const { folder, db, notes } = await openWithModels(t, { onWarning: (text) => warnings.push(text) });
  for (const collection of [notes, db.collection("notes")]) {
    const progress = [];
    await collection.upsert(ROWS, { onProgress: (rows) => progress.push(rows) });
    assert.deepEqual(progress, [64, 100]);
  }
  const progress = [];
  const documents = [1, 2, 3].map((key) => ({ key, payload: { text: "Größen. ".repeat(4_000) } }));
  await db.collection("notes").upsert(documents, { onProgress: (rows) => progress.push(rows) });
  assert.deepEqual([progress, warnings], [[2, 3], []]);

  await db.createCollection("dense", { vectors: { default: { ...derived("old"), kind: "dense" } } });
  const dense = await db.createCollection("dense", { embedding: "old", existOk: true });
  await dense.upsert([{ key: "long", payload: { text: "x".repeat(300) } }]);
  assert.match(warnings.join(), /`old`/);

  const create = (model) =>
    db.createCollection("notes", { vectors: { default: derived(model) }, existOk: true });
  await create("old");
  await assert.rejects(create("new"), /embedding.model is old, not new/);
  await assert.rejects(open(folder, { models: ["org/other"] }), /already runs without the model `org.other`/);
});

test("ingest writes to an opened folder and to a server", async (t) => {
  const { db } = await openWithModels(t);
  const files = freshFolder();
  writeFileSync(join(files, "a.html"), "<h1>Disks</h1>");
  await assert.rejects(db.ingest(files), { code: "invalid_argument", message: /model: .* new, old/ });
  assert.equal((await db.ingest(files, { model: "old", fields: { team: "1" } })).added, 1);
  assert.equal(await db.collection("documents").count({ expression: 'team = "1"' }), 1);
  const remote = connect(db.url, { apiKey: db.apiKey });
  assert.equal((await remote.ingest(files)).unchanged, 1);
  await remote.close();
  await assert.rejects(remote.ingest(files), /closed/);
});

test("the wait for embeddings reports failures and progress", async (t) => {
  const failure = new AbortController();
  const { notes } = await openWithModels(t, {
    onWarning: () => failure.abort(),
    isDown: (model) => model === "new" && !failure.signal.aborted,
  });
  await notes.upsert(ROWS);
  await notes.update({ add_vectors: { v2: derived("new") } });
  const pending = [];
  const onProgress = ({ v2 }) => pending.push(v2.pending);
  await assert.rejects(notes.waitForEmbeddings({ onProgress, signal: failure.signal }), {
    name: "AbortError",
  });
  await notes.waitForEmbeddings({ onProgress });
  assert.deepEqual([pending[0], pending.at(-1)], [100, 0]);
  await notes.update({ drop_vectors: ["default"] });
  assert.equal((await notes.search({ near_text: "abc" })).hits[0].record.key, 2);
});

test("hits contain and show passages, and a copy embeds nothing", async (t) => {
  const { db, notes, texts } = await openWithModels(t);
  await notes.upsert([
    { key: "a.pdf", text: `# Disk\n\n${"Add. ".repeat(15)}\n\n\f# Cable\n\nPlug it in.\f` },
  ]);
  const { hits } = await notes.search("short question", { with_vectors: true });
  assert.match(inspect(hits[0]), /^\[Hit [\d.]+ a.pdf, page 2, Cable: .*Plug it in\.\]$/);
  assert.equal((await notes.search("question", { passages: { as_hits: true } })).hits.length, 2);
  const copy = await db.createCollection("copy", { embedding: { model: "old" } });
  texts.length = 0;
  await copy.upsert(hits);
  assert.deepEqual(texts, []);
  const [result] = await copy.searchBatch(["short question"]);
  assert.deepEqual(
    result.hits[0].passages.map(({ page }) => page),
    [2, 1],
  );
});

test("an existing collection is accepted during and after a change of the model", async (t) => {
  const warnings = [];
  let isBlocked = true;
  const { db, notes } = await openWithModels(t, {
    onWarning: (text) => warnings.push(text),
    isDown: (model) => model === "new" && isBlocked,
  });
  const create = (embedding) => db.createCollection("notes", { embedding, existOk: true });
  await notes.upsert(ROWS);
  await notes.changeModel("new", { wait: false });
  await Promise.all([create("old"), create("new")]);
  assert.deepEqual(warnings, []);
  isBlocked = false;
  await notes.changeModel("new");
  warnings.length = 0;
  await Promise.all([create("old"), create("new")]);
  assert.deepEqual(warnings, ["the model of collection `notes` has changed from old to new"]);
  assert.deepEqual(Object.keys((await notes.info()).collection.spec.vectors), ["default"]);
});
