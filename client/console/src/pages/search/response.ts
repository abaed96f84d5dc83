// Prepares the parts of a search response for display.

import type { v1 } from "flotilla-db";

/** Unlike `<em>`, these Unicode noncharacters do not occur in ordinary text. */
export const MARKS = { before: "\ufdd0", after: "\ufdd1" };

/** The parts at odd positions are the words found. */
export function splitPassage(passage: string): string[] {
  return passage.split(/\ufdd0([^\ufdd0\ufdd1]*)\ufdd1/);
}

/** Returns the key of a record, or of the document of which it is a part. */
export function documentKey(key: v1.Key, delimiter?: string): v1.Key {
  const end = delimiter && typeof key === "string" ? key.lastIndexOf(delimiter) : -1;
  return end < 0 ? key : String(key).slice(0, end);
}

/** The rank of each hit by its `documentKey`, from 1. */
export type Ranks = Map<v1.Key, number>;

export function ranksOf(hits: { record: { key: v1.Key } }[], delimiter?: string): Ranks {
  return new Map(hits.map((hit, index) => [documentKey(hit.record.key, delimiter), index + 1]));
}

export function compareRanks(a: Ranks, b: Ranks): { total: number; shared: number; moved: number } {
  const shared = [...a].filter(([key]) => b.has(key));
  const moved = shared.filter(([key, rank]) => b.get(key) !== rank);
  return { total: Math.max(a.size, b.size), shared: shared.length, moved: moved.length };
}

export interface StageTree extends v1.StagePlan {
  inputs: StageTree[];
}

/** Returns the last stage. In `stages`, each stage precedes its inputs. The embedding is not in the tree. */
export function stageTree(stages: v1.StagePlan[]): StageTree | undefined {
  const latestByDepth: StageTree[] = [];
  for (const stage of stages.filter(({ kind }) => kind !== "embed")) {
    const tree = { ...stage, inputs: [] };
    latestByDepth[stage.depth - 1]?.inputs.push(tree);
    latestByDepth[stage.depth] = tree;
  }
  return latestByDepth[0];
}

/** The length of each score's bar, 0 to 1. Negative scores, such as distances, have no natural zero. */
export function scoreShares(scores: number[]): number[] {
  const best = Math.max(...scores);
  const worst = Math.min(...scores);
  const zero = worst >= 0 ? 0 : worst - (best - worst) / 4;
  return scores.map((score) => (score === best ? 1 : (score - zero) / (best - zero) || 0));
}
