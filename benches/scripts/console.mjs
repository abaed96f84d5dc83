// Measures the console that a program contains: size, first paint, CPU usage of the server, response times.
//
//   node console.mjs --bin FLOTILLA [--collections 10] [--records 100000] [--seconds 30] [--data FOLDER]
//
// Requires Linux, `chromium` on the PATH, and `npm ci` in client/console. One collection contains all records,
// of which at most 100,000 have a vector. A later run with the same `--data` loads only the missing data.
// Before it measures, the script waits up to `--settle` seconds (default: 600) until the server is idle.
// Prints one JSON line per figure.

import { execSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { get } from "node:http";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { buffer } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";
import { parseArgs } from "node:util";

const PACKAGE = new URL("../../client/console/", import.meta.url);
const { chromium } = createRequire(PACKAGE)("playwright-core");

const BATCH_SIZE = 1_000;
const VECTORS_MAX = 100_000;
const DIMENSIONS = 16;
const TIMEOUT_MS = 300_000;
const TICKS_PER_SECOND = 100;
const RECORDS = "#/collections/big/records";

const { values: options } = parseArgs({
  options: {
    bin: { type: "string", default: "target/release/flotilla" },
    collections: { type: "string", default: "10" },
    records: { type: "string", default: "100000" },
    seconds: { type: "string", default: "30" },
    settle: { type: "string", default: "600" },
    data: { type: "string" },
  },
});

function report(figure, values) {
  console.log(
    JSON.stringify({ figure, ...values }, (_, value) =>
      typeof value === "number" ? Number(value.toFixed(2)) : value,
    ),
  );
}

class Server {
  async start(folder) {
    const listener = createServer().listen(0, "127.0.0.1");
    await once(listener, "listening");
    const { port } = listener.address();
    await once(listener.close(), "close");
    this.url = `http://127.0.0.1:${port}`;
    this.process = spawn(options.bin, ["up", `--data=${folder}`, `--port=${port}`], {
      stdio: ["ignore", "ignore", "pipe"],
      // Only shortens the loading: the measurements do not write.
      env: { FLOTILLA_STORAGE_SYNC: "false", ...process.env },
    });
    this.exit = once(this.process, "exit");
    let log = "";
    this.process.stderr.on("data", (chunk) => (log = (log + chunk).slice(-2_000)));
    while (!(await fetch(`${this.url}/readyz`).catch(() => undefined))?.ok) {
      if (this.process.exitCode !== null || this.process.signalCode !== null) {
        throw new Error(`the server has ended:\n${log}`);
      }
      await setTimeout(200);
    }
  }

  async stop() {
    this.process?.kill();
    await this.exit;
  }

  /** Retries while the server is overloaded. A retried creation can find its own collection. */
  async call(method, request) {
    const message = {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(request),
    };
    const deadline = Date.now() + TIMEOUT_MS;
    for (;;) {
      const response = await fetch(`${this.url}/v1/${method}`, message);
      const body = await response.json();
      if (response.ok || body.error.code === "already_exists") {
        return body;
      }
      if (![429, 503, 504].includes(response.status) || Date.now() > deadline) {
        throw new Error(`${method}: ${body.error.message}`);
      }
      await setTimeout(body.error.retry_after_ms ?? 200);
    }
  }

  /** Returns the usage during the next `seconds`, in percent of one core. */
  async cpuPercent(seconds = Number(options.seconds)) {
    const before = this.#cpuSeconds();
    await setTimeout(seconds * 1000);
    return (100 * (this.#cpuSeconds() - before)) / seconds;
  }

  #cpuSeconds() {
    const fields = readFileSync(`/proc/${this.process.pid}/stat`, "utf8").split(") ").at(-1).split(" ");
    return (Number(fields[11]) + Number(fields[12])) / TICKS_PER_SECOND;
  }
}

function range(length, item) {
  return Array.from({ length }, (_, index) => item(index));
}

async function inParallel(items, concurrency, work) {
  const queue = items.values();
  await Promise.all(
    range(concurrency, async () => {
      for (const item of queue) {
        await work(item);
      }
    }),
  );
}

/** Returns records as columns, which are the cheapest form to encode and to parse. */
function batch(first, total) {
  const keys = range(Math.min(BATCH_SIZE, total - first), (index) => first + index);
  const vectorStep = Math.ceil(total / VECTORS_MAX);
  return {
    key: keys,
    vectors: {
      default: keys.map((key) =>
        key % vectorStep ? null : range(DIMENSIONS, (axis) => Math.sin((key + 1) * (axis + 1) ** 1.5)),
      ),
    },
    payload: {
      title: keys.map((key) => `word${key % 997} word${key % 9_973}`),
      site: keys.map((key) => `site-${key % 23}`),
      price: keys.map((key) => (key * 7_919) % 100_003),
    },
  };
}

async function load(server) {
  const started = Date.now();
  const records = Number(options.records);
  const collections = Number(options.collections);
  const fields = { title: "text", site: "keyword", price: "integer" };
  const vectors = { default: { dims: DIMENSIONS, distance: "cosine" } };
  await server.call("collections/create", { spec: { name: "big", fields, vectors } });
  if ((await server.call("records/count", { collection: "big" })).count < records) {
    const starts = range(Math.ceil(records / BATCH_SIZE), (index) => index * BATCH_SIZE);
    await inParallel(starts, 4, (first) =>
      server.call("records/upsert", { collection: "big", records: batch(first, records) }),
    );
  }
  report("load records", { records, seconds: (Date.now() - started) / 1000 });

  const existing = new Set(
    (await server.call("collections/list", {})).collections.map(({ spec }) => spec.name),
  );
  const names = range(collections - 1, (index) => `small-${index}`).filter((name) => !existing.has(name));
  await inParallel(names, 32, (name) => server.call("collections/create", { spec: { name, partitions: 1 } }));
  report("load all", { collections, seconds: (Date.now() - started) / 1000 });

  const deadline = Date.now() + Number(options.settle) * 1000;
  while (Date.now() < deadline && (await server.cpuPercent(5)) > 10) {
    // Merges and index builds would hide the cost of the console.
  }
}

async function measureSize(server) {
  let bytes = 0;
  for (const name of readdirSync(new URL("dist", PACKAGE))) {
    const url = `${server.url}/dashboard/${name.replace("index.html", "")}`;
    const [response] = await once(get(url, { headers: { "accept-encoding": "gzip" } }), "response");
    if (response.statusCode !== 200) {
      throw new Error(`${url} has the status ${response.statusCode}`);
    }
    bytes += (await buffer(response)).length;
  }
  report("transferred size of all files", { bytes });
}

/** Each page has an empty cache. */
async function openPage(browser, server, route) {
  const page = await browser.newPage({ viewport: { width: 1600, height: 1000 } });
  page.setDefaultTimeout(TIMEOUT_MS);
  await page.addInitScript(instrument);
  await page.goto(`${server.url}/dashboard/${route}`);
  const { shown_ms } = await page.evaluate(() => measure(".table", 0));
  return { page, shown_ms };
}

/** Runs in the page. Measuring there excludes the delays of the browser's remote control. */
function instrument() {
  let pendingCount = 0;
  let taskMsMax = 0;
  const send = fetch;
  window.fetch = (...request) => {
    pendingCount++;
    return send(...request).finally(() => pendingCount--);
  };
  new PerformanceObserver((tasks) => {
    taskMsMax = Math.max(taskMsMax, ...tasks.getEntries().map(({ duration }) => duration));
  }).observe({ type: "longtask" });

  /**
   * `shown_ms` ends when the text at `selector` has changed, and `complete_ms` after the last request, such as
   * that of a facet. `task_ms_max` is the longest time without a reaction to input, or 0 below 50 ms.
   */
  window.measure = async (selector, started = performance.now()) => {
    const before = started ? document.querySelector(selector)?.textContent : undefined;
    taskMsMax = 0;
    let shown_ms;
    let complete_ms = performance.now() - started;
    for (let now = 0; now < complete_ms + 300;) {
      await new Promise(requestAnimationFrame);
      now = performance.now() - started;
      const error = document.querySelector("[role=alert]:not(:empty)")?.textContent;
      if (error || now > 300_000) {
        return { error: error ?? "timeout" };
      }
      if (pendingCount > 0 || shown_ms === undefined) {
        complete_ms = now;
      }
      if ((document.querySelector(selector)?.textContent ?? before) !== before) {
        shown_ms ??= now;
      }
    }
    return { shown_ms, complete_ms, task_ms_max: taskMsMax };
  };
}

async function measureFirstPaint(browser, server) {
  const runs = [];
  for (let run = 0; run < 5; run++) {
    const { page, shown_ms } = await openPage(browser, server, "#/");
    const paint_ms = await page.evaluate(
      () => performance.getEntriesByName("first-contentful-paint")[0].startTime,
    );
    runs.push({ paint_ms, overview_ms: shown_ms });
    await page.close();
  }
  runs.sort((a, b) => a.paint_ms - b.paint_ms);
  report("first contentful paint, median of 5", { ...runs[2], paint_ms_max: runs[4].paint_ms });
}

/** Compares each open page with the idle server before and after it. */
async function measureCpu(browser, server) {
  let before = await server.cpuPercent();
  for (const route of ["#/", "#/collections", RECORDS, "#/ring", "#/operations"]) {
    const { page } = await openPage(browser, server, route);
    const open = await server.cpuPercent();
    await page.close();
    const after = await server.cpuPercent();
    report("server CPU, % of a core", { route, before, open, after, console: open - (before + after) / 2 });
    before = after;
  }
}

function table(label) {
  return `table[aria-label=${label}] tbody`;
}

/** A name, a route to open or an element to click, and the element that shows the result. */
const STEPS = [
  ["list collections", "#/collections", table("Collections")],
  ["find a collection", "#/collections?name=small-7", ".card"],
  ["open records", RECORDS, table("Records")],
  ["next page", "[aria-label='Next page']", table("Records")],
  ["sort", `${RECORDS}?sort=price&order=desc`, table("Records")],
  [
    "filter",
    `${RECORDS}?filter=${encodeURIComponent('site = "site-3" and price > 50000')}`,
    table("Records"),
  ],
  ["schema", "#/collections/big/schema", table("Vectors")],
  ["search by words", "#/collections/big/search?words=word7", "ol[aria-label=Hits]"],
  ["search by example", "#/collections/big/search?like=0", "ol[aria-label=Hits]"],
  ["ring", "#/ring", table("Partitions")],
  ["partition", "a[href^='#/partitions/']", table("Replicas")],
  ["operations", "#/operations", table("Nodes")],
  ["overview", "#/", ".overview-traffic"],
  ["vector map, first picture", "#/collections/big/map", "[class*=map] canvas"],
];

async function measureSteps(browser, server) {
  const { page } = await openPage(browser, server, "#/");
  for (const [name, ...step] of STEPS) {
    const times = await page.evaluate(([target, selector]) => {
      const result = measure(selector);
      if (target.startsWith("#")) {
        location.hash = target;
      } else {
        document.querySelector(target)?.click();
      }
      return result;
    }, step);
    report(name, times);
    if (times.error) {
      process.exitCode = 1;
      await page.evaluate(() => (location.hash = "#/import"));
    }
  }
}

const folder = options.data ?? mkdtempSync(join(tmpdir(), "flotilla-console-"));
const server = new Server();
let browser;
try {
  await server.start(folder);
  await load(server);
  await measureSize(server);
  const executablePath = execSync("command -v chromium", { encoding: "utf8" }).trim();
  browser = await chromium.launch({ executablePath, args: ["--disable-gpu"] });
  await measureFirstPaint(browser, server);
  await measureCpu(browser, server);
  await measureSteps(browser, server);
} finally {
  await browser?.close();
  await server.stop();
  if (!options.data) {
    rmSync(folder, { recursive: true });
  }
}
