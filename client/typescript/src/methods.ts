// The types of all RPCs, and the rule by which the client sends each one.

import type { Methods } from "./generated/methods.js";

/** The name of an RPC, such as `cluster/status`. */
export type Method = keyof Methods;
/** An RPC that returns a stream. */
export type StreamMethod = { [M in Method]: Methods[M]["isResponseStream"] extends true ? M : never }[Method];
/** An RPC that returns one message. */
export type UnaryMethod = Exclude<Method, StreamMethod>;
/** An array, a generator, a stream, or any other source of items except a string. */
export type Items<T> = (Iterable<T> & object) | AsyncIterable<T>;
export type RequestOf<M extends Method> = Methods[M]["isRequestStream"] extends true
  ? Items<Methods[M]["request"]>
  : Methods[M]["request"];
export type ResponseOf<M extends Method> = Methods[M]["response"];

/**
 * - read: has read options, and is retried unless it is a stream.
 * - write: returns commit tokens, and is retried with a request id unless it is a stream.
 * - idempotent: is retried unless it is a stream.
 * - once: is sent to another host only if it never left this process.
 */
export const RULES: Record<Method, "read" | "write" | "idempotent" | "once"> = {
  "backups/commit": "idempotent",
  "backups/create": "once",
  "backups/cut": "idempotent",
  "backups/describe": "idempotent",
  "backups/jobs": "idempotent",
  "backups/keep": "idempotent",
  "backups/list": "idempotent",
  "backups/read": "idempotent",
  "backups/restore": "once",
  "backups/stage": "idempotent",
  "cluster/apply": "once",
  "cluster/cancel_request": "once",
  "cluster/control": "once",
  "cluster/create_key": "once",
  "cluster/describe": "idempotent",
  "cluster/identify": "idempotent",
  "cluster/list_keys": "idempotent",
  "cluster/list_requests": "idempotent",
  "cluster/list_syncs": "idempotent",
  "cluster/moves": "idempotent",
  "cluster/nodes": "idempotent",
  "cluster/operate": "idempotent",
  "cluster/partitions": "idempotent",
  "cluster/plan": "idempotent",
  "cluster/revoke_key": "idempotent",
  "cluster/scale": "once",
  "cluster/status": "idempotent",
  "cluster/summary": "idempotent",
  "cluster/update_sync": "once",
  "cluster/usage": "idempotent",
  "cluster/verify": "once",
  "cluster/watch": "idempotent",
  "collections/analyze": "idempotent",
  "collections/branch": "once",
  "collections/changes": "idempotent",
  "collections/compact": "once",
  "collections/create": "once",
  "collections/delete": "once",
  "collections/get": "idempotent",
  "collections/history": "idempotent",
  "collections/list": "idempotent",
  "collections/list_models": "idempotent",
  "collections/promote": "once",
  "collections/rename": "once",
  "collections/undo": "once",
  "collections/update": "once",
  "collections/update_aliases": "once",
  "records/aggregate": "read",
  "records/count": "read",
  "records/delete": "write",
  "records/get": "read",
  "records/patch": "write",
  "records/pipeline": "read",
  "records/plan_scan": "read",
  "records/replace": "write",
  "records/scan": "read",
  "records/scan_stream": "read",
  "records/upsert": "write",
  "records/upsert_stream": "write",
  "search/neighbors": "read",
  "search/query": "read",
  "search/search": "read",
  "search/search_batch": "read",
};
