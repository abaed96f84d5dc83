import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";

import { type Client, parseJson, type v1 } from "flotilla-db";
import type { Locator, Page } from "playwright-core";

import { keyText } from "../src/pages/collections/values";
import { plainText } from "../src/pages/search/markdown";
import { parseKeys, parseVector } from "../src/pages/search/request";
import { compareRanks, ranksOf, scoreShares, stageTree } from "../src/pages/search/response";
import { checkPage, columnTexts, consoleTest, eventually } from "./support/harness";
import { PROGRAM } from "./support/server";

const ODD_KEY = `-it's "a", \\ $HOME`;
const ODD_LABEL = `it's "$HOME" \`pwd\` \\ 😀`;

function hitKeys(scope: Page | Locator): Promise<string[]> {
  return scope.getByRole("list", { name: "Hits" }).getByRole("button").allTextContents();
}

/** Waits until the page shows the same articles as the API, and returns their keys. */
function expectHits(scope: Page | Locator, db: Client, request: v1.SearchRequest): Promise<string[]> {
  return eventually(async () => {
    const { hits } = await db.collection("articles").search(request);
    const keys = hits.map((hit) => String(hit.record.key));
    assert.equal(keys.length, 10);
    assert.deepEqual(await hitKeys(scope), keys);
    return keys;
  });
}

test("a list of keys can contain each key", () => {
  const keys = [7, 2n ** 64n - 1n, "vm-1", " padded ", "two\nlines", ODD_KEY];
  assert.deepEqual(parseKeys("like", keys.map(keyText).join(", ")), keys.map(String));
  assert.deepEqual(parseKeys("like", " New York,, 7 "), ["New York", "7"]);
  assert.throws(() => parseKeys("like", '"open'), /must be a JSON string/);
});

test("a query vector must have the kind and the dimensions of the collection", () => {
  const parse = (text: string, kind = "dense") => parseVector(text, { kind, dims: 2 } as v1.VectorParams);
  for (const text of ["[1, -0.02]", "[ 1.  -2e-2]", "1, -.02"]) {
    assert.deepEqual(parse(text), [1, -0.02]);
  }
  for (const text of ["[1, x]", "[1, 1e999]", "null", "[]", "[[1, 2]]", '["1", 2]']) {
    assert.throws(() => parse(text), /must have the form/, text);
  }
  assert.throws(() => parse("[1, 2]", "sparse"), /indices/);
  assert.throws(() => parse("[[1, 2], [3]]", "multi"), /2 dimensions, got 1/);
});

test("an excerpt loses the signs of Markdown, and keeps other signs", () => {
  for (const [markdown, text] of [
    ["## Disks\n\nA **full `disk`** is _bad_.\f", "Disks\nA full disk is bad."],
    ["> See [`df`](a_(b).md), ![a chart](c.png) and [more](http://cu", "See df, a chart and more"],
    ["- one\n* *two*\n\n---\n| a | b |\n|---|:-:|", "• one\n• two\na · b"],
    ["```sh\n# *all*\n```\n\n`*x*`", "# *all*\n*x*"],
    ["| a | cu", "a · cu"],
    ["# code\n```\n\n# Title", "# code\nTitle"],
    ["**\ufdd0found\ufdd1**", "\ufdd0found\ufdd1"],
  ] as const) {
    assert.equal(plainText(markdown), text);
  }
  for (const text of ["count(*) + count(*)", "__init__ a_b_c", "2 * 3 * 4*5*6", "#7 f[0](x) *.md *.rs"]) {
    assert.equal(plainText(text), text);
  }
});

test("a comparison counts shared and moved hits", () => {
  const ranks = (...keys: v1.Key[]) => ranksOf(keys.map((key) => ({ record: { key } })));
  assert.deepEqual(compareRanks(ranks(1, "a", 2n ** 63n, 4), ranks(1, 2n ** 63n, 5)), {
    total: 4,
    shared: 2,
    moved: 1,
  });
});

test("each stage is an input of the previous stage with a lower depth", () => {
  const tree = stageTree([0, 1, 2, 2, 1, 2].map((depth, hits) => ({ kind: "fuse", depth, hits, micros: 0 })));
  assert.deepEqual(
    tree?.inputs.map(({ inputs }) => inputs.map(({ hits }) => hits)),
    [[2, 3], [5]],
  );
});

test("a better score has a longer bar", () => {
  assert.deepEqual(scoreShares([4, 1]), [1, 0.25]);
  assert.deepEqual(scoreShares([-1, -5]), [1, 0.2]);
  assert.deepEqual(scoreShares([0, 0]), [1, 1]);
  assert.deepEqual(scoreShares([Infinity, -Infinity]), [1, 0]);
});

consoleTest(
  "search combines words, examples and a filter, and explains its stages",
  async ({ page, open, db }) => {
    await open("#/collections/articles/search");
    const text = { query: "disk backup" };
    await page.getByLabel("Words", { exact: true }).fill(text.query);
    await page.keyboard.press("Enter");
    await expectHits(page, db, { text });
    assert.match(await page.locator("mark").first().innerText(), /^(disk|backup)/i);

    const hybrid = { text, recommend: { positive: [{ key: 1 }] }, filter: "is_reviewed = true" };
    await page.getByLabel("Similar to records").fill("1");
    await page.getByRole("combobox", { name: "Filter" }).fill(hybrid.filter);
    await page.getByRole("button", { name: "Search", exact: true }).click();
    await expectHits(page, db, hybrid);
    await page.reload();
    const [first] = await expectHits(page, db, hybrid);

    await page.getByRole("radio", { name: "Explain" }).check();
    assert.match(await page.locator("figure").innerText(), /Full-text search.*100 hits.*Fusion.*10 hits/s);
    assert.deepEqual((await columnTexts(page, "Weights of the words", "Word")).sort(), ["backup", "disk"]);
    assert.equal(new Set(await columnTexts(page, "Partitions", "Partition")).size, 6);
    await checkPage(page, "search-explain");

    await page.getByRole("radio", { name: "Hits" }).check();
    await page.getByRole("button", { name: first, exact: true }).click();
    await page.getByRole("link", { name: "Find similar" }).click();
    await expectHits(page, db, { recommend: { positive: [{ key: first }] } });
    assert.equal(await page.getByLabel("Words", { exact: true }).inputValue(), "");
  },
);

consoleTest("search compares two settings", async ({ page, open, db }) => {
  await open("#/collections/articles/search?words=disk&like=1&recall=exact");
  await page.getByRole("button", { name: "Compare" }).click();
  await page.getByText("the same hits in the same order").waitFor();
  const right = page.getByRole("region", { name: "Settings B" });
  await right.getByLabel("Fusion").selectOption("By rank (RRF)");
  const request = { text: { query: "disk" }, recommend: { positive: [{ key: 1 }] }, exact: true };
  const a = await expectHits(page.getByRole("region", { name: "Settings A" }), db, request);
  const b = await expectHits(right, db, { ...request, fusion: { kind: "rrf" } });
  await page.getByText(`Both lists share ${b.filter((key) => a.includes(key)).length} of 10 hits`).waitFor();
  const changes = b.map((key, index) =>
    a[index] === key ? "Same rank" : a.includes(key) ? `Rank ${a.indexOf(key) + 1} in A` : "Not in A",
  );
  assert(changes.some((change) => change.startsWith("Rank")));
  assert.deepEqual(await right.locator(".badge").allTextContents(), changes);
  await checkPage(page, "search-compare");
});

consoleTest("a search that fails shows the reason and no earlier hits", async ({ page, open }) => {
  await open("#/collections/articles/search");
  await page.getByRole("button", { name: "Use a random record" }).click();
  await page.getByRole("list", { name: "Hits" }).waitFor();
  await page.getByRole("button", { name: "Options" }).click();
  for (const [label, text, message] of [
    ["Query vector", "[1, 2]", /must have 32 dimensions, got 2/],
    ["Filter", "views >", /column 8/i],
    ["Unlike records", "absent-key", /absent-key/],
  ] as const) {
    const input = page.getByLabel(label, { exact: true });
    await input.fill(text);
    await input.press("Enter");
    await page.getByRole("alert").getByText(message).waitFor();
    assert.deepEqual(await hitKeys(page), []);
    assert.equal(await input.inputValue(), text);
    await input.clear();
  }
});

consoleTest(
  "hits with markup, long texts and many fields are short plain text",
  async ({ page, open, db }) => {
    const notes = await db.createCollection("notes", { partitions: 1, fields: { body: "text" } });
    const fields = Object.fromEntries(Array.from({ length: 10_000 }, (_, i) => [`field_${i}`, i]));
    await notes.upsert([
      { key: "<b>1</b>", payload: { body: "😀 Größe 日本 <em>x</em> <b>disk</b> end" } },
      { key: 2, payload: { body: `${"filler ".repeat(140_000)}disk` } },
      { key: 3, payload: { body: "disk", ...fields } },
    ]);
    await open("#/collections/notes/search?words=disk");
    const hits = page.getByRole("list", { name: "Hits" });
    await hits.getByText("Größe 日本 <em>x</em> <b>disk</b> end").waitFor();
    await hits.getByText("9,994 more fields").waitFor();
    assert.deepEqual(await hits.locator("mark").allTextContents(), ["disk", "disk", "disk"]);
    assert.equal(await hits.locator("b, em").count(), 0);
    assert((await hits.innerText()).length < 1_000);
  },
);

/** Runs copied code, and returns the key and the score of each hit. */
async function runSnippet(language: string, code: string, key: string): Promise<[string, number][]> {
  const [program, ...args] = {
    curl: ["sh", "-c", code],
    Python: ["python", "-c", code],
    TypeScript: [process.execPath, "--input-type=module", "--eval", code],
    Command: ["sh", "-c", `flotilla() { "$0" "$@" --output json; }; ${code}`, PROGRAM],
  }[language]!;
  const env = { ...process.env, FLOTILLA_API_KEY: key, no_proxy: "*" };
  const { stdout } = await promisify(execFile)(program!, args, {
    env,
    cwd: process.env.FLOTILLA_NODE_PROJECT,
  });
  if (program === "sh") {
    const { hits } = parseJson(stdout) as { hits: (v1.Hit & { key?: v1.Key })[] };
    return hits.map((hit) => [String(hit.key ?? hit.record?.key), Number(hit.score)]);
  }
  return [...stdout.matchAll(/^(.*) (\S+)$/gm)].map(([, key, score]) => [key!, Number(score)]);
}

const SNIPPET_FORMS: Record<string, string>[] = [
  { words: `-absent "it's" disc $HOME \\ 😀`, fields: "title^3, body", typos: "auto", operator: "all" },
  {
    words: "disk",
    vector: "[-0.5, 1e-7]",
    fusion: "30",
    recall: "exact",
    filter: `label = ${JSON.stringify(ODD_LABEL)}`,
  },
  { meaning: `it's "full"`, words: "disk", rerank: "longest" },
  { using: "terms", vector: '{"indices": [1, 9], "values": [2, 0.5]}', limit: "20" },
  { using: "tokens", vector: "[[1, 0], [0.5, 1]]", words: "full", fusion: "rrf" },
  {
    like: `${keyText(ODD_KEY)}, 18446744073709551615`,
    unlike: "3",
    vector: "0 -1",
    words: "disk",
    recall: "0.99",
  },
];

consoleTest(
  "the copied code returns the hits of the page in each language",
  async ({ t, page, open, db, cluster }) => {
    if (!process.env.FLOTILLA_NODE_PROJECT) {
      return t.skip("requires the installed packages: run `tests/packages/run console`");
    }
    const notes = await db.createCollection("notes", {
      partitions: 1,
      fields: { title: "text", body: "text" },
      vectors: {
        default: { dims: 2 },
        terms: { kind: "sparse", distance: "dot" },
        tokens: { kind: "multi", dims: 2 },
        meaning: { embedding: { model: "letters", fields: ["body"] } },
      },
    });
    await notes.upsert(
      [ODD_KEY, 2n ** 64n - 1n, ...Array(14).keys()].map((key, i) => ({
        key,
        vectors: {
          default: [Math.cos(i), Math.sin(i)],
          terms: { indices: [i % 3, 9], values: [1, i + 1] },
          tokens: [
            [1, i],
            [i, -2],
          ],
        },
        payload: {
          title: "disk ".repeat(i % 4),
          body: `it's ${"full ".repeat(i)}at home`,
          label: i % 2 ? ODD_LABEL : "",
        },
      })),
    );
    for (const form of SNIPPET_FORMS) {
      await open(`#/collections/notes/search?${new URLSearchParams(form)}`, { key: cluster.keys.reader });
      await page.getByRole("list", { name: "Hits" }).waitFor();
      const keys = await hitKeys(page);
      const scores = await page
        .getByTitle(/^Score /)
        .evaluateAll((all: HTMLElement[]) => all.map(({ title }) => Number(title.split(" ")[1])));
      await page.getByRole("radio", { name: "Code" }).check();
      for (const language of ["curl", "Python", "TypeScript", "Command"]) {
        await page.getByRole("radio", { name: language }).check();
        await page.getByRole("button", { name: /^Cop/ }).click();
        const code = (await page.getByRole("group", { name: "Request" }).textContent())!;
        await eventually(async () =>
          assert.equal(await page.evaluate(() => navigator.clipboard.readText()), code),
        );
        assert(!code.includes(cluster.keys.reader));
        // The development server does not forward gRPC.
        const direct = code.replace(new URL(page.url()).origin, cluster.url);
        const hits = await runSnippet(language, direct, cluster.keys.reader);
        assert.deepEqual(
          hits.map(([key]) => key),
          keys,
          code,
        );
        assert(
          hits.every(([, score], i) => Math.abs(score - scores[i]!) < 1e-5),
          code,
        );
      }
    }
    await checkPage(page, "search-code");
  },
);
