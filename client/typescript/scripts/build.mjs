// Checks the types, and writes the declarations and the bundles to `dist`.

import { execFileSync } from "node:child_process";
import { readFileSync, rmSync, writeFileSync } from "node:fs";

import { build } from "esbuild";

rmSync("dist", { recursive: true, force: true });
// The name `typescript` refers to version 6: TypeDoc and openapi-typescript need its API, which 7 lacks.
execFileSync(process.execPath, ["node_modules/@typescript/native/bin/tsc"], { stdio: "inherit" });

const license = readFileSync("node_modules/lossless-json/LICENSE.md", "utf8");
const common = { bundle: true, footer: { js: `/*! Contains lossless-json.\n\n${license}*/` } };
const node = { bundle: true, platform: "node", target: "node26" };
await build({
  ...common,
  entryPoints: ["src/browser.ts"],
  target: "es2022",
  format: "esm",
  outfile: "dist/browser.mjs",
});
await build({ ...common, ...node, entryPoints: ["src/index.ts"], outdir: "dist" });
await build({ ...node, entryPoints: ["src/node/command.ts"], outdir: "dist/node" });

// With one copy of each class, `instanceof` works in programs that use both `import` and `require`.
for (const file of ["dist/index.mjs", "dist/index.d.mts"]) {
  writeFileSync(file, 'export * from "./index.js";\n');
}
