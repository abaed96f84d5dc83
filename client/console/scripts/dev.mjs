// Usage: npm run dev -- [--server http://127.0.0.1:15002] [--port 5173]

import { parseArgs } from "node:util";

import { serve } from "./serve.mjs";

const { values } = parseArgs({
  options: {
    server: { type: "string", default: "http://127.0.0.1:15002" },
    port: { type: "string", default: "5173" },
  },
});
const { url } = await serve({ server: values.server, port: Number(values.port) });
console.log(`The console for ${values.server} is at ${url}`);
