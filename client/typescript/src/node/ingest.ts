// Runs a command of the program against the server of a client.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { rootCertificates } from "node:tls";

import { aborted, FlotillaError } from "../error.js";
import type { CommandLine, CommandResult, RunCommand } from "../commands.js";
import type { ConnectOptions } from "../options.js";
import { findProgram } from "./program.js";

export async function runCommand(
  { command, options, operands = [], onProgress, signal }: CommandLine,
  target: Record<string, string>,
  apiKey = "",
): Promise<CommandResult> {
  const flags = Object.entries({ ...options, ...target, output: "json" }).flatMap(([name, values]) =>
    [values as unknown]
      .flat()
      .filter((value) => value !== undefined && value !== false)
      .map((value) => `--${name.replaceAll("_", "-")}${value === true ? "" : `=${value}`}`),
  );
  // Other users can read the arguments of a process, but not its environment.
  const env = { ...process.env, FLOTILLA_API_KEY: apiKey };
  const child = spawn(findProgram(), [command, ...flags, "--", ...operands], {
    env,
    signal,
    windowsHide: true,
  });
  let reason = "";
  const messages: string[] = [];
  createInterface(child.stderr).on("line", (line) => {
    const counter = /^(?:ingest|rows read): (\d+)(?: of |\/)(\d+)/.exec(line);
    if (counter) {
      onProgress?.(Number(counter[1]), Number(counter[2]));
    } else if (reason || /^(flotilla|error): /.test(line)) {
      reason += `${line.replace(/^flotilla: /, "")}\n`;
    } else if (!/^(checking|rows read): /.test(line)) {
      messages.push(line);
    }
  });
  const [report, [status]] = await Promise.all([text(child.stdout), once(child, "close")]).catch((cause) => {
    throw signal?.aborted ? aborted(signal) : new FlotillaError("unavailable", cause.message, { cause });
  });
  return { status, report, messages, reason: reason.trim() || `\`flotilla ${command}\` was stopped` };
}

export function remoteIngest(url: string, { apiKey, tls }: ConnectOptions): RunCommand {
  return async (line) => {
    const target: Record<string, string> = { to: url };
    if (!url.startsWith("https:")) {
      return runCommand(line, target, apiKey);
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
      return await runCommand(line, target, apiKey);
    } finally {
      await rm(files, { recursive: true });
    }
  };
}
