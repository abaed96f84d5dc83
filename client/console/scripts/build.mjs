// Writes the files that the server embeds to `dist`. With `--check`, fails if they are stale instead.

import { existsSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { gzipSync } from "node:zlib";

import { bundle } from "./bundle.mjs";

const COMPRESSED_BYTES_MAX = 300_000;

const files = await bundle();
const problems = [];
let total = 0;
mkdirSync("dist", { recursive: true });
for (const [name, content] of files) {
  const path = `dist/${name}`;
  const compressed = gzipSync(content).length;
  total += compressed;
  console.log(`${path.padEnd(20)} ${String(compressed).padStart(7)} bytes with gzip`);
  // Cargo recompiles the program after each write, even of equal content.
  if (existsSync(path) && readFileSync(path).equals(content)) {
    continue;
  }
  if (process.argv.includes("--check")) {
    problems.push(`${path} is stale: run \`npm run build\` in client/console and commit the result`);
  } else {
    writeFileSync(path, content);
  }
}
console.log(`${"total".padEnd(20)} ${String(total).padStart(7)} bytes with gzip`);

for (const name of readdirSync("dist").filter((name) => !files.has(name))) {
  problems.push(`dist/${name} is not a result of the build: delete it`);
}
if (total >= COMPRESSED_BYTES_MAX) {
  problems.push(`the compressed files must have less than ${COMPRESSED_BYTES_MAX} bytes, got ${total}`);
}
if (problems.length > 0) {
  console.error(problems.join("\n"));
  process.exitCode = 1;
}
