import assert from "node:assert/strict";
import { test } from "node:test";

import { randomLcg } from "d3-random";
import type { v1 } from "flotilla-db";
import type { Page } from "playwright-core";

import { toFeatures } from "../src/pages/map/features";
import { groupPoints, pointValue, type PointValue } from "../src/pages/map/groups";
import { project } from "../src/pages/map/projection";
import { readRecords, sampleKeys } from "../src/pages/map/sample";
import { nearestPoint, placePoints, WHOLE_MAP, zoomed } from "../src/pages/map/viewport";
import { checkPage, columnTexts, consoleTest, eventually } from "./support/harness";

const SIZE = { width: 600, height: 400 };

function range(length: number): number[] {
  return [...Array(length).keys()];
}

function params(dims: number, distance: v1.Distance, kind: v1.VectorKind = "dense"): v1.VectorParams {
  return { dims, distance, kind } as v1.VectorParams;
}

function finalLayout(vectors: number[][], isManhattan = false) {
  return [...project({ rows: vectors.map((vector) => Float32Array.from(vector)), isManhattan, seed: 1 })].at(
    -1,
  )!;
}

function legendOf(values: PointValue[], type?: v1.FieldType): string[] {
  return groupPoints(values, type).map(({ label, points }) => `${label}: ${points.length}`);
}

async function selectedCount(page: Page): Promise<number> {
  return parseInt((await page.getByText(/records? selected/).innerText()).replace(",", ""));
}

test("features follow the kind and the distance of the vector", () => {
  const base64 = Buffer.from(Float32Array.of(3, 4).buffer).toString("base64");
  assert.deepEqual(toFeatures(base64, params(2, "euclidean")), Float32Array.of(3, 4));
  assert.deepEqual(toFeatures([3, 4], params(2, "cosine")), Float32Array.of(0.6, 0.8));
  assert.deepEqual(toFeatures([0, 0], params(2, "dot")), Float32Array.of(0, 0));
  assert.deepEqual(toFeatures([[1], [3]], params(1, "euclidean", "multi")), Float32Array.of(2));
  const passages = params(2, "euclidean", "passages");
  assert.deepEqual(toFeatures({ members: [base64, [1, 2]] }, passages), Float32Array.of(2, 3));
  assert.deepEqual(toFeatures([1, 2], passages), Float32Array.of(1, 2));
  assert.deepEqual([...toFeatures(range(500), params(500, "manhattan"))], range(500));
  const sparse = toFeatures({ indices: [0, 2 ** 32 - 1], values: [3, 4] }, params(0, "dot", "sparse"));
  assert.deepEqual(sparse.filter(Boolean).map(Math.abs).sort(), Float32Array.of(0.6, 0.8));
});

test("hashing shortens a vector and keeps its length", () => {
  const vector = range(1_536).map(randomLcg(1));
  const row = toFeatures(vector, params(1_536, "euclidean"));
  assert.equal(row.length, 384);
  assert(Math.abs(Math.hypot(...row) / Math.hypot(...vector) - 1) < 0.1);
});

test("the projection separates clusters and is reproducible", () => {
  const random = randomLcg(2);
  const vectors = range(160).map((i) => range(8).map((axis) => random() + (axis === i % 8 ? 3 : 0)));
  assert.deepEqual(finalLayout(vectors), finalLayout(vectors));
  for (const isManhattan of [false, true]) {
    const positions = placePoints(finalLayout(vectors, isManhattan), WHOLE_MAP, SIZE);
    assert.equal(positions.size, 160);
    for (const [point, position] of positions) {
      const others = new Map([...positions].filter(([other]) => other !== point));
      assert.equal(nearestPoint(others, position, Infinity)! % 8, point % 8);
    }
  }
});

test("a large sample keeps its clusters in fewer dimensions", () => {
  const random = randomLcg(3);
  const vectors = range(2_001).map((i) =>
    range(64).map((axis) => random() + (axis === 63 - (i % 4) ? 5 : 0)),
  );
  const positions = placePoints(finalLayout(vectors), WHOLE_MAP, SIZE);
  for (const point of range(50)) {
    const position = positions.get(point)!;
    positions.delete(point);
    assert.equal(nearestPoint(positions, position, Infinity)! % 4, point % 4);
  }
});

test("the projection places few, equal and huge vectors", () => {
  for (const count of [0, 1, 2, 15, 16, 100]) {
    for (const step of [0, 1, 1e36]) {
      const layout = finalLayout(range(count).map((i) => [i * step]));
      assert.equal(layout.progress, 1);
      assert.equal(placePoints(layout, WHOLE_MAP, SIZE).size, count);
    }
  }
});

test("zoom keeps the point below the pointer", () => {
  const layout = finalLayout([[0], [1]]);
  const [x, y] = placePoints(layout, WHOLE_MAP, SIZE).get(0)!;
  const view = zoomed(WHOLE_MAP, 4, [x - 300, y - 200]);
  assert.deepEqual([...placePoints(layout, view, SIZE)], [[0, [x, y]]]);
});

test("the legend has a bounded number of categories or ranges", () => {
  assert.deepEqual(legendOf(["b", 1, undefined, "b"]), ["b: 2", "1: 1", "No value: 1"]);
  assert.deepEqual(legendOf(range(100).map(String)).slice(9), ["91 other values: 91"]);
  assert.deepEqual(legendOf([10, 2, 10]), ["2: 1", "10: 2"]);
  assert.deepEqual(legendOf([...range(11), 1e9]).slice(4), ["8 to 9: 2", "10 to 1000000000: 2"]);
  assert.deepEqual(legendOf([...range(9), ...Array(90).fill(9)]), ["0 to 8: 9", "9: 90"]);
  const dates = [2026, "2026-01-01 00:00:00", ["2026-01-01T01:00:00+01:00"], Date.UTC(2026, 0)];
  assert.deepEqual(
    legendOf(
      dates.map((date) => pointValue(date, "datetime")),
      "datetime",
    ),
    ["2026-01-01: 4"],
  );
});

consoleTest(
  "a sample above the limit of a search is uniform, and its transfer is bounded",
  async ({ db }) => {
    const points = await db.createCollection("points", {
      partitions: 1,
      vectors: { default: { dims: 1, index: "flat" } },
    });
    await points.upsert(
      range(24_000).map((key) => ({ key, ...(key % 12 > 0 && { vectors: { default: [1] } }) })),
    );
    const source = { db, collection: "points", signal: new AbortController().signal };
    const options = { vector: "default", params: params(1, "cosine"), filter: "", size: 20_000, seed: 0 };
    const { keys, total } = await sampleKeys(source, options);
    assert.equal(total, 22_000);
    assert.equal(new Set(keys.filter((key) => Number(key) % 12 > 0)).size, 20_000);
    for (const part of [keys.slice(0, 2_000), keys.slice(-2_000)]) {
      assert(Math.abs(part.filter((key) => Number(key) < 12_000).length - 1_000) < 100);
    }
    const vectors: unknown[] = [];
    const isComplete = await readRecords(
      source,
      { keys, with_vectors: true },
      (records) => vectors.push(...records.map((record) => record.vectors.default)),
      5_000,
    );
    assert(!isComplete && vectors.length < 1_000);
    assert.equal(vectors[0], "AACAPw==");
  },
);

consoleTest("a selection on the map becomes a filter of the records", async ({ page, open }) => {
  await open("#/collections/articles/map");
  await page.getByText("Projected by UMAP").waitFor();
  await page.getByRole("img", { name: "2,400 points in view" }).waitFor();
  await checkPage(page, "map");
  await page.getByRole("button", { name: "Security 400" }).press("Enter");
  await page.getByRole("button", { name: "Show records" }).press("Enter");
  await page.getByText("400 selected records").waitFor();
  await eventually(async () =>
    assert.deepEqual(new Set(await columnTexts(page, "Records", "topic")), new Set(["Security"])),
  );

  await page.goBack();
  await page.getByLabel("Color by").selectOption("rating");
  await page
    .getByRole("button", { name: /^[\d.]+ to [\d.]+ \d+$/ })
    .first()
    .waitFor();
  const map = page.getByRole("application", { name: "Map" });
  const { x, y, width, height } = (await map.boundingBox())!;
  const counts = [];
  for (const edge of [x + 2, x + width - 2]) {
    await page.mouse.move(edge, y + 2);
    await page.mouse.down();
    await page.mouse.move(x + width / 2, y + 2);
    await page.mouse.move(x + width / 2, y + height - 2);
    await page.mouse.move(edge, y + height - 2);
    await page.mouse.up();
    counts.push(await selectedCount(page));
  }
  assert.equal(counts[0]! + counts[1]!, 2_400);

  await page.getByRole("button", { name: "Zoom in" }).click();
  await page.getByRole("button", { name: "Select visible" }).click();
  const visible = await selectedCount(page);
  assert(visible < 2_400);
  await page.getByRole("img", { name: `${visible.toLocaleString("en-US")} points in view` }).waitFor();
});

consoleTest("pointer and keyboard reach a point of each kind of vector", async ({ page, open, db }) => {
  const notes = await db.createCollection("notes", {
    partitions: 1,
    fields: { title: "text" },
    vectors: {
      default: { dims: 2 },
      terms: { kind: "sparse", distance: "dot" },
      tokens: { kind: "multi", dims: 2 },
    },
  });
  const vectors = { default: [1, 2], terms: { indices: [7], values: [1] }, tokens: [[1, 2]] };
  await notes.upsert([{ key: 2n ** 64n - 1n, vectors, payload: { title: "<b>Disk</b>" } }, { key: 2 }]);
  const map = page.getByRole("application", { name: "Map" });
  for (const name of Object.keys(vectors)) {
    await open(`#/collections/notes/map?using=${name}`);
    await page.getByRole("img", { name: "1 point in view" }).waitFor();
    await map.hover();
    await page.getByRole("tooltip").getByText("<b>Disk</b>").waitFor();
  }
  await map.press("ArrowLeft");
  await map.press("Space");
  assert.equal(await selectedCount(page), 1);
  await map.press("Enter");
  await page.getByRole("dialog", { name: "18446744073709551615" }).waitFor();
  await page.keyboard.press("Escape");

  const filter = page.getByRole("combobox", { name: "Filter" });
  await filter.fill("key = 2");
  await filter.press("Enter");
  await page.getByText('No record that matches the filter has the vector "tokens".').waitFor();
  await filter.fill("key =");
  await filter.press("Enter");
  await page
    .getByRole("alert")
    .getByText(/column 6/i)
    .waitFor();
});

consoleTest("Stop ends the worker of the map", async ({ page, open }) => {
  // This worker never answers, so the test does not race with the projection.
  await page.route("**/map-worker.js", (route) =>
    route.fulfill({ contentType: "text/javascript", body: "" }),
  );
  const [worker] = await Promise.all([
    page.waitForEvent("worker"),
    open("#/collections/articles/map?size=1000"),
  ]);
  const closed = new Promise((resolve) => worker.once("close", resolve));
  await page.getByRole("button", { name: "Stop" }).click();
  await closed;
  await page.unroute("**/map-worker.js");
  await page.getByRole("button", { name: "Start again" }).click();
  await page.getByText("Projected by UMAP").waitFor();
  await page.getByRole("heading", { name: "1,000 of 2,400 vectors" }).waitFor();
});
