// A real cluster in a temporary folder: three nodes with a backup repository, and a router with API keys.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { mkdtempSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { type Client, connect } from "flotilla-db";

import { ModelEndpoint } from "./model-endpoint";
import { freePort, PROGRAM, Server } from "./server";
import { eventually, TIMEOUT_MS } from "./wait";

const NODE_COUNT = 3;

export class Cluster {
  readonly folder = mkdtempSync(join(tmpdir(), "cluster-"));
  readonly nodes: Server[] = [];
  readonly endpoint = new ModelEndpoint();
  readonly #keysByName = new Map<string, string>();
  readonly keys = {
    admin: this.#writeKey("admin", ["admin"]),
    reader: this.#writeKey("reader", ["read"]),
    limited: this.#writeKey("limited", ["write:articles"]),
  };
  router!: Server;
  /** The address of the API. */
  url!: string;
  /** A client with the role `admin`. */
  db!: Client;
  #seedPort?: number;

  async start(): Promise<void> {
    this.#writeConfiguration(await this.endpoint.start());
    const first = await this.#startNode();
    const others = [await this.#startNode(), await this.#startNode()];
    const nodes = [first, ...others].map((node) => `--node=${node.address}`);
    this.router = new Server(this.folder, await freePort(), ["router", "--config=router.yaml", ...nodes]);
    await this.router.start();
    this.url = this.router.url;
    this.db = connect(this.url, {
      apiKey: this.keys.admin,
      timeoutMs: TIMEOUT_MS,
      attemptTimeoutMs: TIMEOUT_MS,
    });
    await this.waitUntilHealthy();
  }

  /** Starts a further shard node, without replicas. */
  async addNode(): Promise<Server> {
    const node = await this.#startNode();
    await this.waitUntilHealthy();
    return node;
  }

  /** Restarts killed processes, and removes added nodes. */
  async reset(): Promise<void> {
    const servers = [...this.nodes.slice(0, NODE_COUNT), this.router];
    await Promise.all(servers.map((server) => server.start()));
    await eventually(() => this.db.call("cluster/control", { control: "resume" }));
    for (const node of this.nodes.splice(NODE_COUNT)) {
      await this.#removeNode(node).finally(() => node.kill());
    }
    await this.waitUntilHealthy();
    servers.forEach((server) => assert.doesNotMatch(server.log, /panicked/));
  }

  async waitUntilHealthy(): Promise<void> {
    await eventually(async () => {
      const { placement } = await this.db.call("cluster/describe");
      assert.equal(placement?.meta.length, NODE_COUNT);
      for (const node of this.nodes) {
        node.id = Number(placement.nodes.find(({ address }) => address === node.address)!.id);
      }
      assert.deepEqual((await this.db.call("cluster/nodes")).problems, []);
    });
  }

  /** Returns a new key as soon as the router accepts it. */
  async createKey(name: string, ...grants: string[]): Promise<string> {
    const key = this.#writeKey(name, grants);
    await eventually(async () => assert(await this.#accepts(key)));
    return key;
  }

  async revokeKey(name: string): Promise<void> {
    this.#changeKeys("revoke", name);
    await eventually(async () => assert(!(await this.#accepts(this.#keysByName.get(name)))));
  }

  async stop(): Promise<void> {
    await this.db?.close();
    await Promise.all([this.router?.kill(), ...this.nodes.map((node) => node.kill())]);
    this.endpoint.stop();
  }

  #writeConfiguration(models: object): void {
    writeFileSync(join(this.folder, "cluster.key"), randomUUID(), { mode: 0o600 });
    const security = { cluster_key_file: "cluster.key" };
    const node = {
      security,
      models,
      // Only the tests move replicas.
      cluster: { auto_balance: false, heal_after_seconds: 0 },
      storage: { sync: false, reserve_bytes: 0 },
      backup: { to: join(this.folder, "backups"), interval_seconds: 0 },
    };
    const router = {
      security: { ...security, api_keys_file: "keys.json" },
      models,
    };
    // JSON is valid YAML.
    writeFileSync(join(this.folder, "node.yaml"), JSON.stringify(node));
    writeFileSync(join(this.folder, "router.yaml"), JSON.stringify(router));
  }

  async #startNode(): Promise<Server> {
    const ordinal = this.nodes.length;
    const peerPort = await freePort();
    const node = new Server(this.folder, await freePort(), [
      "node",
      "--config=node.yaml",
      `--data=node-${peerPort}`,
      `--peer-port=${peerPort}`,
      `--shard-id=${ordinal}`,
      `--zone=zone-${"abcdef"[ordinal]}`,
      ...(this.#seedPort ? [`--seed=127.0.0.1:${this.#seedPort}`] : ["--bootstrap"]),
    ]);
    this.#seedPort ??= peerPort;
    this.nodes.push(node);
    await node.start();
    return node;
  }

  async #removeNode({ id }: Server): Promise<void> {
    await eventually(async () => {
      const { placement } = await this.db.call("cluster/describe");
      if (placement?.nodes.some((node) => node.id === id)) {
        await this.db.call("cluster/apply", { plan: { drain: id } });
        await this.db.call("cluster/apply", { plan: { remove: id } });
      }
    });
  }

  #writeKey(name: string, grants: string[]): string {
    const key = this.#changeKeys("create", `--name=${name}`, ...grants.map((grant) => `--grant=${grant}`));
    this.#keysByName.set(name, key);
    return key;
  }

  #changeKeys(...command: string[]): string {
    const options = { cwd: this.folder, env: {}, encoding: "utf8", stdio: "pipe" } as const;
    return execFileSync(PROGRAM, ["keys", ...command, "--file=keys.json"], options).trim();
  }

  #accepts(apiKey?: string): Promise<boolean> {
    return connect(this.url, { apiKey })
      .collections()
      .then(
        () => true,
        (error) => error.code !== "unauthenticated",
      );
  }
}
