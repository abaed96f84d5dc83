// Code that must compile, and code that must not. It is never run.

import { connect, type v1 } from "flotilla-db";

interface Vm {
  name: string;
  cpu: number;
  power: { state: "on" | "off" };
}

const db = connect("localhost");
const vms = db.collection<Vm>("vms");

(await vms.get([1, "a", 2n]))[0]!.payload satisfies Vm;
(await vms.search({ vector: new Float32Array(2) })).hits[0]!.score satisfies number;
(await db.call("backups/cut", { collections: ["vms"] })) satisfies v1.ConsistentCut;
await db.call("records/upsert_stream", [{ collection: "vms", records: [{ key: 1 }] }]);
await vms.patch([{ key: 1, set: { cpu: 2, "power.state": "on" } }]);
await vms.upsert(vms.scan({ with_vectors: true }));
await vms.count({ all: ["cpu > 1", { range: { field: "created", gt: new Date() } }] });
await vms.update({ text_settings: { name: { k1: 2, synonyms: "vm, virtual machine" } } });
await vms.search({ text: { query: "web", fields: [{ name: "name", weight: 2 }], fuzzy_auto: true } });
(await vms.analyze("web-1", "name"))[0]!.term satisfies string;
await vms.upsert([{ key: 1, vector: [1], name: "a", cpu: 1, power: { state: "on" } }]);
(await vms.search("web", { passages: { limit: 1 } })).hits[0]!.passages[0]!.score satisfies number;
// @ts-expect-error: wrong type of a field
await vms.upsert([{ key: 1, name: "a", cpu: "1", power: { state: "on" } }]);
// @ts-expect-error: not selected
(await vms.search("web", { fields: ["cpu"] })).hits[0]!.record.payload.name;

const { payload } = (await vms.search({ vector: [1], fields: ["cpu", "power.state"] })).hits[0]!.record;
payload satisfies { cpu: number; power?: { state?: string } };
// @ts-expect-error: not selected
payload.name;
// @ts-expect-error: no field is selected
(await vms.get([1], { fields: [] }))[0]!.payload.cpu;
// @ts-expect-error: incomplete payload
await vms.upsert([{ key: 1, payload: { name: "a" } }]);
// @ts-expect-error: no key
await vms.upsert([{}]);
// @ts-expect-error: wrong type of a field
await vms.patch([{ key: 1, set: { cpu: "2" } }]);
// @ts-expect-error: a string is not a list of keys
await vms.delete("abc");
// @ts-expect-error: unknown field of a stage
await vms.query({ stage: { fuse: { inputs: [{ limt: 1 }] } } });
// @ts-expect-error: not a requested aggregation
(await vms.aggregate({ cpu: { field: "cpu", metric: "sum" } })).results.ram;
// @ts-expect-error: can be a bigint
(await db.call("records/count")).count satisfies number;
// @ts-expect-error: returns a stream
await db.call("cluster/watch");
// @ts-expect-error: unknown method
await db.call("cluster/explode");
