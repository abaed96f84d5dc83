// Runs the tests in one process, so that they share one cluster and one browser.
//
//   npm test                          all tests, with the console that the program FLOTILLA_BIN contains
//   npm test -- --short               in the browser only the tour of all pages, and all other tests
//   npm test -- ring search           only tests/ring.test.ts and tests/search.test.ts
//   npm test -- --name PATTERN        only the tests with a matching name
//   npm test -- --dev                 the present sources instead of the files in the program
//   npm test -- --screenshots FOLDER  also saves each checked page, and the page of each failed test

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";

import { build } from "esbuild";

const root = fileURLToPath(new URL("..", import.meta.url));
const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    name: { type: "string" },
    short: { type: "boolean" },
    dev: { type: "boolean" },
    screenshots: { type: "string" },
  },
});
const files = positionals.length
  ? positionals.map((name) => (name.endsWith(".ts") ? name : `${name}.test.ts`))
  : readdirSync(join(root, "tests")).filter((name) => name.endsWith(".test.ts"));

// Node.js cannot import JSX and CSS. In this folder, the bundle finds the external packages.
const bundle = join(root, `node_modules/.cache/tests-${process.pid}.mjs`);
await build({
  stdin: { contents: files.map((name) => `import "./tests/${name}";`).join("\n"), resolveDir: root },
  outfile: bundle,
  bundle: true,
  platform: "node",
  format: "esm",
  sourcemap: "inline",
  external: ["axe-core", "oidc-provider", "papaparse", "playwright-core"],
  nodePaths: [join(root, "node_modules")],
  loader: { ".css": "empty" },
});

const scratch = mkdtempSync(join(tmpdir(), "flotilla-console-"));
const selection = values.name ? [`--test-name-pattern=${values.name}`] : [];
// Node.js reports the tests with other names as skipped.
const reporter = values.name ? "spec" : join(root, "../../tests/harness/reporter.mjs");
const tests = spawn(
  process.execPath,
  ["--enable-source-maps", `--test-reporter=${reporter}`, ...selection, bundle],
  {
    cwd: root,
    stdio: "inherit",
    env: {
      ...process.env,
      TMPDIR: scratch,
      CONSOLE_SHORT: values.short ? "1" : "",
      CONSOLE_DEV: values.dev ? "1" : "",
      CONSOLE_SCREENSHOTS: values.screenshots ? resolve(values.screenshots) : "",
    },
  },
);
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.on(signal, () => tests.kill(signal));
}
const [code] = await once(tests, "exit");
rmSync(bundle);
rmSync(scratch, { recursive: true, force: true, maxRetries: 10 });
process.exitCode = code ?? 1;
