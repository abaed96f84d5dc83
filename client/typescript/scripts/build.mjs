// Checks the types, and writes the declarations and the bundles to `dist`.

import { execFileSync } from "node:child_process";
import { readFileSync, rmSync, writeFileSync } from "node:fs";

import { build } from "esbuild";

rmSync("dist", { recursive: true, force: true });
execFileSync(process.execPath, ["node_modules/typescript/bin/tsc"], { stdio: "inherit" });

const license = readFileSync("node_modules/lossless-json/LICENSE.md", "utf8");
const common = { bundle: true, target: "es2022" };
const bundle = { ...common, footer: { js: `/*! Contains lossless-json.\n\n${license}*/` } };
await build({ ...bundle, entryPoints: ["src/browser.ts"], format: "esm", outfile: "dist/browser.mjs" });
await build({ ...bundle, entryPoints: ["src/index.ts"], platform: "node", outdir: "dist" });
await build({ ...common, entryPoints: ["src/node/command.ts"], platform: "node", outdir: "dist/node" });

// With one copy of each class, `instanceof` works in programs that use both `import` and `require`.
for (const file of ["dist/index.mjs", "dist/index.d.mts"]) {
  writeFileSync(file, 'export * from "./index.js";\n');
}
