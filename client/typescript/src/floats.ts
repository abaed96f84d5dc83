// Converts the elements of typed arrays to the numbers that all other clients and imports store.

const { f16round } = Math as { f16round?: (value: number) => number };
const ROUNDINGS: Record<string, ((value: number) => number) | undefined> = {
  Float16Array: f16round,
  Float32Array: Math.fround,
};

/**
 * Returns the shortest decimal that denotes an element of an array of this type. A `Float32Array` returns 4.7
 * as 4.699999809, which the filter `x = 4.7` would not match.
 */
export function shortestFloat(value: number, arrayType: string): number {
  const round = ROUNDINGS[arrayType];
  if (!round || value === 0 || !Number.isFinite(value)) {
    return value;
  }
  const magnitude = Math.abs(value);
  for (let places = 0; ; places++) {
    const [digits, exponent] = magnitude.toExponential(places).replace(".", "").split("e");
    const nearest = Number(digits);
    const decimal = (significand: number) => Number(`${significand}e${Number(exponent) - places}`);
    // JavaScript rounds a tie up, and other languages to the even digit. Above a power of two, the floats are
    // twice as far apart as below it, so the next decimal can fit while the nearest one does not.
    const isOddTie = nearest % 2 === 1 && decimal(nearest - 0.5) === magnitude;
    const candidates = [isOddTie ? nearest - 1 : nearest, nearest, nearest + 1].map(decimal);
    const shortest = candidates.find((candidate) => round(candidate) === magnitude);
    if (shortest !== undefined) {
      return Math.sign(value) * shortest;
    }
  }
}
