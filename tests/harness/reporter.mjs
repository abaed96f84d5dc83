// The usual reporter of Node.js tests, which also fails the run for a skip that tests/allowed-skips.txt does not name.

import { readFileSync } from "node:fs";
import { Readable } from "node:stream";
import { spec } from "node:test/reporters";

const allowed = readFileSync(new URL("../allowed-skips.txt", import.meta.url), "utf8")
  .split("\n")
  .map((line) => line.split(": ")[0]);

async function* failUnlistedSkips(events) {
  for await (const event of events) {
    if (event.type === "test:pass" && event.data.skip) {
      const name = `node/${event.data.name.replace(/\s+/g, "_")}`;
      if (!allowed.includes(name)) {
        console.error(`FAILED  a test is skipped; tests/allowed-skips.txt does not name ${name}`);
        process.exitCode = 1;
      }
    }
    yield event;
  }
}

export default async function* report(events) {
  yield* Readable.from(failUnlistedSkips(events)).pipe(new spec());
}
