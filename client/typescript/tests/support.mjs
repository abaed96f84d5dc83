// Processes, servers and pages for the tests. The working directory is the project with the installed package.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createConnection } from "node:net";
import { join, resolve } from "node:path";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

export const SOURCE = process.env.PACKAGE_SOURCE;
export const PROGRAM = resolve(`node_modules/flotilla-db-${process.platform}-${process.arch}/flotilla`);
const TIMEOUT_MS = 120_000;

export function freshFolder() {
  return mkdtempSync(resolve("scratch-"));
}

/** Returns the standard output of a command that must succeed. */
export async function run(command, args, options = {}) {
  const { stdout } = await promisify(execFile)(command, args, { timeout: TIMEOUT_MS, ...options });
  return stdout;
}

/** Runs a command and its children until the end of the test. */
export function background(t, command, args, options = {}) {
  const child = spawn(command, args, { detached: true, stdio: "ignore", ...options });
  t.after(async () => {
    if (child.exitCode === null && child.signalCode === null) {
      process.kill(-child.pid, "SIGKILL");
      await once(child, "exit");
    }
  });
  return child;
}

export async function waitUntil(condition) {
  const deadline = Date.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert(Date.now() < deadline, `timeout while waiting for ${condition}`);
    await setTimeout(20);
  }
}

export async function isListening(address) {
  const socket = createConnection(address);
  try {
    await once(socket, "connect");
    return true;
  } catch {
    return false;
  } finally {
    socket.destroy();
  }
}

export function waitForUrl(url) {
  return waitUntil(async () => (await fetch(url).catch(() => undefined))?.ok);
}

/** Outgoing connections use higher ports, so they cannot occupy this one before a server starts. */
export async function freePort() {
  const port = randomInt(16_000, 20_000);
  return (await isListening({ host: "127.0.0.1", port })) ? freePort() : port;
}

/** Serves HTTP until the end of the test, and returns the URL. */
export async function serve(t, handler) {
  const server = createServer(handler).listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

export async function collect(items) {
  const list = [];
  for await (const item of items) {
    list.push(item);
  }
  return list;
}

/** Returns the code blocks of a page, by its path in the repository. */
export function codeBlocks(path) {
  const page = readFileSync(join(SOURCE, "../..", path), "utf8");
  return [...page.matchAll(/^```(\w+)\n(.*?)^```$/gms)].map(([, language, code]) => ({ language, code }));
}
