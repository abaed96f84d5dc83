// The client: collections, aliases, sessions, and calls of any RPC.

import { Collection } from "./collection.js";
import { Connection } from "./connection.js";
import { Dispatcher } from "./dispatcher.js";
import { hasEmbedding } from "./embeddings.js";
import { describe, FlotillaError, invalid } from "./error.js";
import type * as v1 from "./generated/messages.js";
import { parseHosts } from "./hosts.js";
import type { RequestOf, ResponseOf, StreamMethod, UnaryMethod } from "./methods.js";
import {
  type CallOptions,
  checkObject,
  checkOptions,
  CLIENT_OPTIONS,
  type ConnectOptions,
  type Hosts,
  splitOptions,
  type TlsOptions,
  type MessageOptions,
} from "./options.js";
import type { Transport } from "./transport.js";
import type { CreateOptions, Payload } from "./types.js";

declare global {
  // For projects without the library `esnext.disposable`.
  interface SymbolConstructor {
    readonly asyncDispose: unique symbol;
  }
}

/** An address, several addresses by role, or an object with `hosts` and options. */
export type Target = string | Hosts | ({ hosts: Hosts } & ConnectOptions);

/** The result of `open` and `connect`. All methods reject with a {@link FlotillaError}. */
export class Client {
  readonly #dispatcher: Dispatcher;

  /** @internal */
  constructor(dispatcher: Dispatcher) {
    this.#dispatcher = dispatcher;
  }

  /** Returns a collection or an alias, without checking that it exists. */
  collection<P extends object = Payload>(name: string): Collection<P> {
    if (typeof name !== "string" || name === "") {
      throw invalid("name", `must be the name of a collection, got ${describe(name)}`);
    }
    return new Collection(this.#dispatcher, name);
  }

  /** Creates an empty collection. Fails with the code `already_exists`, unless `existOk` applies. */
  async createCollection<P extends object = Payload>(
    name: string,
    options: CreateOptions = {},
  ): Promise<Collection<P>> {
    const [{ existOk, ...spec }, callOptions] = splitOptions(options);
    const collection = this.collection<P>(name);
    try {
      await this.call("collections/create", { spec: { ...spec, name } }, callOptions);
      return new Collection(this.#dispatcher, name, hasEmbedding(spec.vectors));
    } catch (error) {
      if (!(existOk && error instanceof FlotillaError && error.code === "already_exists")) {
        throw error;
      }
      const info = await collection.info(callOptions);
      checkSchema(spec, info.collection!.spec!);
      return collection;
    }
  }

  /** Returns all collections that the caller may read, ordered by name. */
  async collections(options?: CallOptions): Promise<v1.Collection[]> {
    return (await this.call("collections/list", {}, options)).collections;
  }

  /** Returns the models that the server allows for embeddings and reranking, ordered by name. */
  async models(options?: CallOptions): Promise<v1.ModelInfo[]> {
    return (await this.call("collections/list_models", {}, options)).models;
  }

  /** Deletes a collection with all its records and aliases. */
  async deleteCollection(name: string, options?: CallOptions): Promise<void> {
    await this.call("collections/delete", { name }, options);
  }

  /** Returns the name of the collection of each alias. */
  async aliases(options?: CallOptions): Promise<Record<string, string>> {
    return (await this.call("collections/list", {}, options)).aliases;
  }

  /** Sets the collection of each of these aliases atomically. `null` removes an alias. */
  async updateAliases(aliases: Record<string, string | null>, options?: CallOptions): Promise<void> {
    checkObject("aliases", aliases);
    const changes = Object.entries(aliases).map(([alias, collection]) =>
      collection === null ? { alias, remove: true } : { alias, collection },
    );
    await this.call("collections/update_aliases", { changes }, options);
  }

  /**
   * Calls any RPC with one response, with the same retries, request ids and read options as other methods.
   * For an RPC with a stream of requests, `request` is an iterable of messages.
   */
  call<M extends UnaryMethod>(
    method: M,
    request?: RequestOf<M>,
    options: MessageOptions = {},
  ): Promise<ResponseOf<M>> {
    return this.#dispatcher.call(method, request ?? {}, options);
  }

  /** Calls any RPC with a stream of responses, without retries. Leaving the loop ends the call. */
  stream<M extends StreamMethod>(
    method: M,
    request?: RequestOf<M>,
    options: MessageOptions = {},
  ): AsyncGenerator<ResponseOf<M>, void> {
    return this.#dispatcher.stream(method, request ?? {}, options);
  }

  /**
   * Returns a client that remembers the commit tokens of its writes, so that its reads see them on any
   * replica. It shares the connections of this client, and needs no `close`.
   */
  session(): Client {
    return new Client(this.#dispatcher.withSession());
  }

  /**
   * Ends the running calls of this client and of its sessions. The last user of an opened folder also waits
   * until the server has stopped. Idempotent.
   */
  close(): Promise<void> {
    return this.#dispatcher.connection.close();
  }

  /** Closes the client at the end of a block with `await using`. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

/** @internal */
export function connectWith(
  createTransport: (tls?: TlsOptions) => Transport,
  target: Target,
  options: ConnectOptions,
): Client {
  if (target && typeof target === "object" && "hosts" in target) {
    const { hosts, ...more } = target;
    return connectWith(createTransport, hosts, { ...more, ...options });
  }
  checkOptions(options, [...CLIENT_OPTIONS, "apiKey", "tls"]);
  const hosts = parseHosts(target, options.tls !== undefined);
  const connection = new Connection(hosts, createTransport(options.tls), options.apiKey);
  return new Client(new Dispatcher(connection, options));
}

/** Compares the parts of a schema that determine the meaning of data and queries. */
function checkSchema(requested: v1.CollectionSpecInput, existing: v1.CollectionSpec): void {
  function compare(field: string, wanted: unknown, found: unknown): void {
    if (wanted !== undefined && wanted !== found) {
      const message = `collection ${existing.name} exists, but its ${field} is ${found ?? "missing"} instead of ${wanted}`;
      throw new FlotillaError("already_exists", message, { field });
    }
  }
  for (const [name, vector] of Object.entries(requested.vectors ?? {})) {
    for (const part of ["dims", "distance", "kind", "datatype"] as const) {
      compare(`vectors.${name}.${part}`, vector[part], existing.vectors[name]?.[part]);
    }
    for (const part of ["model", "fields", "query_prefix", "passage_prefix"] as const) {
      const found = existing.vectors[name]?.embedding?.[part];
      compare(`vectors.${name}.embedding.${part}`, vector.embedding?.[part]?.toString(), found?.toString());
    }
  }
  for (const part of ["fields", "languages"] as const) {
    for (const [name, value] of Object.entries(requested[part] ?? {})) {
      compare(`${part}.${name}`, value, existing[part][name]);
    }
  }
  for (const [name, analyzer] of Object.entries(requested.analyzers ?? {})) {
    compare(`analyzers.${name}.code`, analyzer.code, existing.analyzers[name]?.code ?? false);
  }
}
