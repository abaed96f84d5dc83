// Runs `flotilla ingest` against the server of a client.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { rootCertificates } from "node:tls";

import { aborted, FlotillaError } from "../error.js";
import type { Ingest, IngestOptions, IngestReport } from "../ingest.js";
import type { ConnectOptions } from "../options.js";
import { findProgram } from "./program.js";

export async function runIngest(
  folder: string,
  { collection, model, fields = {}, onProgress, signal }: IngestOptions,
  target: Record<string, string>,
  apiKey = "",
): Promise<IngestReport> {
  const flags = Object.entries({ ...target, collection, model, output: "json" })
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `--${name}=${value}`);
  flags.push(...Object.entries(fields).map(([name, value]) => `--field=${name}=${JSON.stringify(value)}`));
  // Other users can read the arguments of a process, but not its environment.
  const env = { ...process.env, FLOTILLA_API_KEY: apiKey };
  const child = spawn(findProgram(), ["ingest", ...flags, "--", folder], { env, signal, windowsHide: true });
  let reason = "";
  createInterface(child.stderr).on("line", (line) => {
    const counter = /^ingest: (\d+) of (\d+)/.exec(line);
    if (counter) {
      onProgress?.(Number(counter[1]), Number(counter[2]));
    } else if (reason || /^(flotilla|error): /.test(line)) {
      reason += `${line.replace(/^flotilla: /, "")}\n`;
    }
  });
  const [report, [status]] = await Promise.all([text(child.stdout), once(child, "close")]).catch((cause) => {
    throw signal?.aborted ? aborted(signal) : new FlotillaError("unavailable", cause.message, { cause });
  });
  // 3: the report names skipped or incomplete files.
  if (status !== 0 && status !== 3) {
    // Errors about an argument start with its flag, or name the folder.
    const code = /^(--|error: |cannot read the folder)/.test(reason) ? "invalid_argument" : "unavailable";
    throw new FlotillaError(code, reason.trim().replace(/^--/, "") || "`flotilla ingest` was stopped");
  }
  return JSON.parse(report);
}

export function remoteIngest(url: string, { apiKey, tls }: ConnectOptions): Ingest {
  return async (folder, options) => {
    const target: Record<string, string> = { to: url };
    if (!url.startsWith("https:")) {
      return runIngest(folder, options, target, apiKey);
    }
    // The program reads certificates from files. Only this user can open the new folder.
    const files = await mkdtemp(join(tmpdir(), "flotilla-"));
    try {
      const contents = { ca: tls?.ca ?? rootCertificates.join("\n"), cert: tls?.cert, key: tls?.key };
      for (const [name, pem] of Object.entries(contents)) {
        if (pem !== undefined) {
          target[`tls-${name}`] = join(files, name);
          await writeFile(join(files, name), pem, { mode: 0o600 });
        }
      }
      return await runIngest(folder, options, target, apiKey);
    } finally {
      await rm(files, { recursive: true });
    }
  };
}
