// The entry point for browsers, and for other platforms with `fetch`.

import { type Client, connectWith, type Target } from "./client.js";
import { FlotillaError, invalid } from "./error.js";
import { fetchTransport } from "./fetch.js";
import type { ConnectOptions, OpenOptions, TlsOptions } from "./options.js";
import type { Transport } from "./transport.js";

export * from "./common.js";

/** Creates a client for a running server. Its `server.cors_origins` must contain the origin of the page. */
export function connect(target: Target, options: ConnectOptions = {}): Client {
  return connectWith(createTransport, target, options);
}

/** Always fails, because a browser cannot start a server. */
export async function open(_folder: string, _options?: OpenOptions): Promise<Client> {
  throw new FlotillaError("unimplemented", "open() requires Node.js: use connect() in a browser");
}

function createTransport(tls?: TlsOptions): Transport {
  if (tls) {
    throw invalid("tls", "requires Node.js: a browser uses its own certificates");
  }
  return fetchTransport;
}
