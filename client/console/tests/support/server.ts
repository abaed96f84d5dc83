// Processes of the program.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:net";
import { resolve } from "node:path";

import { eventually, TIMEOUT_MS } from "./wait";

export const PROGRAM = resolve(process.env.FLOTILLA_BIN ?? "../../target/debug/flotilla");

const running = new Set<ChildProcess>();
process.on("exit", () => running.forEach((child) => child.kill("SIGKILL")));
process.on("SIGINT", () => process.exit(130));
process.on("SIGTERM", () => process.exit(143));

// Outgoing connections use higher ports, so they cannot occupy the port of a killed server.
let nextPort = randomInt(20_000, 31_000);

export async function freePort(): Promise<number> {
  return eventually(async () => {
    const port = nextPort++;
    const listener = createServer().listen(port, "127.0.0.1");
    await once(listener, "listening");
    await once(listener.close(), "close");
    return port;
  });
}

/** A process of `flotilla up`, `node` or `router`. It keeps its port across restarts. */
export class Server {
  readonly address: string;
  readonly url: string;
  /** The id of a node in its cluster. */
  id = 0;
  log = "";
  readonly #folder: string;
  readonly #command: string[];
  #child?: ChildProcess;

  constructor(folder: string, port: number, command: string[]) {
    this.address = `127.0.0.1:${port}`;
    this.url = `http://${this.address}`;
    this.#folder = folder;
    this.#command = [...command, `--port=${port}`];
  }

  get isRunning(): boolean {
    return this.#child !== undefined && running.has(this.#child);
  }

  /** Starts the process unless it runs, and waits until it is ready. */
  async start(): Promise<void> {
    if (!this.isRunning) {
      const child = spawn(PROGRAM, this.#command, { cwd: this.#folder, env: {} });
      child.stdout.resume();
      child.stderr.on("data", (chunk) => (this.log += chunk));
      child.on("close", () => running.delete(child));
      running.add(child);
      this.#child = child;
    }
    await eventually(async () => {
      if (this.isRunning) {
        const response = await fetch(`${this.url}/readyz`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
        assert(response.ok, await response.text());
      }
    });
    assert(this.isRunning, `the server has ended:\n${this.log}`);
  }

  async kill(): Promise<void> {
    if (this.#child && this.isRunning) {
      this.#child.kill("SIGKILL");
      await once(this.#child, "close");
    }
  }
}
