import assert from "node:assert/strict";
import { test } from "node:test";

import { FlotillaError } from "flotilla-db";

import { complete, completionContext, suggest } from "../src/pages/collections/filter/completion";
import {
  addCondition,
  literal,
  locateError,
  quoteField,
  toggleCondition,
  unquoteField,
} from "../src/pages/collections/filter/text";

const TYPES = { cpu: "integer", site: "keyword", on: "bool", body: "text", "net (€)": "float" } as const;

test("the first suggestion fits the position of the caret", () => {
  const cases = {
    "c|": "cpu |",
    "net|": "`net (€)` |",
    "body |": "body match |",
    "on = f|": "on = false |",
    'site="O|': 'site= "Oslo" |',
    'site = "O|ld" and on = true': 'site = "Oslo" |and on = true',
    'site = "O| and site != "x"': 'site = "Oslo" |and site != "x"',
    'site not in ("a", |)': 'site not in ("a", "Oslo"|)',
    'site in ("a") o|': 'site in ("a") or |',
    "not (8 <= c|": "not (8 <= cpu |",
    "cpu between 1 and 2 |": "cpu between 1 and 2 and |",
    "cpu is not |": "cpu is not null |",
    "exists cpu |": "exists cpu and |",
  };
  for (const [before, after] of Object.entries(cases)) {
    const filter = before.replace("|", "");
    const context = completionContext(filter, before.indexOf("|"));
    const [first] = suggest(context, { types: TYPES, paths: Object.keys(TYPES), values: ["Oslo"] });
    const { text, caret } = complete(filter, context, first!.text);
    assert.equal(`${text.slice(0, caret)}|${text.slice(caret)}`, after);
  }
});

test("names and values are quoted", () => {
  const paths = ["Größe.x-y", "KEY", "1st", "a`b c"];
  assert.deepEqual(paths.map(quoteField), ["Größe.x-y", "`KEY`", "`1st`", "`a``b c`"]);
  assert.deepEqual(paths.map(quoteField).map(unquoteField), paths);
  assert.equal(literal('a"\\\n'), String.raw`"a\"\\\u{a}"`);
  assert.equal(literal(2n ** 64n - 1n), "18446744073709551615");
});

test("a further condition keeps the meaning of the filter", () => {
  assert.equal(addCondition("a = 1 OR b = 2", "c = 3"), "(a = 1 OR b = 2) and c = 3");
  assert.equal(addCondition('a = "x or y"', "b = 2 or c = 3"), 'a = "x or y" and (b = 2 or c = 3)');
  assert.equal(toggleCondition("a between 1 and 2 and c = 3", "c = 3"), "a between 1 and 2");
  assert.equal(toggleCondition("not (b = 1 and c = 3)", "c = 3"), "not (b = 1 and c = 3) and c = 3");
});

test("an error marks the token at its column, or its field", () => {
  for (const [filter, field, problem, marked] of [
    ['name = "ä😀" and x == 1', "filter.expression", "column 19: use `=`", "=="],
    ["cpu >", "filter.expression", "column 6: expected a value", ""],
    ['exists a and a.b = "x"', "filter.a.b.equal", "expected integer", "a.b"],
  ] as const) {
    const { span } = locateError(
      filter,
      new FlotillaError("invalid_argument", `${field}: ${problem}`, { field }),
    );
    assert.equal(filter.slice(span!.start, span!.end), marked);
  }
});
