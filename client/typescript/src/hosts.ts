// The addresses of the routers, and the order in which the client tries them.

import { describe, invalid } from "./error.js";
import { checkNames, type Hosts, type ReadPreference } from "./options.js";

/** How long a failed host stays at the end of the order. */
const PENALTY_MS = 2_000;
/** Weight of the newest sample in the moving average of the latency. */
const LATENCY_SMOOTHING = 0.2;
/** The number of consecutive calls to one of several equal hosts. */
const CALLS_PER_TURN = 8;
/** Port of an address that has neither a scheme nor a port: that of `flotilla up`. */
const PORT_DEFAULT = "15002";

export class Host {
  #failedAt = -Infinity;
  #latencyMs = 0;

  constructor(
    readonly url: string,
    readonly role: "master" | "replica",
  ) {}

  recordSuccess(latencyMs: number): void {
    this.#failedAt = -Infinity;
    this.#latencyMs ||= latencyMs;
    this.#latencyMs += (latencyMs - this.#latencyMs) * LATENCY_SMOOTHING;
  }

  recordFailure(): void {
    this.#failedAt = performance.now();
  }

  /** Returns the hosts in the order in which the call with this number tries them. Equal ones take turns. */
  static order(hosts: Host[], preference: ReadPreference, call: number): Host[] {
    const now = performance.now();
    const ranks = hosts.map((host) => ({
      host,
      penalty: Number(now - host.#failedAt < PENALTY_MS),
      cost:
        preference === "nearest"
          ? host.#latencyMs
          : Number(preference !== "balanced" && host.role !== preference),
    }));
    const best = ranks.sort((a, b) => a.penalty - b.penalty || a.cost - b.cost)[0]!;
    const equals = ranks.filter(({ penalty, cost }) => penalty === best.penalty && cost === best.cost);
    const first = ranks.splice(Math.floor(call / CALLS_PER_TURN) % equals.length, 1);
    return [...first, ...ranks].map(({ host }) => host);
  }
}

export function parseHosts(target: string | Hosts, usesTls: boolean): Host[] {
  const roles = typeof target === "string" ? { master: target } : target;
  checkNames("hosts", roles, ["master", "replicas"]);
  const hosts = [
    ...[roles.master ?? []].flat().map((address) => new Host(completeUrl(address, usesTls), "master")),
    ...[roles.replicas ?? []].flat().map((address) => new Host(completeUrl(address, usesTls), "replica")),
  ];
  if (hosts.length === 0) {
    throw invalid("hosts", "must contain at least one address");
  }
  return hosts;
}

/** Returns the URL of an address that may lack the scheme and the port. Keeps a path, for a reverse proxy. */
function completeUrl(address: string, usesTls: boolean): string {
  const isBare = typeof address === "string" && /^[\w[][^/]*\/?$/.test(address);
  const text = isBare ? `${usesTls ? "https" : "http"}://${address}` : address;
  if (!/^https?:\/\/[^@?#]+$/i.test(text) || !URL.canParse(text)) {
    throw invalid(
      "hosts",
      `must be host:port, http://host:port or https://host:port, got ${describe(address)}`,
    );
  }
  const url = new URL(text);
  if (usesTls && url.protocol !== "https:") {
    throw invalid("hosts", `must use https with the option tls, got ${describe(address)}`);
  }
  if (isBare && !/:\d+\/?$/.test(address)) {
    url.port = PORT_DEFAULT;
  }
  return url.href.replace(/\/$/, "");
}
