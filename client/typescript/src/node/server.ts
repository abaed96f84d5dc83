// Keeps the server of a folder running by means of the command `flotilla open`. The command ends with its
// standard input, so also when this process exits or is killed.

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { once } from "node:events";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";

import { aborted, FlotillaError } from "../error.js";
import type { OpenOptions } from "../options.js";
import { findProgram } from "./program.js";

const STDERR_CHARS_MAX = 8_192;

export class FolderServer {
  readonly #child: ChildProcessWithoutNullStreams;
  /** Resolves with the reason when the command has ended. */
  readonly ended: Promise<string>;

  constructor(
    readonly folder: string,
    { config, models = [] }: OpenOptions,
  ) {
    const args = ["open", folder, ...(config === undefined ? [] : [`--config=${config}`])];
    args.push(...[models].flat().map((name) => `--model=${name}`));
    // In a session of its own, the command outlives a Ctrl-C that this process handles.
    this.#child = spawn(findProgram(), args, { detached: true });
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

  /** Waits for the server, and returns the path of its socket. */
  async ready(signal?: AbortSignal): Promise<string> {
    const failure = this.ended.then((reason) => Promise.reject(new Error(reason)));
    try {
      const [line] = await Promise.race([
        once(createInterface(this.#child.stdout), "line", { signal }),
        failure,
      ]);
      return JSON.parse(line).socket;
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
