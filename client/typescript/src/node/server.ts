// Keeps the server of a folder running by means of the command `flotilla open`. The command ends with its
// standard input, so also when this process exits or is killed.

import { type ChildProcessWithoutNullStreams, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";

import type { RunCommand } from "../commands.js";
import { aborted, FlotillaError } from "../error.js";
import type { OpenOptions } from "../options.js";
import { runCommand } from "./ingest.js";
import { findProgram } from "./program.js";

const STDERR_CHARS_MAX = 8_192;

/** The output of `flotilla open`: a Unix socket, or on Windows a URL with its key. */
interface Endpoint {
  socket?: string;
  url?: string;
  api_key?: string;
}

/** The output of `flotilla open --listen`. */
interface LoopbackPort extends Endpoint {
  url: string;
  api_key: string;
  console: string;
}

export class FolderServer {
  #endpoint?: Endpoint;
  #port?: LoopbackPort;
  readonly #child: ChildProcessWithoutNullStreams;
  /** Resolves with the reason when the command has ended. */
  readonly ended: Promise<string>;
  readonly run: RunCommand = (line) => runCommand(line, { data: this.folder });

  constructor(
    readonly folder: string,
    { config, models = [] }: OpenOptions,
  ) {
    const args = ["open", folder, ...(config === undefined ? [] : [`--config=${config}`])];
    args.push(...[models].flat().map((name) => `--model=${name}`));
    // In a session of its own, the command outlives a Ctrl-C that this process handles.
    this.#child = spawn(findProgram(), args, { detached: true, windowsHide: true });
    let stderr = "";
    this.#child.stderr.setEncoding("utf8").on("data", (text) => {
      stderr = (stderr + text).slice(-STDERR_CHARS_MAX);
    });
    this.ended = once(this.#child, "close").then(
      ([code, signal]) =>
        stderr.trim() || `\`flotilla open\` ended with ${signal ?? `the exit code ${code}`}`,
      (error: Error) => error.message,
    );
  }

  /** Waits until the server accepts requests. */
  async ready(signal?: AbortSignal): Promise<Endpoint> {
    const failure = this.ended.then((reason) => Promise.reject(new Error(reason)));
    try {
      const [line] = await Promise.race([
        once(createInterface(this.#child.stdout), "line", { signal }),
        failure,
      ]);
      return (this.#endpoint = JSON.parse(line));
    } catch (error) {
      this.#child.stdin.destroy();
      const message = `cannot open ${this.folder}: ${(error as Error).message}`;
      throw signal?.aborted
        ? aborted(signal)
        : new FlotillaError("invalid_argument", message, { field: "folder" });
    } finally {
      // A script without close() must still exit.
      this.#handles().forEach((handle) => handle.unref());
    }
  }

  get url(): string {
    return (this.#port ??= this.#listen()).url;
  }

  get apiKey(): string {
    return (this.#port ??= this.#listen()).api_key;
  }

  console(browser: boolean): string {
    return this.#listen(browser ? ["--browser"] : []).console;
  }

  /** Blocks for some milliseconds, so that `url` needs no `await`. */
  #listen(flags: string[] = []): LoopbackPort {
    if (!this.#child.stdin.destroyed) {
      const result = spawnSync(findProgram(), ["open", this.folder, "--listen", ...flags], {
        encoding: "utf8",
        windowsHide: true,
      });
      if (result.status !== 0) {
        throw new FlotillaError("unavailable", result.error?.message ?? result.stderr.trim());
      }
      const port: LoopbackPort = JSON.parse(result.stdout);
      // If the server has died, the command has started another one.
      if (port.socket ? port.socket === this.#endpoint?.socket : port.api_key === this.#endpoint?.api_key) {
        return port;
      }
    }
    throw new FlotillaError("unavailable", `${this.folder} is closed; open it again`, { reason: "CLOSED" });
  }

  /** If this is the last user of the server, waits until the server has stopped. */
  async close(): Promise<void> {
    const wasRunning = this.#child.exitCode === null && this.#child.signalCode === null;
    this.#handles().forEach((handle) => handle.ref());
    this.#child.stdin.destroy();
    const reason = await this.ended;
    if (wasRunning && this.#child.exitCode !== 0) {
      throw new FlotillaError("internal", `cannot close ${this.folder}: ${reason}`);
    }
  }

  #handles(): Pick<Socket | ChildProcessWithoutNullStreams, "ref" | "unref">[] {
    return [this.#child, this.#child.stdout as Socket, this.#child.stderr as Socket];
  }
}
