// The client: collections, aliases, sessions, and calls of any RPC.

import { Collection } from "./collection.js";
import type { CommandLine, CommandResult, ImportOptions, ImportReport, RunCommand } from "./commands.js";
import { Connection } from "./connection.js";
import { Dispatcher } from "./dispatcher.js";
import { describe, FlotillaError, invalid } from "./error.js";
import type * as v1 from "./generated/messages.js";
import { parseHosts } from "./hosts.js";
import type { IngestOptions, IngestReport } from "./ingest.js";
import type { RequestOf, ResponseOf, StreamMethod, UnaryMethod } from "./methods.js";
import {
  type CallOptions,
  checkNames,
  checkObject,
  checkOptions,
  CLIENT_OPTIONS,
  type ConnectOptions,
  type Hosts,
  splitOptions,
  type TlsOptions,
  type MessageOptions,
} from "./options.js";
import { expandSpec } from "./short-forms.js";
import type { Transport } from "./transport.js";
import type { CreateOptions, DeleteOptions, Payload } from "./types.js";

const LIST_PAGE_SIZE = 1_000;

declare global {
  // For projects without the library `esnext.disposable`.
  interface SymbolConstructor {
    readonly asyncDispose: unique symbol;
  }
}

/** An address, several addresses by role, or an object with `hosts` and options. */
export type Target = string | Hosts | ({ hosts: Hosts } & ConnectOptions);

/** How other clients reach the server. */
interface ServerAccess {
  readonly url: string;
  readonly apiKey?: string;
  console?(browser: boolean): string;
  readonly run?: RunCommand;
}

/** The result of `open` and `connect`. All methods reject with a {@link FlotillaError}. */
export class Client {
  readonly #dispatcher: Dispatcher;
  readonly #access: ServerAccess;

  /** @internal */
  constructor(dispatcher: Dispatcher, access: ServerAccess) {
    this.#dispatcher = dispatcher;
    this.#access = access;
  }

  /**
   * The address for other clients, which also need {@link apiKey}. For an opened folder, the first use opens
   * a port on 127.0.0.1, until its server stops.
   */
  get url(): string {
    return this.#access.url;
  }

  /** The key for {@link url}. That of an opened folder grants all rights, until its server stops. */
  get apiKey(): string | undefined {
    return this.#access.apiKey;
  }

  /**
   * Shows the console of an opened folder in a browser, unless `browser` is false. Returns its link, which
   * contains {@link apiKey}. The console works while the folder is open.
   */
  async console(options: { browser?: boolean } = {}): Promise<string> {
    checkNames("options", options, ["browser"]);
    if (!this.#access.console) {
      throw invalid("console", `requires open(); this server has it at ${this.url}/dashboard/`);
    }
    return this.#access.console(options.browser ?? true);
  }

  /**
   * Stores the Markdown, text, HTML, PDF, DOCX and source files of a folder, with `flotilla ingest`. A later
   * call writes only the changes, removes deleted files, and continues after an interruption. Only on Node.js.
   * It uses only the first address of the client.
   */
  async ingest(folder: string, options: IngestOptions = {}): Promise<IngestReport> {
    checkNames("options", options, ["collection", "model", "fields", "encoding", "onProgress", "signal"]);
    const { fields = {}, onProgress, signal, ...rest } = options;
    const field = Object.entries(fields).map(([name, value]) => `${name}=${JSON.stringify(value)}`);
    const line = { command: "ingest", options: { ...rest, field }, operands: [folder], onProgress, signal };
    const { status, report, reason } = await this.#run(line);
    // 3: the report names skipped or incomplete files.
    if (status !== 0 && status !== 3) {
      // Errors about an argument start with its flag, or name the folder.
      const code = /^(--|error: |cannot read the folder)/.test(reason) ? "invalid_argument" : "unavailable";
      throw new FlotillaError(code, reason.replace(/^--/, ""));
    }
    return JSON.parse(report);
  }

  /**
   * Imports a file or a folder of CSV, workbooks, JSON or Parquet, with `flotilla import`. An invalid file
   * changes nothing. Only on Node.js.
   */
  async importFile(path: string, collection: string, options: ImportOptions = {}): Promise<ImportReport> {
    const { onProgress, signal, ...rest } = options;
    const line = { command: "import", options: { ...rest, collection, records: path }, onProgress, signal };
    const { status, report, reason, messages } = await this.#run(line);
    if (status !== 0) {
      // Other errors precede the first write.
      throw new FlotillaError(reason.includes("stopped") ? "unavailable" : "invalid_argument", reason);
    }
    return { guessed_encodings: {}, ...JSON.parse(report.trim().split("\n").at(-1)!), messages };
  }

  async #run(line: CommandLine): Promise<CommandResult> {
    if (!this.#access.run) {
      throw new FlotillaError("unimplemented", `${line.command} requires Node.js`);
    }
    // This call checks the credentials, and that the client is open.
    await this.call("collections/list_models", {}, { signal: line.signal });
    return this.#access.run(line);
  }

  /** Returns a collection, an alias or `NAME@MOMENT`, without checking that it exists. */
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
    const [{ existOk, ...schema }, callOptions] = splitOptions(options);
    const spec = expandSpec(schema);
    const request = { spec: { ...spec, name: this.collection(name).name }, exist_ok: existOk || undefined };
    const { collection } = await this.call("collections/create", request, callOptions);
    return new Collection(this.#dispatcher, name, collection?.spec?.vectors);
  }

  /** Returns all collections with this prefix that the caller may read, ordered by name. */
  async collections(options: CallOptions & { prefix?: string } = {}): Promise<v1.Collection[]> {
    checkObject("options", options);
    const { prefix, ...rest } = options;
    return (await this.#listPages(prefix ? { prefix } : {}, rest)).flatMap((page) => page.collections);
  }

  async #listPages(filter: { prefix?: string }, options?: CallOptions) {
    const pages: v1.ListCollectionsResponse[] = [];
    let after = "";
    do {
      const request = { ...filter, after, page_size: LIST_PAGE_SIZE };
      const page = await this.call("collections/list", request, options);
      pages.push(page);
      after = page.next_after;
    } while (after);
    return pages;
  }

  /** Returns the models that the server allows for embeddings and reranking, ordered by name. */
  async models(options?: CallOptions): Promise<v1.ModelInfo[]> {
    return (await this.call("collections/list_models", {}, options)).models;
  }

  /** Returns the syncs from PostgreSQL, ordered by name. Requires the admin role for the whole cluster. */
  async syncs(options?: CallOptions): Promise<v1.TableSync[]> {
    return (await this.call("cluster/list_syncs", {}, options)).syncs;
  }

  /**
   * Deletes a collection with all its records and aliases. Unless it is `permanent`,
   * {@link Collection.undo} brings it back until its history ends.
   */
  async deleteCollection(name: string, options: DeleteOptions = {}): Promise<void> {
    const [fields, callOptions] = splitOptions(options);
    const { pending } = await this.call("collections/delete", { ...fields, name }, callOptions);
    if (pending.length > 0) {
      throw new FlotillaError("failed_precondition", `deleted, but not erased yet: ${pending.join("; ")}`);
    }
  }

  /** Gives a collection an unused name. Its aliases and its history follow it. */
  async renameCollection(name: string, to: string, options?: CallOptions): Promise<void> {
    await this.call("collections/rename", { name, to }, options);
  }

  /** Returns the name of the collection of each alias. */
  async aliases(options?: CallOptions): Promise<Record<string, string>> {
    const pages = await this.#listPages({}, options);
    return Object.fromEntries(pages.flatMap((page) => Object.entries(page.aliases)));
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
    return new Client(this.#dispatcher.withSession(), this.#access);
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
  createRunner?: (url: string, options: ConnectOptions) => RunCommand,
): Client {
  if (target && typeof target === "object" && "hosts" in target) {
    const { hosts, ...more } = target;
    return connectWith(createTransport, hosts, { ...more, ...options }, createRunner);
  }
  checkOptions(options, [...CLIENT_OPTIONS, "apiKey", "tls"]);
  const hosts = parseHosts(target, options.tls !== undefined);
  const connection = new Connection(hosts, createTransport(options.tls), options.apiKey);
  const { url } = hosts[0]!;
  const access = { url, apiKey: options.apiKey, run: createRunner?.(url, options) };
  return new Client(new Dispatcher(connection, options), access);
}
