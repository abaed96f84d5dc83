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
/** Idle connections of a pool do not keep the process alive. */
const POOL = { keepAlive: true, maxSockets: 64 };

export class NodeTransport implements Transport {
  readonly #httpAgent = new http.Agent(POOL);
  readonly #httpsAgent = new https.Agent(POOL);
  readonly #options: { socketPath?: string; secureContext?: SecureContext };

  constructor({ socketPath, tls }: { socketPath?: string; tls?: TlsOptions }) {
    this.#options = { socketPath, secureContext: tls && secureContext(tls) };
  }

  send({ url, headers, body, signal, isRetryable }: HttpRequest): Promise<HttpResponse> {
    const usesTls = url.startsWith("https:");
    const agent = isRetryable && (usesTls ? this.#httpsAgent : this.#httpAgent);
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

  async close(): Promise<void> {
    this.#httpAgent.destroy();
    this.#httpsAgent.destroy();
  }
}

function whenConnected(request: http.ClientRequest, callback: () => void): void {
  request.once("socket", (socket) => {
    // The connection to a Unix socket can be complete already, like one from the pool.
    if (!socket.connecting) {
      return callback();
    }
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
