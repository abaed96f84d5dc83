// An endpoint for embeddings and reranking. A vector counts letters, and the reranker prefers long texts.

import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";

const LETTERS = [..."abcdefghijklmnopqrstuvwxyz"];

export class ModelEndpoint {
  /** The requests for this model fail. */
  failingModel?: string;
  readonly #server = createServer(async (request, response) => {
    const body = await json(request).catch(() => ({}));
    const { model, input, documents } = body as { model?: string; input?: string[]; documents?: string[] };
    const data = input?.map((text, index) => ({
      index,
      embedding: LETTERS.map((letter) => text.toLowerCase().split(letter).length - 0.99),
    }));
    const results = documents?.map((text, index) => ({ index, relevance_score: text.length }));
    const isFailing = model === this.failingModel;
    response
      .writeHead(isFailing ? 503 : 200)
      .end(isFailing ? "overloaded" : JSON.stringify({ data, results }));
  });

  /** Returns the section `models` of a configuration. */
  async start(): Promise<object> {
    await once(this.#server.listen(0, "127.0.0.1"), "listening");
    const url = `http://127.0.0.1:${(this.#server.address() as AddressInfo).port}/v1`;
    const embedder = { url, dims: LETTERS.length, retries: 0 };
    return { endpoints: { letters: embedder, "letters-v2": embedder, longest: { url } } };
  }

  stop(): void {
    this.#server.close().closeAllConnections();
  }
}
