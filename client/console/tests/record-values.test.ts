import assert from "node:assert/strict";
import { test } from "node:test";

import { chooseBins } from "../src/pages/collections/records/bins";
import { merge, parseObject } from "../src/pages/collections/records/edits";
import { prettyJson, previewText, valueAt } from "../src/pages/collections/values";

test("paths cover lists and names with dots, but no inherited properties", () => {
  assert.deepEqual(valueAt({ "a.b": 1, a: [{ b: 2 }, { c: 3 }] }, "a.b"), [1, 2]);
  assert.equal(valueAt({}, "constructor.name"), undefined);
});

test("a preview is complete or ends with an ellipsis", () => {
  assert.equal(previewText({ a: [1n, "x", null] }), '{a: [1, "x", null]}');
  assert.equal(previewText(Array(100_000).fill("abc"), 10), '["abc", "a…');
  assert.equal(previewText("a😀", 2), "a…");
});

test("the editor's text keeps numbers and unusual names", () => {
  const text = '{"__proto__":{"toJSON":1},"a":[1,1.0,-0.0,1e+30,18446744073709551615],"b":[{}]}';
  assert.equal(prettyJson(parseObject("Payload", text)).replace(/\s/g, ""), text);
});

test("the editor rejects text that would lose data", () => {
  assert.throws(() => parseObject("Payload", '{"a": 1,\n"a": 2}'), /Duplicate key 'a'.* line 2, column 2/);
  assert.throws(() => parseObject("Payload", '{"a": 18446744073709551616}'), /a: must be/);
  assert.throws(() => parseObject("Payload", "1.0"), /must be a JSON object/);
});

test("a merge keeps the changes of both sides and reports collisions", () => {
  const base = { removed: 1, map: { mine: 1, theirs: 1, both: 1 } };
  const edited = { map: { mine: 2, theirs: 1, both: 2 } };
  const stored = { removed: 1, added: 3, map: { mine: 1, theirs: 3, both: 3 } };
  assert.deepEqual(merge(base, edited, stored), {
    fields: { added: 3, map: { mine: 2, theirs: 3, both: 2 } },
    collisions: [{ path: "map.both", stored: 3 }],
  });
});

test("the bins of a histogram contain the least and the greatest value", () => {
  const ranges = [
    [0, 100],
    [0.1, 0.3],
    [-5, 0],
    [10n ** 18n - 1n, 2n ** 64n - 1n],
    ["2018-01-03T00:47:44Z", "2026-01-01T00:00:00Z"],
  ];
  for (const [min, max] of ranges) {
    const bins = chooseBins(min, max, false);
    assert.ok(bins.length <= 10 && bins[0]!.from <= min! && bins.at(-1)!.to > max!, `${min} to ${max}`);
  }
  for (const [min, max] of [
    [null, null],
    [1, 5],
    [2n ** 63n, 2n ** 63n + 99n],
    [-1e308, 1e308],
  ]) {
    assert.deepEqual(chooseBins(min, max, true), []);
  }
});
