// Options, aborts and failures, against scripted servers. The cases in `tests/packages` cover the retry
// rules that all clients share.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { json } from "node:stream/consumers";
import { test } from "node:test";

import { connect } from "flotilla-db";

import { collect, freePort, serve } from "./support.mjs";

const EMPTY = { upserted: 0, deleted: 0, written: 0, count: 0 };

/** Answers each request with the next step: a message or a function. The last step repeats. */
async function scripted(t, ...steps) {
  const requests = [];
  const url = await serve(t, async (request, response) => {
    const step = steps[requests.push(await json(request)) - 1] ?? steps.at(-1);
    if (typeof step === "function") {
      step(response);
    } else {
      response.writeHead(step.error ? 400 : 200).end(JSON.stringify({ ...EMPTY, ...step }));
    }
  });
  return { url, requests, items: connect(url).collection("items") };
}

test("invalid addresses and options are rejected by name", () => {
  for (const target of [undefined, "", "./data", "ftp://a", "a:99999", "http://a?b", {}, { master: [1] }]) {
    assert.throws(() => connect(target), { field: "hosts" }, String(target));
  }
  assert.throws(() => connect({ hosts: { replica: "a" } }), { field: "hosts.replica" });
  assert.throws(() => connect("a", { api_key: "b" }), /api_key.*apiKey/);
  assert.throws(() => connect("a", { apiKey: "b\n" }), { field: "apiKey" });
  assert.throws(() => connect("a", { timeoutMs: 0 }), /timeoutMs: must be 1 to 99999999, got 0/);
  assert.throws(() => connect("a", { readPreference: "any" }), { field: "readPreference" });
  assert.throws(() => connect("a", { tls: { ca: "ca.pem" } }), { field: "tls.ca" });
  assert.throws(() => connect("http://a", { tls: {} }), /must use https/);
});

test("a batch stays uncertain if the retry of a lost response is rejected", async (t) => {
  const denied = { error: { code: "permission_denied", message: "revoked" } };
  const { items, requests } = await scripted(t, (response) => response.destroy(), denied);
  await assert.rejects(items.upsert([{ key: 1 }, { key: 2 }]), /records 0 to 1 may have been written/);
  assert.deepEqual(requests[0], requests[1]);
  await assert.rejects(items.upsert([{ key: 1 }]), /no records were written/);
  assert.equal(requests[2].request.serial, 2);
});

test("concurrent writes have different client ids, and large records form smaller batches", async (t) => {
  const { items, requests } = await scripted(t, {});
  await Promise.all([items.delete([1]), items.delete([2])]);
  assert.notEqual(requests[0].request.client, requests[1].request.client);
  await items.upsert(Array(7).fill({ key: 1, payload: { text: "x".repeat(1_000_000) } }));
  assert.deepEqual(requests[2], { name: "items" }, "long texts require the schema");
  assert.deepEqual(
    requests.slice(3).map(({ records }) => records.length),
    [5, 2],
  );
});

test("concurrent calls share few connections", async (t) => {
  const sockets = new Set();
  const url = await serve(t, (request, response) => {
    sockets.add(request.socket);
    request.resume().on("end", () => response.end('{"hits":[],"groups":[],"written":0}'));
  });
  const items = connect(url, { timeoutMs: 120_000 }).collection("items");
  for (const call of [() => items.search([1, 0]), () => items.replace("n = 1", [{ key: 1, payload: {} }])]) {
    sockets.clear();
    await Promise.all(Array.from({ length: 300 }, call));
    assert.ok(sockets.size <= 128, `${sockets.size} connections`);
  }
});

test("a session sends its newest tokens to the replicas, also in a batch of searches", async (t) => {
  const tokens = [9, 7].map((log_index) => ({ partition: 1, log_index }));
  const master = await scripted(t, ...tokens.map((token) => ({ coverage: { indexes: [token] } })));
  const replica = await scripted(t, { responses: [] });
  const db = connect({ master: master.url, replicas: [replica.url] }, { readPreference: "replica" });
  const items = db.session().collection("items");
  await items.delete([1]);
  await items.delete([2]);
  await items.searchBatch([{}]);
  assert.deepEqual(replica.requests[0].searches[0].read, {
    preference: "replica",
    consistency: "bounded",
    tokens: [tokens[0]],
  });
  await items.count(undefined, { readPreference: "master" });
  assert.deepEqual(master.requests[2].read, { preference: "leader", consistency: "linearizable" });
});

test("slow batches halve the next ones", async (t) => {
  let delayMs = 0;
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => now() + delayMs);
  const slow = (response) => {
    delayMs += 5_000;
    response.end(JSON.stringify(EMPTY));
  };
  const { items, requests } = await scripted(t, slow, slow, {});
  await items.delete(Array.from({ length: 1_751 }, (_, key) => key));
  const sizes = requests.map(({ keys }) => keys.length);
  assert.deepEqual(sizes, [1_000, 500, 250, 1]);
});

test("a signal ends a running call, and leaves no listener", async (t) => {
  const controller = new AbortController();
  const { signal } = controller;
  const { items, requests } = await scripted(t, () => controller.abort("enough"));
  await assert.rejects(items.delete([1], { signal }), {
    name: "AbortError",
    cause: "enough",
    mayBeApplied: true,
  });
  await assert.rejects(items.delete([1], { signal }), { name: "AbortError", mayBeApplied: false });
  assert.equal(requests.length, 1);
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("a signal ends all waits for an overloaded server", async (t) => {
  const { items } = await scripted(t, { error: { code: "resource_exhausted", retry_after_ms: 3_600_000 } });
  const options = { timeoutMs: 7_200_000, signal: AbortSignal.timeout(200) };
  const calls = Array.from({ length: 20 }, () => items.count(undefined, options));
  assert.equal(getEventListeners(options.signal, "abort").length, 1);
  await Promise.all(calls.map((call) => assert.rejects(call, { name: "AbortError" })));
});

test("leaving a loop and closing the client end a stream", async (t) => {
  let closed;
  const { url } = await scripted(t, (response) => {
    closed = once(response, "close");
    response.write("{}\n");
  });
  const db = connect(url);
  for await (const _ of db.stream("cluster/watch")) {
    break;
  }
  await closed;
  const stream = db.stream("cluster/watch");
  await stream.next();
  await Promise.all([assert.rejects(stream.next(), /the client is closed/), db.close(), closed]);
});

test("an incomplete stream or scan is an error", async (t) => {
  const page = '{"records":[{"key":1}]}\n';
  const { url, items } = await scripted(
    t,
    (response) => response.write(page, () => response.destroy()),
    (response) => response.end(`${page}{"error":{"code":"data_loss"}}\n`),
    (response) => response.end(`${page}{"rec`),
    { records: [], state_changed: true },
  );
  for (const code of ["unavailable", "data_loss", "unknown"]) {
    await assert.rejects(collect(connect(url).stream("records/scan_stream")), { code });
  }
  await assert.rejects(collect(items.scan()), { code: "aborted" });
  await assert.rejects(collect(items.pages()), { code: "aborted" });
});

test("a page of a proxy is retried or reported", async (t) => {
  const { items } = await scripted(
    t,
    (response) => response.writeHead(502).end("Bad Gateway"),
    (response) => response.end("<h1>Log in</h1>"),
  );
  await assert.rejects(items.count(), /HTTP status 200.*Log in/);
});

test("a replacement does not fail over if its source cannot reach another server", async (t) => {
  const url = await serve(t, (request, response) => request.resume().on("end", () => response.end("{}")));
  const source = connect(`127.0.0.1:${await freePort()}`);
  const target = connect({ master: [url, url] }).collection("items");
  await assert.rejects(target.replace("n > 0", source.stream("records/scan_stream")), /no server answers/);
});
