// Chooses the ranges of a histogram. A bar and its filter use the same bounds, so their counts are equal.

import { scaleLinear, scaleUtc } from "d3-scale";

/** With more bars, each would be narrower than the 24 pixels that WCAG requires of a button. */
const BINS_MAX = 10;

export interface Bin {
  from: number | string;
  /** Exclusive. */
  to: number | string;
}

/** Returns ranges with round bounds that cover numbers or datetimes, or none if terms fit better. */
export function chooseBins(min: unknown, max: unknown, isInteger: boolean): Bin[] {
  const isTime = typeof min === "string";
  const low = isTime ? Date.parse(min) : Number(min);
  const high = isTime ? Date.parse(String(max)) : Number(max);
  // The margin exceeds the rounding error of a 64-bit integer.
  const margin = isTime ? 1 : Math.max(Math.abs(low), Math.abs(high)) * 1e-14;
  if (!Number.isFinite(high - low) || high - low <= Math.max(margin, Number(isInteger)) * BINS_MAX) {
    return [];
  }
  const domain = [typeof min === "bigint" ? low - margin : low, high + margin];
  for (let count = BINS_MAX; count > 1; count--) {
    const scale = isTime ? scaleUtc().domain(domain).nice(count) : scaleLinear().domain(domain).nice(count);
    const edges = [...new Set([...scale.domain(), ...scale.ticks(count)].map(Number))].sort((a, b) => a - b);
    if (edges.length <= BINS_MAX + 1 && edges.every(Number.isFinite)) {
      const bounds = isTime ? edges.map(formatBound) : edges;
      return bounds.slice(1).map((to, index) => ({ from: bounds[index]!, to }));
    }
  }
  return [];
}

function formatBound(unixMs: number): string {
  return new Date(unixMs).toISOString().replace(".000Z", "Z").replace("T00:00:00Z", "");
}
