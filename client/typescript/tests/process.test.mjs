// The bundled program: the lifetime of a folder's server, the command, and TLS.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { test } from "node:test";

import { connect, open } from "flotilla-db";

import {
  background,
  freePort,
  freshFolder,
  isListening,
  PROGRAM,
  run,
  SOURCE,
  waitForUrl,
  waitUntil,
} from "./support.mjs";

/** Returns the socket and the process id of the server of an opened folder. */
async function serverOf(folder) {
  const child = spawn(PROGRAM, ["open", folder]);
  const [line] = await once(createInterface(child.stdout), "line");
  child.stdin.end();
  await once(child, "exit");
  return JSON.parse(line);
}

test("an opened folder serves other clients that have its key", async () => {
  const db = await open(freshFolder());
  await db.createCollection("items");
  const other = connect(db.url, { apiKey: db.session().apiKey });
  assert.equal((await other.call("collections/list", {})).collections.length, 1);
  await assert.rejects(connect(other.url).call("collections/list", {}), { code: "unauthenticated" });
  assert.equal(await db.console({ browser: false }), `${db.url}/dashboard/#/?api_key=${db.apiKey}`);
  await assert.rejects(other.console(), /requires open/);
  await db.close();
  await assert.rejects(db.console(), { reason: "CLOSED" });
});

test("a server without a socket is reached through its port, without a proxy", async () => {
  const env = {
    ...process.env,
    FLOTILLA_BIN: join(SOURCE, "../../tests/packages/without-socket"),
    WRAPPED_PROGRAM: PROGRAM,
    NODE_USE_ENV_PROXY: "1",
    http_proxy: "http://127.0.0.1:1",
    no_proxy: "example.com",
  };
  const script = `require("flotilla-db").open(process.argv[1]).then(async (db) => {
    const items = await db.createCollection("items");
    console.log(await items.count(), db.url);
    await db.close();
  })`;
  assert.match(await run(process.execPath, ["-e", script, freshFolder()], { env }), /^0 http:..127.0.0.1:/);
});

test("processes share a server, which stops with its last user", async () => {
  const folder = freshFolder();
  const db = await open(folder);
  const items = await db.createCollection("items");
  const { socket } = await serverOf(folder);
  const withoutClose = `require("flotilla-db").open(process.argv[1])
    .then((db) => db.collection("items").upsert([{ key: 1 }]))`;
  await run(process.execPath, ["-e", withoutClose, folder]);
  assert.equal(await items.count(), 1);
  await db.close();
  await db.close();
  await waitUntil(async () => !(await isListening(socket)));
  await assert.rejects(items.count(), /the client is closed/);
});

test("if the server dies, the error contains the written records, and the folder opens again", async () => {
  const folder = freshFolder();
  const db = await open(folder, { timeoutMs: 3_600_000 });
  const items = await db.createCollection("items");
  const { pid } = await serverOf(folder);
  const records = Array.from({ length: 2_500 }, (_, key) => ({ key }));
  const upsert = items.upsert(records, { onProgress: () => process.kill(pid, "SIGKILL") });
  await assert.rejects(upsert, { code: "unavailable", message: /again.*records 0 to 999 were written/s });
  await db.close();
  const reopened = await open(folder);
  assert.equal(await reopened.collection("items").count(), 1_000);
  await reopened.close();
});

test("open reports the reason why the server cannot start", async () => {
  const folder = freshFolder();
  await (await open(folder)).close();
  await assert.rejects(open(folder, { config: "missing.yaml" }), /missing.yaml/);
  const file = join(folder, "NODE");
  writeFileSync(
    file,
    readFileSync(file, "utf8").replace(/(format\D+)\d+/, (_, name) => `${name}99`),
  );
  await assert.rejects(open(folder), { field: "folder", message: /newer version/ });
  await assert.rejects(open(folder, { signal: AbortSignal.abort() }), { name: "AbortError" });
  await assert.rejects(open("http://localhost:15002"), /use connect/);
});

test("without a program, connect works and open reports the reason", async () => {
  const cases = [
    ['Object.defineProperty(process, "platform", { value: "win32" })', /win32-.* is not installed.*connect/],
    ['Object.defineProperty(process, "arch", { value: "s390x" })', /s390x with the server is not installed/],
    ['process.env.FLOTILLA_BIN = "/missing/flotilla"', /missing\/flotilla ENOENT/],
  ];
  for (const [setup, message] of cases) {
    const script = `${setup}; const { connect, open } = require("flotilla-db");
      connect("localhost"); open("data").catch((error) => console.log(error.message))`;
    assert.match(await run(process.execPath, ["-e", script]), message);
  }
});

test("the command passes on arguments, the exit code and signals", async (t) => {
  const { version } = JSON.parse(readFileSync("node_modules/flotilla-db/package.json"));
  assert.equal(await run("npx", ["--offline", "flotilla-db", "--version"]), `flotilla ${version}\n`);
  const command = "node_modules/.bin/flotilla-db";
  await assert.rejects(run(command, ["--unknown"]), { code: 2, stderr: /--unknown/ });
  const port = await freePort();
  const child = background(t, command, ["up", `--data=${freshFolder()}`, `--port=${port}`]);
  await waitForUrl(`http://127.0.0.1:${port}/readyz`);
  child.kill("SIGTERM");
  assert.deepEqual(await once(child, "exit"), [0, null]);
});

test("a program is not packed for another platform", async () => {
  const other = `${process.platform}-${process.arch === "x64" ? "arm64" : "x64"}`;
  const args = ["scripts/package.mjs", freshFolder(), `${other}=${PROGRAM}`];
  await assert.rejects(run(process.execPath, args, { cwd: SOURCE }), /is not a program for/);
});

test("a protected server requires the key and both certificates", async (t) => {
  const cwd = freshFolder();
  const openssl = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem
    -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE`;
  await run("openssl", openssl.split(/\s+/), { cwd });
  const apiKey = (
    await run(PROGRAM, "keys create --file keys.json --name ops --grant admin".split(" "), { cwd })
  ).trim();
  const security = {
    api_keys_file: "keys.json",
    tls: { cert_file: "cert.pem", key_file: "key.pem", client_ca_file: "cert.pem" },
  };
  writeFileSync(join(cwd, "config.yaml"), JSON.stringify({ security }));
  const port = await freePort();
  background(t, PROGRAM, ["up", "--data=data", "--config=config.yaml", `--port=${port}`], { cwd });
  const cert = readFileSync(join(cwd, "cert.pem"), "utf8");
  const tls = { ca: cert, cert, key: readFileSync(join(cwd, "key.pem"), "utf8") };
  const list = (options) => connect(`127.0.0.1:${port}`, options).collections();

  assert.deepEqual(await list({ apiKey, tls }), []);
  await assert.rejects(list({ tls }), { code: "unauthenticated", kind: "denied" });
  await assert.rejects(list({ apiKey, tls: {} }), { kind: "fix_request", message: /certificate/ });
  await assert.rejects(list({ apiKey, tls: { ca: cert } }), /certificate/);
});
