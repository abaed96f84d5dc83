// The transport for browsers.

import { FlotillaError, invalid } from "./error.js";
import type { Transport } from "./transport.js";

const STREAM_CHARS_MAX = 256 << 20;

export const fetchTransport: Transport = {
  async send({ url, headers, body, signal }) {
    const content = typeof body === "string" ? body : await buffer(body, signal);
    try {
      const response = await fetch(url, { method: "POST", headers, body: content, signal });
      return { status: response.status, chunks: readChunks(response) };
    } catch (cause) {
      // Browsers hide the reason from the page.
      const message = `no server answers at ${new URL(url).origin}, or its server.cors_origins lacks this page's origin`;
      throw new FlotillaError("unavailable", message, { cause });
    }
  },

  async isSilent(url, signal) {
    // Browsers hide the reason of a failure, and an error of CORS is a response too.
    return fetch(url, { signal, cache: "no-store" }).then(
      () => false,
      () => signal.aborted,
    );
  },
};

/** Browsers cannot stream a request over HTTP/1.1. */
async function buffer(lines: AsyncIterable<string>, signal: AbortSignal): Promise<string> {
  let text = "";
  for await (const line of lines) {
    signal.throwIfAborted();
    text += line;
    if (text.length > STREAM_CHARS_MAX) {
      throw invalid(
        "request",
        `a browser sends at most ${STREAM_CHARS_MAX} characters, got ${text.length} or more`,
      );
    }
  }
  return text;
}

/** Not all browsers can iterate over a ReadableStream. */
async function* readChunks(response: Response): AsyncGenerator<string> {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  while (reader) {
    const { done, value } = await reader.read();
    if (done) {
      return;
    }
    yield value;
  }
}
