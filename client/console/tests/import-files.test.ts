import assert from "node:assert/strict";
import { test } from "node:test";

import { FlotillaError } from "flotilla-db";

import { escapeFormula } from "../src/pages/collections/formulas";
import { ImportJob, type Upsert } from "../src/pages/collections/import/job";
import { defaultKeyPath, encodeRow, planColumns, readSample } from "../src/pages/collections/import/plan";
import { describeAmbiguousNumber, detectDialect, readRows } from "../src/pages/collections/import/rows";

async function prepare(content: BlobPart, name = "rows.csv") {
  const file = new File([content], name);
  const sample = await readSample(file, await detectDialect(file));
  return new ImportJob(file, {
    sample,
    columns: planColumns(sample, new Map()),
    keyPath: defaultKeyPath(sample),
  });
}

async function firstRecord(content: BlobPart, name?: string): Promise<string> {
  const { plan } = await prepare(content, name);
  return encodeRow(plan.sample.rows[0]!, plan).text;
}

test("the import restores escaped formulas, and keeps other apostrophes", async () => {
  const texts = ["=1+1", "'=1", "+49 30", "-5", "'a"];
  assert.deepEqual(texts.map(escapeFormula), ["'=1+1", "''=1", "'+49 30", "-5", "'a"]);
  const cells = async (content: string) =>
    Object.values((await prepare(content)).plan.sample.rows[0]!.fields!);
  assert.deepEqual(await cells(`key,b,c,d,e\n${texts.map(escapeFormula).join(",")}\n`), texts);
  assert.deepEqual(await cells(`a,b\n"'=1",'=2\n`), ["=1", "'=2"]);
});

test("rows and their lines do not depend on the borders of chunks", async () => {
  const file = new File(['\ufeffa,b\r\n1,"x\r\n""😀"","\r\n\r\n2\n3,5"\r\n4,\n5,"open\n6,z'], "rows.csv");
  const dialect = await detectDialect(file);
  for (let chunkBytes = 1; chunkBytes <= file.size; chunkBytes++) {
    const rows = [];
    for await (const row of readRows(file, dialect, chunkBytes)) {
      rows.push([row.line, row.fields ?? row.error]);
    }
    assert.deepEqual(rows, [
      [2, { a: "1", b: 'x\r\n"😀",' }],
      [5, "expected 2 cells, got 1"],
      [6, { a: "3", b: '5"' }],
      [7, { a: "4", b: null }],
      [8, "invalid quotes; the row extends to line 9"],
    ]);
  }
});

test("a column gets the type that fits all its cells", async () => {
  const cases = {
    integer: ["1|NA|18446744073709551615"],
    float: ["1|2.5", "1.0|1e+3"],
    keyword: [
      "01067|10115",
      "+49",
      "1E3",
      "18446744073709551616",
      "99999999999999.99",
      "1|x",
      "NA",
      '["a"]|[]',
    ],
    bool: ["true|FALSE"],
    datetime: ["2025-01-31|2025-01-31 08:00:00|-"],
    text: ["word ".repeat(30)],
    geo: ['{"lat":1,"lon":2}'],
    vector: ["[1,2,3,4,5,6,7,8.5]"],
  };
  for (const [type, columns] of Object.entries(cases)) {
    for (const cells of columns) {
      const { plan } = await prepare(`id\tvalue\n1\t${cells.replaceAll("|", "\n1\t")}`);
      assert.equal(plan.columns.get("value")?.type, type, cells);
    }
  }
});

test("a spreadsheet's encoding, delimiter and decimal commas are detected", async () => {
  const record = await firstRecord(Buffer.from("id;Käufer;Preis\r\n7;Müller;1.234,56\r\n", "latin1"));
  assert.equal(record, '{"key":"7","payload":{"id":7,"Käufer":"Müller","Preis":1234.56},"vectors":{}}');
  assert.match(await firstRecord("id;a;b;c\n1;1,5;2,5;3,5\n"), /"a":1.5,"b":2.5,"c":3.5/);
});

test("a list is no decimal comma, and an ambiguous number is reported", async () => {
  const content = "id\tweight\tparents\n1\t1.125\t3,4\n2\t2.375\t5,10\n3\t12.500\t1,2,3\n";
  assert.match(await firstRecord(content), /"weight":1.125,/);
  const { rows, dialect } = (await prepare("id;price;n\n1;1.500;2\n2;950;3\n")).plan.sample;
  assert.equal(describeAmbiguousNumber(rows, dialect), "As a number, 1.500 is read as 1.5.");
  assert.match(describeAmbiguousNumber(rows, { ...dialect, decimalMark: "," })!, /as 1500/);
});

test("dotted columns become maps without a change of prototypes", async () => {
  assert.match(
    await firstRecord("__proto__.x,a,a.b\n1,2,3"),
    /"payload":{"__proto__":{"x":1},"a":2,"a.b":3}/,
  );
  assert.equal("x" in {}, false);
});

test("files that cannot be imported are rejected with the reason", async () => {
  await assert.rejects(prepare(""), /no rows/);
  await assert.rejects(prepare("a,a\n1,2"), /"a" occurs twice/);
  await assert.rejects(prepare("PAR1\0"), /neither CSV nor JSON Lines/);
  await assert.rejects(prepare("[{}]", "rows.json"), /neither CSV nor JSON Lines/);
  await assert.rejects(prepare(Buffer.from(`a\n${"x".repeat(300_000)}\nä\n`, "latin1")), /not valid utf-8/);
});

test("an interrupted import writes each valid row once and in order", async () => {
  const ids = Array.from({ length: 2_500 }, (_, index) => index + 2);
  const invalid = [2, 700, 701, 1_001, 2_501];
  const job = await prepare(`id\n${ids.join("\n")}`);
  const written: number[] = [];
  let calls = 0;
  const upsert: Upsert = async (records) => {
    const keys = records.map(({ text }) => Number(JSON.parse(text).key));
    const row = keys.findIndex((key) => invalid.includes(key));
    if (++calls % 5 === 0) {
      throw new FlotillaError("unavailable", "lost");
    }
    if (row >= 0) {
      throw new FlotillaError("invalid_argument", "invalid", { field: `records[${row}].key` });
    }
    written.push(...keys);
    return { upserted: keys.length, inserted: keys.length, conflicts: [] };
  };
  while (!job.isComplete) {
    await job.run(upsert).catch((error) => assert.equal(error.message, "lost"));
  }
  assert.deepEqual(
    written,
    ids.filter((id) => !invalid.includes(id)),
  );
  assert.deepEqual([...job.rejects.keys()], invalid);
  assert.equal(job.inserted, written.length);
});

test("an import stops after 1,000 invalid rows", async () => {
  const job = await prepare(`{"id": 1}\n${"x\n".repeat(2_000)}`, "rows.jsonl");
  await assert.rejects(
    job.run(() => assert.fail()),
    /More than 1000 rows are invalid/,
  );
  assert.equal(job.rejects.size, 1_000);
});

test("the bytes of its texts limit a batch for a model", async () => {
  const { file, plan } = await prepare(`id,text\n${`1,${"語".repeat(6_000)}\n`.repeat(5)}`);
  const sizes: number[] = [];
  await new ImportJob(file, plan, true).run(async ({ length }, timeoutMs) => {
    sizes.push(length);
    assert(timeoutMs! > 30_000 + 9_000 * length);
    return { upserted: length, inserted: length, conflicts: [] };
  });
  assert.deepEqual(sizes, [2, 2, 1]);
});
