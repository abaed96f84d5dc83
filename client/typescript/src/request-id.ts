// Request ids of writes: a client id and a serial number, by which servers detect retries.
//
// Servers reject a serial that arrives long after its successors, so each running write reserves a client
// id of its own. The pool grows to the peak number of concurrent writes.

interface RequestId {
  client: bigint;
  serial: number;
}

export class RequestIdPool {
  readonly #free: RequestId[] = [];

  /** Reserves an id until `write` ends. */
  async withId<T>(write: (id: RequestId) => Promise<T>): Promise<T> {
    const id = this.#free.pop() ?? { client: crypto.getRandomValues(new BigUint64Array(1))[0]!, serial: 1 };
    try {
      return await write(id);
    } finally {
      this.#free.push({ client: id.client, serial: id.serial + 1 });
    }
  }
}
