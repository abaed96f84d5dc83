// Finds the program `flotilla` in the package for this platform.

import { FlotillaError } from "../error.js";

export function findProgram(): string {
  if (process.env.FLOTILLA_BIN) {
    return process.env.FLOTILLA_BIN;
  }
  const name = `flotilla-db-${process.platform}-${process.arch}`;
  try {
    return require.resolve(`${name}/${process.platform === "win32" ? "flotilla.exe" : "flotilla"}`);
  } catch (cause) {
    const message =
      `the package ${name} with the server is not installed; it exists for Linux with glibc and for macOS, ` +
      "on x64 and arm64, and for Windows on x64. Install it, use connect(), or build the program and set " +
      "FLOTILLA_BIN to its path";
    throw new FlotillaError("unimplemented", message, { cause });
  }
}
