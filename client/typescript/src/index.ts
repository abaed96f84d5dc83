// The entry point for Node.js.

import { resolve } from "node:path";

import { Client, connectWith, type Target } from "./client.js";
import { Connection } from "./connection.js";
import { Dispatcher } from "./dispatcher.js";
import { describe, invalid } from "./error.js";
import { Host } from "./hosts.js";
import { NodeTransport } from "./node/http.js";
import { remoteIngest } from "./node/ingest.js";
import { FolderServer } from "./node/server.js";
import { checkOptions, CLIENT_OPTIONS, type ConnectOptions, type OpenOptions } from "./options.js";
import type { Transport } from "./transport.js";

export * from "./common.js";

/**
 * Creates a client for a running server or cluster. The first call establishes the connection.
 *
 * @throws {@link FlotillaError} if an address or an option is invalid.
 */
export function connect(target: Target, options: ConnectOptions = {}): Client {
  return connectWith((tls) => new NodeTransport({ tls }), target, options, remoteIngest);
}

/**
 * Opens a data folder, and creates it if it is missing. Starts a private server for the folder, unless one
 * runs already. The server stops with its last user. Only on Node.js.
 *
 * @throws {@link FlotillaError} if the server cannot start, for example with a folder of a newer version.
 */
export async function open(folder: string, options: OpenOptions = {}): Promise<Client> {
  if (typeof folder !== "string" || folder === "" || folder.includes("://")) {
    throw invalid("folder", `must be a path, got ${describe(folder)}; use connect() for an address`);
  }
  checkOptions(options, [...CLIENT_OPTIONS, "models", "config", "signal"]);
  const server = new FolderServer(resolve(folder), options);
  const { socket, url = "http://localhost", api_key } = await server.ready(options.signal);
  const http = new NodeTransport({ socketPath: socket });
  const transport: Transport = {
    send: (request) => http.send(request),
    isSilent: (url, signal) => http.isSilent(url, signal),
    close: () => http.close().then(() => server.close()),
  };
  const connection = new Connection([new Host(url, "master")], transport, api_key);
  void server.ended.then((reason) => connection.fail(`open ${server.folder} again: ${reason}`));
  return new Client(new Dispatcher(connection, options), server);
}
