// Finds the program `flotilla` in the package for this platform.

import { FlotillaError } from "../error.js";

export function findProgram(): string {
  if (process.platform === "win32") {
    const message =
      "the server does not run on Windows: start it in WSL or in a container, and use connect()";
    throw new FlotillaError("unimplemented", message);
  }
  if (process.env.FLOTILLA_BIN) {
    return process.env.FLOTILLA_BIN;
  }
  const name = `flotilla-db-${process.platform}-${process.arch}`;
  try {
    return require.resolve(`${name}/flotilla`);
  } catch (cause) {
    const message =
      `the package ${name} with the server is not installed; it exists for Linux with glibc and for macOS, ` +
      "on x64 and arm64. Install it, or set FLOTILLA_BIN to the path of the program";
    throw new FlotillaError("unimplemented", message, { cause });
  }
}
