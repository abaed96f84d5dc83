// Projects rows to two dimensions: first by PCA, which is quick, then by UMAP (McInnes et al., 2018).

import { randomLcg } from "d3-random";
import { UMAP } from "umap-js";

import { normalize } from "./features";

export interface ProjectionTask {
  rows: Float32Array[];
  /** The Euclidean distance of rows gives the same neighbors as each other distance of their vectors. */
  isManhattan: boolean;
  seed: number;
}

export interface Layout {
  method: "PCA" | "UMAP";
  /** The coordinates of each row, -1 to 1. */
  xs: Float32Array;
  ys: Float32Array;
  /** 0 to 1. */
  progress: number;
}

const SMALL_SAMPLE = { neighbors: 15, epochs: 200, dimensionsMax: Infinity };
/** Above `SMALL_SAMPLE_MAX` rows, less accuracy keeps the wait short. */
const LARGE_SAMPLE = { neighbors: 10, epochs: 100, dimensionsMax: 40 };
const SMALL_SAMPLE_MAX = 2_000;
const EPOCHS_PER_LAYOUT = 10;
const PCA_ROWS_MAX = 1_000;
const PCA_ITERATIONS = 10;
/** UMAP's learning rate assumes initial coordinates of this size. */
const INITIAL_RADIUS = 10;
/** umap-js needs quadratic time if the distances to all neighbors are 0, as among many duplicates. */
const DISTANCE_MIN = 1e-30;

type Row = ArrayLike<number>;

function dot(a: Row, b: Row): number {
  let sum = 0;
  for (let i = 0; i < a.length; i++) {
    sum += a[i]! * b[i]!;
  }
  return sum;
}

function euclidean(a: Row, b: Row): number {
  let sum = 0;
  for (let i = 0; i < a.length; i++) {
    const difference = a[i]! - b[i]!;
    sum += difference * difference;
  }
  return Math.sqrt(sum);
}

function manhattan(a: Row, b: Row): number {
  let sum = 0;
  for (let i = 0; i < a.length; i++) {
    sum += Math.abs(a[i]! - b[i]!);
  }
  return sum;
}

function addScaled(target: Float32Array, row: Row, factor: number): void {
  for (let i = 0; i < target.length; i++) {
    target[i]! += factor * row[i]!;
  }
}

/** Finds the axes by power iteration. The rows are in random order, so the first ones represent all. */
function principalComponents(rows: Float32Array[], count: number, random: () => number): number[][] {
  const sample = rows.slice(0, PCA_ROWS_MAX).map((row) => row.slice());
  const mean = new Float32Array(rows[0]?.length ?? 0);
  sample.forEach((row) => addScaled(mean, row, 1 / sample.length));
  sample.forEach((row) => addScaled(row, mean, -1));
  const axes = Array.from({ length: count }, () => {
    let axis: Float32Array = mean.map(() => random() - 0.5);
    for (let iteration = 0; iteration < PCA_ITERATIONS; iteration++) {
      const next = new Float32Array(mean.length);
      sample.forEach((row) => addScaled(next, row, dot(row, axis)));
      axis = normalize(next);
    }
    sample.forEach((row) => addScaled(row, axis, -dot(row, axis)));
    return axis;
  });
  return rows.map((row) => axes.map((axis) => dot(row, axis) || 0));
}

/** Centers the points, and scales both axes by the same factor. */
function fit(points: number[][]): Pick<Layout, "xs" | "ys"> {
  const xs = centered(points.map((point) => point[0]!));
  const ys = centered(points.map((point) => point[1]!));
  const radius = xs.reduce((max, x, i) => Math.max(max, x, ys[i]!), 0) || 1;
  return { xs: Float32Array.from(xs, (x) => x / radius), ys: Float32Array.from(ys, (y) => y / radius) };
}

function centered(values: number[]): number[] {
  const middle = (Math.min(...values) + Math.max(...values)) / 2;
  return values.map((value) => value - middle);
}

/** Yields better and better layouts. The same task gives the same layouts. */
export function* project({ rows, isManhattan, seed }: ProjectionTask): Generator<Layout> {
  const random = randomLcg(seed);
  const preview = fit(principalComponents(rows, 2, random));
  const { neighbors, epochs, dimensionsMax } = rows.length > SMALL_SAMPLE_MAX ? LARGE_SAMPLE : SMALL_SAMPLE;
  const hasEnoughRows = rows.length > neighbors;
  yield { method: "PCA", ...preview, progress: hasEnoughRows ? 0 : 1 };
  if (!hasEnoughRows) {
    return;
  }
  const distance = isManhattan ? manhattan : euclidean;
  const umap = new UMAP({
    nNeighbors: neighbors,
    nEpochs: epochs,
    // With the default of 0.1, the points of a cluster cover each other.
    minDist: 0.25,
    random,
    distanceFn: (a, b) => (a === b ? 0 : distance(a, b) + DISTANCE_MIN),
  });
  // A rotation would change Manhattan distances.
  const isReduced = !isManhattan && rows[0]!.length > dimensionsMax;
  // The library only reads elements of the rows, so typed arrays work and need half the memory.
  umap.initializeFit(
    isReduced ? principalComponents(rows, dimensionsMax, random) : (rows as unknown as number[][]),
  );
  // Unlike the random start of the library, PCA keeps the relative positions of the clusters.
  umap.getEmbedding().forEach((point, i) => {
    point[0] = preview.xs[i]! * INITIAL_RADIUS + random() / 100;
    point[1] = preview.ys[i]! * INITIAL_RADIUS + random() / 100;
  });
  for (let epoch = 1; epoch <= epochs; epoch++) {
    umap.step();
    if (epoch % EPOCHS_PER_LAYOUT === 0) {
      yield { method: "UMAP", ...fit(umap.getEmbedding()), progress: epoch / epochs };
    }
  }
}
