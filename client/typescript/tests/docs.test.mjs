// Compiles the documented examples and the type tests against the installed package, and runs the examples.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join, resolve } from "node:path";
import { test } from "node:test";

import {
  background,
  codeBlocks,
  freePort,
  freshFolder,
  PROGRAM,
  run,
  SOURCE,
  waitForUrl,
} from "./support.mjs";

/** A block with an import starts a program; later blocks continue it or contain its output. */
function programs(page) {
  const found = [];
  for (const { language, code } of codeBlocks(page)) {
    assert.match(language, /^(ts|text)$/);
    if (code.startsWith("import ")) {
      found.push({ ts: "", text: "" });
    }
    found.at(-1)[language] += code;
  }
  return found;
}

function compile(...args) {
  const flags = ["--strict", "--noUncheckedIndexedAccess", "--skipDefaultLibCheck", "--target", "es2022"];
  return run(join(SOURCE, "node_modules/.bin/tsc"), [...flags, ...args]);
}

test("the examples of the guide compile and print the shown output", async (t) => {
  const port = await freePort();
  background(t, PROGRAM, ["up", `--data=${freshFolder()}`, `--port=${port}`]);
  const examples = programs("docs/src/typescript.md");
  const files = examples.map(({ ts }, index) => {
    writeFileSync(`example-${index}.ts`, ts.replace(/router-\d:15010/g, `127.0.0.1:${port}`));
    return resolve(`example-${index}.ts`);
  });
  await compile("--module", "node16", "--lib", "es2022,dom,esnext.disposable", "commonjs.cts", ...files);
  await waitForUrl(`http://127.0.0.1:${port}/readyz`);
  for (const [index, file] of files.entries()) {
    const output = await run(process.execPath, [file.replace(/ts$/, "js")], { cwd: freshFolder() });
    assert.equal(output, examples[index].text);
  }
  assert.equal(await run(process.execPath, ["commonjs.cjs"]), "true\n");
});

test("the examples of the guide use only the syntax of the oldest supported Node.js", () => {
  const { transformSync } = createRequire(join(SOURCE, "package.json"))("esbuild");
  const { engines } = JSON.parse(readFileSync(join(SOURCE, "package.json"), "utf8"));
  for (const { ts } of programs("docs/src/typescript.md")) {
    const [oldest, newest] = [engines.node.replace(">=", "node"), "esnext"].map(
      (target) => transformSync(ts, { loader: "ts", target }).code,
    );
    assert.equal(oldest, newest);
  }
});

test("`await using` closes a client", async () => {
  const program = `import { open } from "flotilla-db";
    let closed;
    {
      await using db = await open("./data");
      await db.createCollection("notes");
      closed = db;
    }
    await closed.collection("notes").count().catch((error) => console.log(error.message));`;
  writeFileSync("using.js", program);
  assert.match(await run(process.execPath, [resolve("using.js")], { cwd: freshFolder() }), /closed/);
});

test("the README contains the first example, which has five lines", () => {
  const [first] = programs("docs/src/typescript.md");
  assert.deepEqual(programs("client/typescript/README.md"), [first]);
  assert.equal(first.ts.trim().split("\n").length, 5);
});

test("the types reject mistakes, in a project for browsers", async () => {
  await compile("--noEmit", "--module", "preserve", "--customConditions", "browser", "types.ts");
});

test("the generated types match the API of the server", async () => {
  await run(process.execPath, ["scripts/generate.mjs", "--check"], {
    cwd: SOURCE,
    env: { FLOTILLA_BIN: PROGRAM },
  });
});
