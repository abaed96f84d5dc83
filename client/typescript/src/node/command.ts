#!/usr/bin/env node
// The command `flotilla-db`: runs the program with the same arguments, streams, signals and exit code.

import { spawn } from "node:child_process";
import { constants } from "node:os";
import { isatty } from "node:tty";

import { findProgram } from "./program.js";

function fail(error: Error): never {
  console.error(`flotilla-db: ${error.message}`);
  process.exit(1);
}

try {
  const child = spawn(findProgram(), process.argv.slice(2), { stdio: "inherit" });
  if (process.platform === "win32") {
    // The console also sends these to the program, and `kill` would end it without a shutdown.
    for (const signal of ["SIGINT", "SIGBREAK", "SIGHUP"]) {
      process.on(signal, () => {});
    }
  } else {
    process.on("SIGTERM", () => child.kill("SIGTERM"));
    process.on("SIGHUP", () => child.kill("SIGHUP"));
    process.on("SIGINT", () => {
      // A terminal sends Ctrl-C to both processes, and the program must not receive it twice.
      if (![0, 1, 2].some(isatty)) {
        child.kill("SIGINT");
      }
    });
  }
  child.on("error", fail);
  child.on("exit", (code, signal) => process.exit(code ?? 128 + constants.signals[signal!]));
} catch (error) {
  fail(error as Error);
}
