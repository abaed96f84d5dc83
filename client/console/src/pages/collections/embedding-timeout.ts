export function byteLength(text: string): number {
  return new TextEncoder().encode(text).length;
}

/** The timeout of a write that waits for a model. It is sufficient for 2 kB per second. */
export function embeddingTimeoutMs(bytes: number): number {
  return 30_000 + Math.ceil(bytes / 2);
}
