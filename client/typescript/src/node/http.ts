// The transport for Node.js. Unlike `fetch`, it supports Unix sockets and client certificates, and detects
// that a request was not sent.

import * as http from "node:http";
import * as https from "node:https";
import { pipeline } from "node:stream/promises";
import { createSecureContext, type SecureContext, type TLSSocket } from "node:tls";

import { FlotillaError, invalid, NOT_SENT } from "../error.js";
import { checkNames, type TlsOptions } from "../options.js";
import type { HttpRequest, HttpResponse, Transport } from "../transport.js";

const CONNECT_TIMEOUT_MS = 5_000;
/** Per host and pool. Further requests wait. Idle connections do not keep the process alive. */
const SOCKETS_MAX = 64;
/** After this time without data, TCP detects a failed machine of the server, also behind a load balancer. */
const KEEP_ALIVE_MS = 1_000;

export class NodeTransport implements Transport {
  readonly #httpPools = pools(http.Agent);
  readonly #httpsPools = pools(https.Agent);
  readonly #options: { socketPath?: string; secureContext?: SecureContext };

  constructor({ socketPath, tls }: { socketPath?: string; tls?: TlsOptions }) {
    this.#options = { socketPath, secureContext: tls && secureContext(tls) };
  }

  send({ url, headers, body, signal, isRetryable, isResponseStream }: HttpRequest): Promise<HttpResponse> {
    const usesTls = url.startsWith("https:");
    const { lasting, fresh } = usesTls ? this.#httpsPools : this.#httpPools;
    // In a pool, a stream could block the calls that its reader makes.
    const agent = !isResponseStream && (isRetryable ? lasting : fresh);
    const options = { ...this.#options, method: "POST", headers, signal, agent };
    const request = (usesTls ? https : http).request(url, options);
    return new Promise((resolve, reject) => {
      let isSent = false;
      // Until then, the body remains available for another host.
      whenConnected(request, () => {
        isSent = true;
        if (typeof body === "string") {
          request.end(body);
        } else {
          pipeline(body, request).catch(reject);
        }
      });
      request.on("response", (response) => {
        resolve({ status: response.statusCode!, chunks: response.setEncoding("utf8") });
      });
      request.on("error", (cause: NodeJS.ErrnoException) => {
        const address = this.#options.socketPath ?? new URL(url).origin;
        const detail = cause.message.trim() || cause.code;
        if (isTlsRejection(request, cause)) {
          const message = `cannot connect to ${address}: ${detail}`;
          reject(new FlotillaError("invalid_argument", message, { reason: NOT_SENT, cause }));
        } else if (isSent) {
          reject(cause);
        } else {
          const message = `no server answers at ${address}: ${detail}`;
          reject(new FlotillaError("unavailable", message, { reason: NOT_SENT, cause }));
        }
      });
    });
  }

  isSilent(url: string, signal: AbortSignal): Promise<boolean> {
    return new Promise((resolve) => {
      const request = (url.startsWith("https:") ? https : http).get(url, {
        ...this.#options,
        signal,
        agent: false,
      });
      request.on("socket", (socket) => socket.unref());
      request.on("response", (response) => {
        response.destroy();
        resolve(false);
      });
      // A refusal proves nothing: a server that shuts down still finishes its calls.
      request.on("error", ({ code }: NodeJS.ErrnoException) => {
        resolve(signal.aborted || ["EHOSTUNREACH", "ENETUNREACH", "ETIMEDOUT"].includes(code ?? ""));
      });
    });
  }

  async close(): Promise<void> {
    [this.#httpPools, this.#httpsPools].flatMap(Object.values).forEach((agent) => agent.destroy());
  }
}

function pools(Agent: typeof http.Agent): { lasting: http.Agent; fresh: http.Agent } {
  return {
    lasting: new Agent({ keepAlive: true, maxSockets: SOCKETS_MAX }),
    fresh: new Agent({ maxSockets: SOCKETS_MAX }),
  };
}

function whenConnected(request: http.ClientRequest, callback: () => void): void {
  request.once("socket", (socket) => {
    // The connection to a Unix socket can be complete already, like one from the pool.
    if (!socket.connecting) {
      return callback();
    }
    socket.setKeepAlive(true, KEEP_ALIVE_MS);
    const timer = setTimeout(
      () => request.destroy(new Error(`no connection within ${CONNECT_TIMEOUT_MS} ms`)),
      CONNECT_TIMEOUT_MS,
    );
    socket.once("close", () => clearTimeout(timer));
    socket.once(request.protocol === "https:" ? "secureConnect" : "connect", () => {
      clearTimeout(timer);
      callback();
    });
  });
}

/** Returns whether one side rejected the certificate or the protocol of the other. Retries do not help. */
function isTlsRejection(request: http.ClientRequest, error: NodeJS.ErrnoException): boolean {
  const socket = request.socket as TLSSocket | null;
  return (
    Boolean(socket?.authorizationError) ||
    /^ERR_SSL_.*(CERTIFICATE|UNKNOWN_CA|VERSION|TOO_LONG)/.test(error.code ?? "")
  );
}

function secureContext(tls: TlsOptions): SecureContext {
  checkNames("tls", tls, ["ca", "cert", "key"]);
  for (const [name, pem] of Object.entries(tls)) {
    if (pem !== undefined && !pem.includes("-----BEGIN")) {
      throw invalid(`tls.${name}`, "must be the contents of a PEM file");
    }
  }
  return createSecureContext(tls);
}
