// Arranges the slots of a collection on a circle.

import type { v1 } from "flotilla-db";

/** Consecutive numbers; `end` is exclusive. */
export interface Run {
  start: number;
  end: number;
}

export function toRuns(numbers: readonly number[]): Run[] {
  const runs: Run[] = [];
  for (const number of [...numbers].sort((a, b) => a - b)) {
    const last = runs.at(-1);
    if (last?.end === number) {
      last.end++;
    } else {
      runs.push({ start: number, end: number + 1 });
    }
  }
  return runs;
}

export function formatSlots(slots: readonly number[]): string {
  return toRuns(slots)
    .map(({ start, end }) => (end - start > 1 ? `${start}–${end - 1}` : start))
    .join(", ");
}

export function slotsByPartition({ partitions, slots }: v1.CollectionPlacement): Map<v1.Int64, number[]> {
  const owned = new Map(partitions.map(({ id }) => [id, [] as number[]]));
  slots.forEach((owner, slot) => owned.get(partitions[owner]?.id ?? 0)?.push(slot));
  return owned;
}

/** Returns a position for each slot, such that each partition and each move occupies a single arc. */
export function groupedPositions(owners: readonly number[], moves: readonly { slots: number[] }[]): number[] {
  const moveOf = new Map(moves.flatMap(({ slots }, index) => slots.map((slot) => [slot, index + 1])));
  const positions: number[] = [];
  [...owners.keys()]
    .sort((a, b) => owners[a]! - owners[b]! || (moveOf.get(a) ?? 0) - (moveOf.get(b) ?? 0))
    .forEach((slot, position) => (positions[slot] = position));
  return positions;
}
