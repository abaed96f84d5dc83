// A development server: rebuilds the console on each page load, and forwards API calls to a Flotilla server.

import { once } from "node:events";
import http from "node:http";
import https from "node:https";
import { extname } from "node:path";
import { pipeline } from "node:stream";

import { bundle } from "./bundle.mjs";

/** Equal to the policy of the Flotilla server. */
const POLICY =
  "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; " +
  "worker-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const TYPES = { ".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml" };

/** Listens on the loopback address. Returns the `url` of the console. */
export async function serve({ server, port, rebuilds = true }) {
  let files;
  const listener = http.createServer(async (request, response) => {
    const [path] = request.url.split("?");
    if (/^\/(v1|documents|tables)\//.test(path)) {
      return forward(server, request, response);
    }
    if (!path.startsWith("/dashboard/")) {
      return response.writeHead(302, { location: "/dashboard/" }).end();
    }
    const name = path.slice("/dashboard/".length) || "index.html";
    if ((rebuilds && name === "index.html") || !files) {
      files = bundle({ minify: false });
    }
    try {
      const content = (await files).get(name);
      response.writeHead(content ? 200 : 404, {
        "content-type": `${TYPES[extname(name)] ?? "text/plain"}; charset=utf-8`,
        "content-security-policy": POLICY,
        "cache-control": "no-store",
      });
      response.end(content);
    } catch (error) {
      response.writeHead(500, { "content-type": "text/plain" }).end(error.message);
    }
  });
  await once(listener.listen(port, "127.0.0.1"), "listening");
  return {
    url: `http://127.0.0.1:${listener.address().port}/dashboard/`,
    close() {
      listener.close();
      listener.closeAllConnections();
    },
  };
}

/** Keeps the headers Host and Origin, so that the server's checks of them still apply. */
function forward(server, request, response) {
  const url = new URL(request.url, server);
  const { method, headers } = request;
  const upstream = (url.protocol === "https:" ? https : http).request(url, { method, headers }, (reply) => {
    pipeline(reply, response.writeHead(reply.statusCode, reply.headers), () => {});
  });
  upstream.on("error", () => response.destroy());
  response.on("close", () => upstream.destroy());
  request.pipe(upstream);
}
