// Measures the caller's CPU time per search of the npm package, beside the clients of Qdrant and LanceDB.
//
//   node packages.mjs --bin FLOTILLA --project FOLDER [PACKAGE...]
//
// The project has installed @qdrant/js-client-rest and @lancedb/lancedb. Each PACKAGE is a folder `dist`, by
// default that of client/typescript. Qdrant's client calls Flotilla's Qdrant API. LanceDB runs in the caller,
// so its time contains a scan of the few records. The clients take turns, and each figure is a median.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { parseArgs } from "node:util";

const [RECORDS, DIMS, SEARCHES, ROUNDS] = [200, 384, 1000, 7];

const { values: options, positionals } = parseArgs({
  options: { bin: { type: "string" }, project: { type: "string" } },
  allowPositionals: true,
});
const load = createRequire(resolve(options.project, "package.json"));
const folders = positionals.length ? positionals : [new URL("../../client/typescript/dist", import.meta.url).pathname];

const vector = (seed) => Array.from({ length: DIMS }, (_, index) => Math.fround(Math.sin((seed + 1) * (index + 1) ** 2)));
const payloads = Array.from({ length: RECORDS }, (_, key) => ({ name: `record ${key}`, rank: key, summary: "some words ".repeat(8) }));
const queries = Array.from({ length: SEARCHES }, (_, number) => vector(RECORDS + number));

const probe = createServer().listen(0, "127.0.0.1");
await once(probe, "listening");
const { port } = probe.address();
probe.close();
const url = `http://127.0.0.1:${port}`;
const work = mkdtempSync(join(tmpdir(), "flotilla-packages-"));
const server = spawn(options.bin, ["up", `--data=${work}/data`, `--port=${port}`], { stdio: ["ignore", "pipe", "ignore"] });
try {
  await once(server.stdout, "data");
  const qdrant = new (load("@qdrant/js-client-rest").QdrantClient)({ url, checkCompatibility: false });
  await qdrant.createCollection("c", { vectors: { size: DIMS, distance: "Cosine" } });
  await qdrant.upsert("c", { wait: true, points: payloads.map((payload, id) => ({ id, vector: vector(id), payload })) });
  const lance = await load("@lancedb/lancedb").connect(`${work}/lance`);
  const table = await lance.createTable("c", payloads.map((payload, id) => ({ ...payload, vector: vector(id) })));
  const clients = {
    "@qdrant/js-client-rest": async (query) => (await qdrant.query("c", { query, with_payload: true })).points,
    "@lancedb/lancedb": (query) => table.search(query).select([...Object.keys(payloads[0]), "_distance"]).toArray(),
  };
  for (const folder of folders) {
    const collection = (await load(resolve(folder)).connect(url)).collection("c");
    clients[`${folder}, an array`] = async (query) => (await collection.search(query)).hits;
    clients[`${folder}, a Float32Array`] = async (query) => (await collection.search(Float32Array.from(query))).hits;
  }
  const micros = Object.fromEntries(Object.keys(clients).map((name) => [name, []]));
  for (let round = 0; round < ROUNDS; round++) {
    for (const [name, search] of Object.entries(clients)) {
      const some = queries.slice(0, name.includes("lancedb") ? SEARCHES / 10 : SEARCHES);
      const before = process.cpuUsage();
      for (const query of some) {
        if ((await search(query)).length !== 10) {
          throw new Error(`${name} does not return 10 hits`);
        }
      }
      const { user, system } = process.cpuUsage(before);
      micros[name].push(Math.round((user + system) / some.length));
    }
  }
  for (const [client, rounds] of Object.entries(micros)) {
    console.log(JSON.stringify({ client, micros: rounds.toSorted((a, b) => a - b)[ROUNDS >> 1], rounds }));
  }
} finally {
  server.kill("SIGKILL");
  await once(server, "exit");
  rmSync(work, { recursive: true });
}
