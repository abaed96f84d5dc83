import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { json } from "node:stream/consumers";
import { test } from "node:test";

import { open } from "flotilla-db";

import { freshFolder, serve } from "./support.mjs";

const ROWS = Array.from({ length: 100 }, (_, key) => ({ key, payload: { text: "x".repeat(key + 1) } }));

function derived(model) {
  return { embedding: { model, fields: ["text"] } };
}

/** Opens a folder with two models that embed the length of a text. */
async function openWithModels(t, { onWarning, isDown = () => false } = {}) {
  const url = await serve(t, async (request, response) => {
    const { model, input } = await json(request);
    const data = input.map((text, index) => ({ index, embedding: [text.length, 10] }));
    response.writeHead(isDown(model) ? 503 : 200).end(JSON.stringify({ data }));
  });
  const endpoint = { url, dims: 2, retries: 0, max_chars: 200 };
  const config = join(freshFolder(), "config.yaml");
  writeFileSync(config, JSON.stringify({ models: { endpoints: { old: endpoint, new: endpoint } } }));
  const folder = freshFolder();
  const db = await open(folder, { config, onWarning });
  t.after(() => db.close());
  return { folder, db, notes: await db.createCollection("notes", { vectors: { default: derived("old") } }) };
}

test("texts are written in small batches, with a warning if they are cut", async (t) => {
  const warnings = [];
  const { folder, db, notes } = await openWithModels(t, { onWarning: (text) => warnings.push(text) });
  for (const collection of [notes, db.collection("notes")]) {
    const progress = [];
    await collection.upsert(ROWS, { onProgress: (rows) => progress.push(rows) });
    assert.deepEqual(progress, [64, 100]);
  }
  await notes.upsert([{ key: "long", payload: { text: "x".repeat(300) } }]);
  assert.match(warnings.join(), /`old`/);

  const create = (model) =>
    db.createCollection("notes", { vectors: { default: derived(model) }, existOk: true });
  await create("old");
  await assert.rejects(create("new"), /embedding.model is old instead of new/);
  await assert.rejects(open(folder, { models: ["org/other"] }), /already runs without the model `org.other`/);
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
