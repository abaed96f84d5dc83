// Runs the steps of the shared cases with the installed npm package. `../runner.py` describes the protocol.

import { createRequire } from "node:module";
import { resolve } from "node:path";
import { createInterface } from "node:readline";

const require = createRequire(resolve(process.env.FLOTILLA_NODE_PROJECT, "package.json"));
const { connect, FlotillaError, parseJson, stringifyJson } = require("flotilla-db");

let db;

async function all(items) {
  const list = [];
  for await (const item of items) {
    list.push(item);
  }
  return list;
}

async function first(items) {
  for await (const item of items) {
    return item;
  }
}

async function reconnect({ master, replicas, ...options }) {
  await db?.close();
  const client = connect({
    hosts: { master, replicas },
    apiKey: options.api_key ?? undefined,
    readPreference: options.read_preference,
    timeoutMs: options.timeout_ms,
    attemptTimeoutMs: options.try_timeout_ms,
  });
  db = options.session ? client.session() : client;
}

// The other RPCs have no method of their own, and use `call`.
const METHODS = {
  connect: reconnect,
  "collections/create": async ({ spec: { name, ...spec } }) => (await db.createCollection(name, spec)).name,
  "collections/get": ({ name }) => db.collection(name).info(),
  "collections/list": async () => (await db.collections()).map(({ spec }) => spec.name),
  "collections/list_models": async () => (await db.models()).map(({ name }) => name),
  "collections/update": ({ name, ...change }) => db.collection(name).update(change),
  "collections/update_aliases": ({ changes }) =>
    db.updateAliases(Object.fromEntries(changes.map(({ alias, collection }) => [alias, collection]))),
  "collections/compact": ({ name }) => db.collection(name).compact(),
  "collections/analyze": ({ collection, field, text }) => db.collection(collection).analyze(text, field),
  "collections/delete": ({ name }) => db.deleteCollection(name),
  "collections/branch": async ({ source, name }) => (await db.collection(source).branch(name)).name,
  "collections/rename": ({ name, to }) => db.renameCollection(name, to),
  "collections/promote": ({ name }) => db.collection(name).promote(),
  "collections/undo": ({ name }) => db.collection(name).undo(),
  "collections/history": async ({ name }) =>
    (await db.collection(name).history()).events.map(({ operation }) => operation),
  "collections/changes": async ({ from, collection }) => {
    const keys = [];
    for await (const { record } of db.collection(collection).diff(from)) {
      keys.push(record.key);
    }
    return keys;
  },
  "records/upsert": ({ collection, records, ...rest }) => db.collection(collection).upsert(records, rest),
  "records/get": ({ collection, keys, ...rest }) => db.collection(collection).get(keys, rest),
  "records/delete": ({ collection, keys, filter }) => db.collection(collection).delete(keys ?? { filter }),
  "records/patch": ({ collection, patches, matching }) =>
    matching
      ? db.collection(collection).patchMatching(matching.filter, { set: matching.set })
      : db.collection(collection).patch(patches.patches),
  "records/replace": (messages) => {
    const records = messages.flatMap((message) => message.records);
    return db.collection(messages[0].collection).replace(messages[0].filter, records);
  },
  "records/scan": async ({ collection, ...rest }) =>
    (await all(db.collection(collection).pages(rest))).map((page) => page.records),
  "records/scan_stream": async (request) =>
    (await all(db.stream("records/scan_stream", request))).flatMap((page) => page.records),
  "records/count": ({ collection, filter, read }) =>
    db.collection(collection).count(filter, { postgresLsn: read?.postgres_lsn }),
  "records/aggregate": ({ collection, aggregations }) => db.collection(collection).aggregate(aggregations),
  "records/pipeline": (reads) => all(db.stream("records/pipeline", reads)),
  "search/search": ({ collection, ...rest }) => db.collection(collection).search(rest),
  "search/search_batch": ({ searches }) => db.collection(searches[0].collection).searchBatch(searches),
  "search/neighbors": async ({ collection, ...rest }) =>
    (await all(db.collection(collection).neighbors(rest))).flatMap(({ pairs }) =>
      pairs.map(({ key, neighbor, score }) => [key, neighbor, score]),
    ),
  "search/query": ({ collection, ...rest }) => db.collection(collection).query(rest),
  "cluster/list_syncs": () => db.syncs(),
  "cluster/watch": (request) => first(db.stream("cluster/watch", request)),
  "cluster/verify": (request) => all(db.stream("cluster/verify", request)),
  "backups/read": async (request) => atob((await db.call("backups/read", request)).data).length,
};

async function outcome({ call, with: request }) {
  try {
    const result = await (call in METHODS ? METHODS[call](request) : db.call(call, request));
    return { returns: result ?? null };
  } catch (error) {
    if (!(error instanceof FlotillaError)) {
      throw error;
    }
    const { kind, message, field, metadata, retryAfterMs } = error;
    return { fails: { kind, message, field, limit: metadata.limit, retry_after_ms: retryAfterMs } };
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  console.log(stringifyJson(await outcome(parseJson(line))));
}
