// Converts each kind of vector to a short dense row, so that near vectors have near rows.

import type { v1 } from "flotilla-db";

/** Limits the memory and the time of the projection. Hashing to this width changes distances by about 4 %. */
const WIDTH_MAX = 384;

/** A dense vector can be base64 of little-endian 32-bit floats. */
type DenseVector = string | number[];
export type StoredVector =
  DenseVector | DenseVector[] | { members: DenseVector[] } | { indices: number[]; values: number[] };

export function featureWidth({ kind, dims, distance }: v1.VectorParams): number {
  if (kind === "sparse") {
    return WIDTH_MAX;
  }
  // Hashing does not preserve Manhattan distances.
  return distance === "manhattan" ? dims : Math.min(dims, WIDTH_MAX);
}

function decode(base64: string): Float32Array {
  const text = atob(base64);
  const bytes = new Uint8Array(text.length);
  for (let i = 0; i < bytes.length; i++) {
    bytes[i] = text.charCodeAt(i);
  }
  return new Float32Array(bytes.buffer);
}

function membersOf(vector: StoredVector, { kind }: v1.VectorParams): DenseVector[] {
  if (typeof vector === "object" && "members" in vector) {
    return vector.members;
  }
  return (kind === "multi" ? vector : [vector]) as DenseVector[];
}

function hash(index: number): number {
  let bits = index + 1;
  for (let round = 0; round < 3; round++) {
    bits = Math.imul(bits ^ (bits >>> 15), 0x9e3779b1);
  }
  return bits >>> 8;
}

export function normalize(row: Float32Array): Float32Array {
  const length = Math.sqrt(row.reduce((sum, value) => sum + value * value, 0));
  return length > 0 ? row.map((value) => value / length) : row;
}

/**
 * Shortens long and sparse vectors by feature hashing (Weinberger et al., ICML 2009), and averages passages
 * and multivectors. A dot product is not a distance, so such vectors are compared by their angle.
 */
export function toFeatures(vector: StoredVector, params: v1.VectorParams): Float32Array {
  const row = new Float32Array(featureWidth(params));
  if (typeof vector === "object" && "indices" in vector) {
    vector.indices.forEach((index, i) => {
      const bits = hash(index);
      row[(bits >>> 1) % row.length]! += (bits & 1 ? -1 : 1) * vector.values[i]!;
    });
  } else {
    const members = membersOf(vector, params);
    for (const member of members) {
      const values = typeof member === "string" ? decode(member) : member;
      for (let i = 0; i < values.length; i++) {
        const sign = i >= row.length && hash(i) & 1 ? -1 : 1;
        row[i % row.length]! += (sign * values[i]!) / members.length;
      }
    }
  }
  return params.distance === "cosine" || params.distance === "dot" ? normalize(row) : row;
}
