// Installs the tarballs in the folder FLOTILLA_PACKAGES into a fresh project, and runs the tests there.
//
// Usage: FLOTILLA_PACKAGES=DIR npm test [-- NAME.test.mjs...]
//
// FLOTILLA_NODE_PROJECT names a project that has installed them already.

import { execFileSync, spawnSync } from "node:child_process";
import { cpSync, mkdtempSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";

// Without FLOTILLA_BIN, the tests use the program of the installed package.
const { FLOTILLA_PACKAGES, FLOTILLA_BIN, ...inherited } = process.env;
if (!FLOTILLA_PACKAGES) {
  console.error("set FLOTILLA_PACKAGES to the output folder of `npm run package`");
  process.exit(2);
}
const { name, version } = JSON.parse(readFileSync("package.json", "utf8"));
const tarballs = [name, `${name}-${process.platform}-${process.arch}`].map((stem) =>
  resolve(FLOTILLA_PACKAGES, `${stem}-${version}.tgz`),
);
const files =
  process.argv.length > 2
    ? process.argv.slice(2)
    : readdirSync("tests").filter((file) => file.endsWith(".test.mjs"));

const project = mkdtempSync(join(tmpdir(), "flotilla-npm-"));
try {
  const options = { cwd: project, stdio: "inherit", env: { ...inherited, PACKAGE_SOURCE: process.cwd() } };
  cpSync("tests", project, { recursive: true });
  writeFileSync(join(project, "package.json"), '{ "type": "module" }');
  if (inherited.FLOTILLA_NODE_PROJECT) {
    symlinkSync(resolve(inherited.FLOTILLA_NODE_PROJECT, "node_modules"), join(project, "node_modules"));
  } else {
    const flags = ["--prefix", project, "--offline", "--no-audit", "--no-fund"];
    execFileSync("npm", ["install", ...flags, ...tarballs], options);
  }
  const reporter = resolve("../../tests/harness/reporter.mjs");
  const flags = ["--test", `--test-reporter=${reporter}`, "--test-concurrency=2", "--test-timeout=300000"];
  process.exitCode = spawnSync(process.execPath, [...flags, ...files], options).status ?? 1;
} finally {
  rmSync(project, { recursive: true, maxRetries: 5 });
}
