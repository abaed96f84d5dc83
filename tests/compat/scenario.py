"""The calls that record.py sends. They use each feature that a server stores: add new features here."""

import itertools
import time

from samples import (DOCUMENTS, FILTERS, LONG_WORD, QDRANT, QDRANT_TEXT_INDEXES, TEXT_FIELDS, VECTORS, document, key, note,
                     point, text, vector, with_all_vectors)

WRITE_RESULTS = {
    "upsert": "/upserted /inserted /conflicts",
    "patch": "/patched /conflict_count /conflicts",
    "delete": "/deleted",
    "replace": "/written /removed /inserted",
}
NOTE_FIELDS = {"n": "integer", "title": "text"}
# The collections with notes, except those of tenants.
NOTES = ["ranges", "shard-keys", "grown", "changed", "derived", "staged"]
COLD = {"dims": 256}
SERIALS = itertools.count(1)


def create(server, name, caller="operator", **spec):
    server.call("collections/create", {"spec": {"name": name, **spec}}, "/collection/spec/fields", caller)


def update(server, name, **change):
    server.call("collections/update", {"name": name, **change}, "/collection/spec/fields")


def write(server, verb, collection, caller="operator", parts=None, **body):
    body = {"collection": collection, "request": {"client": 7, "serial": next(SERIALS)}, **body}
    return server.call(f"records/{verb}", body, parts or WRITE_RESULTS[verb], caller)


def load(server, collection, records, caller="operator"):
    records = list(records)
    for start in range(0, len(records), 1000):
        write(server, "upsert", collection, caller, records=records[start:start + 1000])


def status(server, name):
    return server.call("collections/get", {"name": name})["status"]


def names(server):
    return [collection["spec"]["name"] for collection in server.call("collections/list", {})["collections"]]


def seal(server, name):
    """Waits for the seal that follows a pause. It requires 128 records per partition."""
    server.wait(lambda: status(server, name)["growing_records"] == 0 and status(server, name)["index_progress"] == 1)


def compact(server):
    request = {}

    def is_complete():
        response = server.call("collections/compact", request)
        request["log_indexes"] = response["log_indexes"]
        return not response["pending"]

    server.wait(is_complete)


def grow(server, name, partitions):
    server.call("cluster/apply", {"plan": {"add_partitions": {"collection": name, "partitions": partitions}}})
    server.wait(lambda: all(move["state"] == "done" for move in server.call("cluster/moves", {})["moves"]))


def back_up(server):
    server.command(f"backup create --into ./backups --to http://{server.address} --api-key-file operator.key")


def derived_vector(model):
    return {"distance": "euclidean", "embedding": {"model": model, "fields": ["title"], "query_prefix": "q: ", "passage_prefix": "p: "}}


def create_collections(server):
    create(server, "documents", **DOCUMENTS)
    load(server, "documents", map(document, range(150)))
    # A segment gets indexes from 1,000 vectors on.
    create(server, "vectors", vectors=VECTORS, annotations={"flotilla.storage": "local"})
    load(server, "vectors", map(with_all_vectors, range(1010)))
    create(server, "many")
    load(server, "many", ({"key": n, "payload": {"a": 1} if n % 500 else {}} for n in range(10_001)))
    create(server, "ranges", fields=NOTE_FIELDS, strict=True, strategy="range", split_points=["user-2"], partitions=2)
    create(server, "shard-keys", shard_delimiter="/", partitions=2, replication_factor=1)
    create(server, "grown", fields=NOTE_FIELDS)
    create(server, "changed", fields=NOTE_FIELDS, vectors={"old": {"dims": 2}, "sparse": {"kind": "sparse"}})
    create(server, "derived", vectors={"first": derived_vector("model-0")})
    create(server, "staged", fields=NOTE_FIELDS)
    for name in NOTES:
        load(server, name, map(note, range(16)))
    load(server, "changed", (note(n) | {"vectors": {"old": [n, 1]}} for n in range(8)))
    grow(server, "grown", 2)
    create(server, "notes", "acme", fields=NOTE_FIELDS, vectors={"default": {"dims": 2}})
    load(server, "notes", map(note, range(16)), "acme")
    create(server, "deleted")
    # Only files of at least 128 KiB move to an object store.
    create(server, "cold", vectors={"default": COLD})
    load(server, "cold", ({"key": n, "payload": {"n": n}, "vectors": {"default": vector(COLD, n)}} for n in range(200)))
    server.call("collections/update_aliases", {"changes": [{"alias": "next", "collection": "documents"}]})


def create_qdrant_collection(server):
    server.call("PUT /collections/points", QDRANT)
    indexes = {name: {"type": "text", "tokenizer": name, "scoring": True, **rules} for name, rules in QDRANT_TEXT_INDEXES.items()}
    indexes |= {"n": {"type": "integer", "is_principal": True}, "offers[].title": {"type": "text", "nested": "offers"}}
    for name, schema in indexes.items():
        server.call("PUT /collections/points/index?wait=true", {"field_name": name, "field_schema": schema})
    server.call("PUT /collections/points/points?wait=true", {"points": [point(n) for n in range(24)]})


def change_catalogue(server):
    update(server, "changed", drop_fields=["n", "title"], add_fields={"n": "float", "title": "text"}, lenient=True,
           languages={"title": "german"}, analyzers={"title": {"code": True}}, text_settings={"title": {"b": 0.25}},
           drop_vectors=["old"], add_vectors={"new": {"dims": 3}}, idf={"sparse": True}, annotations={"step": "2"})
    update(server, "changed", ef_search={"new": 33}, target_recall={"new": 0.75}, replication_factor=1)
    update(server, "derived", add_vectors={"second": derived_vector("model-1")})
    server.wait(lambda: not server.call("collections/get", {"name": "derived"})
                ["collection"]["spec"]["vectors"]["second"]["embedding"]["filling"])
    server.call("collections/update_aliases", {"changes": [{"alias": "next", "rename_to": "current"}]})
    server.call("collections/delete", {"name": "deleted"})
    server.call("PATCH /collections/points", {"metadata": {"step": 2}, "optimizers_config": {"default_segment_number": 3}})
    create(server, "notes", "globex", fields=NOTE_FIELDS, vectors={"default": {"dims": 2}})
    load(server, "notes", map(note, range(4, 12)), "globex")


def fork(server, step):
    """Creates a label and a branch, which then differs from its parent."""
    server.call("collections/branch", {"source": "changed", "name": f"changed@label-{step}"})
    server.call("collections/branch", {"source": "changed", "name": "draft"})
    server.call("collections/rename", {"name": "draft", "to": f"branch-{step}"})
    load(server, f"branch-{step}", [note(60 + step)])
    write(server, "delete", f"branch-{step}", keys=[note(step)["key"]])
    load(server, "changed", [note(70 + step)])


def store_sync(server):
    """The source is a socket that does not exist, so the sync never writes."""
    table = {"table": "public.items", "collection": "items", "condition": "n > 1", "fields": {"n": "integer"}}
    spec = {"source": "postgres://reader@%2Fnonexistent/shop", "tables": [table], "slot": "flotilla_shop", "stored": True}
    server.call("cluster/update_sync", {"action": "define", "sync": {"name": "shop", "spec": spec}})


def store_catalogue(server):
    """A node writes the catalogue to its file after 1,000 changes. Until then, only the log contains them."""
    for step in range(1000):
        update(server, "ranges", annotations={"step": str(step)})
    assert (server.folder / "data/meta/CATALOGUE").stat().st_size > 1000


def change_counters(server, step):
    """Patches sealed records, also in the object store. Version 0.2.0 has no counters."""
    patches = [{"key": n, "increment": {"n": 1000}, "add": {"steps": [step]}} for n in range(step, 12)]
    if not server.knows_counters():
        patches = [{"key": patch["key"], "set": {"steps": [step]}} for patch in patches]
    write(server, "patch", "cold", patches={"patches": patches})


def write_documents(server, name, first):
    """Sends each kind of write. Changes the 20 documents from `first` on, and adds some from `first + 1000` on."""
    def documents(step, *offsets):
        return [document(first + offset, step=step) for offset in offsets]

    def patches(*offsets, **patch):
        return [{"key": key(first + offset), **patch} for offset in offsets]

    write(server, "upsert", name, records=documents("upsert", 0, 1000))
    write(server, "upsert", name, records=documents("insert", 1, 1001), mode="insert_only")
    write(server, "upsert", name, records=documents("update", 2, 1002), mode="update_only")
    write(server, "upsert", name, records=documents("version", 3, 1003), mode="if_version")
    write(server, "upsert", name, records=documents("condition", 4, 5, 1004), condition="is_new = true")
    write(server, "patch", name, patches={"patches": [
        *patches(6, 1006, set={"english": "patched uploads", "a.b": 1}, unset=["tags"]),
        *patches(7, vectors={"default": [0, 2, 0]}, unset_vectors=["sparse"])]})
    write(server, "patch", name, patches={"patches": patches(8, 9, set={"step": "condition"}), "condition": "is_new = true"})
    changes = [{"replace": {"n": first + 10}}, {"merge": {"path": "offers[]", "entries": {"size": 9, "price": None}}},
               {"remove": {"paths": ["offers[0].size", "plain"]}}]
    for offset, change in enumerate(changes, 10):
        write(server, "patch", name, patches={"patches": patches(offset), "change": change})
    each_condition = f"{first} <= n < {first + 20} and at_least(13, {', '.join(FILTERS)})"
    write(server, "patch", name, matching={"filter": each_condition, "set": {"is_matched": True}, "unset": ["mixed"]})
    write(server, "patch", name, matching={"filter": f"n = {first + 13}", "set": {"plain": f"commit {LONG_WORD}"}})
    write(server, "delete", name, filter=f'{first + 13} <= n <= {first + 14} and plain match "commit {LONG_WORD}"')
    write(server, "delete", name, filter=f"n = {first + 15}")
    write(server, "delete", name, keys=[key(first + 16), key(first + 1016)])
    write(server, "replace", name, filter=f"n in ({first + 17}, {first + 18}, {first + 1017})", records=documents("replace", 17, 1017))
    # A retry that is applied again would undo this write.
    write(server, "patch", name, patches={"patches": patches(0, 2, 4, 6, 17, set={"step": "last", "a.b": 2})})


def write_others(server, step):
    load(server, "vectors", map(with_all_vectors, [step, 2000 + step]))
    write(server, "delete", "vectors", keys=[10 + step])
    for name in NOTES:
        load(server, name, map(note, [20 + step, 30 + step]))
        write(server, "patch", name, patches={"patches": [{"key": note(step)["key"], "set": {"title": text(50 + step)}}]})
        write(server, "delete", name, filter=f"n = {10 + step}")
    load(server, "changed", [note(40 + step) | {"vectors": {"new": [0, 0, step]}}])
    write(server, "patch", "derived", matching={"filter": f"n = {5 + step}", "unset": ["title"]})
    # In collections with vectors, the upserts of tenants contain a limit on the number of records.
    for tenant in ["acme", "globex"]:
        load(server, "notes", [note(20 + step)], tenant)
        write(server, "upsert", "notes", tenant, records=[note(5), note(30 + step)], mode="insert_only")
        write(server, "upsert", "notes", tenant, records=[note(6), note(7)], condition="n = 6")
    # More than 10,000 matches require steps. Most records reject the change, so that no seal follows.
    write(server, "patch", "many", parts="/patched /conflict_count", matching={"filter": "true", "set": {"a.b": step}})


def write_points(server, step):
    operations = [
        {"upsert": {"points": [point(30 * step), point(30 * step + 1)]}},
        {"set_payload": {"payload": {"step": step}, "key": "offers[0]", "filter": {"must": [{"key": "n", "range": {"lt": 3}}]}}},
        {"delete_vectors": {"points": [point(3 + step)["id"]], "vector": ["multi"]}},
        {"delete": {"points": [point(6 + step)["id"]]}},
    ]
    server.call("POST /collections/points/points/batch?wait=true", {"operations": operations}, "/status")


def scan(server, name, caller="operator", **options):
    body = {"collection": name, "with_payload": True, "with_vectors": True, "limit": 1000, **options}
    server.call("records/scan", body, "/records", caller)


def search(server, name, parts="/hits", **query):
    server.call("search/search", {"collection": name, "limit": 4, **query}, parts)


def read_documents(server, name, scanned):
    scan(server, name, filter=scanned)
    scan(server, name, order_by="time", descending=True, fields=["time"], with_vectors=False, limit=5)
    for condition in FILTERS:
        body = {"collection": name, "filter": condition, "aggregations": {"n": {"field": "n", "metric": "sum"}}}
        server.call("records/aggregate", body, "/count /results")
    terms = {field: {"field": field, "terms": {}} for field in ["tags", "step", "is_matched"]}
    server.call("records/aggregate", {"collection": name, "aggregations": terms}, "/results")
    for field in TEXT_FIELDS:
        query = {"field": field, "query": "the slow uploads tv resume camel"}
        search(server, name, "/hits /total", text=query, highlight={}, with_total=True)
    search(server, name, text={"query": "disk full", "phrase": True})
    search(server, name, text={"query": "netwrok", "fuzzy_auto": True})
    # The scores of prefixes have changed since 989ac2f9.
    search(server, name, "/total", text={"query": "uploadi", "prefix_last": True}, with_total=True)
    for vector_name, params in DOCUMENTS["vectors"].items():
        search(server, name, vector_name=vector_name, vector=vector(params, 5000))


def read_points(server):
    path = "POST /collections/points/points"
    server.call("GET /collections/points", {}, "/result/config /result/payload_schema /result/points_count")
    server.call(f"{path}/scroll", {"limit": 100, "with_vector": True, "with_payload": ["n", "offers"]}, "/result")
    server.call(f"{path}/scroll", {"limit": 101}, "/status", status=400)
    server.call(f"{path}/count", {"filter": {"must": [{"key": "offers[].title", "match": {"text": "disk"}}]}}, "/result")
    queries = {name: {"text": "the uploads resume Häuser camel netw 東京"} for name in QDRANT_TEXT_INDEXES}
    for name, query in (queries | point(11)["vector"]).items():
        server.call(f"{path}/query", {"query": query, "using": name, "limit": 4}, "/result")


def read_all(server, scanned):
    """The responses depend only on the schemas and the records, so they are the same after a restore."""
    server.call("collections/list", {}, "/aliases /total")
    for name in names(server):
        server.call("collections/get", {"name": name}, "/collection/spec /status/records")
    read_documents(server, "current", scanned)
    read_points(server)
    scan(server, "vectors", filter="key in (1, 2, 11, 12, 999, 2001)")
    for name, params in VECTORS.items():
        search(server, "vectors", vector_name=name, vector=vector(params, 5001), exact=True)
    scan(server, "many", filter="exists a.b")
    scan(server, "cold", filter="key in (1, 2, 11, 12, 199)")
    search(server, "cold", vector=vector(COLD, 5002), exact=True)
    for step in [1, 2]:
        scan(server, f"branch-{step}")
    for name in NOTES:
        scan(server, name, filter="n < 100")
    scan(server, "shard-keys", key_prefix="user-3/")
    search(server, "changed", text={"query": "haus camel"})
    search(server, "derived", near_text="disk")
    for tenant in ["acme", "globex"]:
        scan(server, "notes", tenant)
        server.call("records/count", {"collection": "documents"}, "/error/code", tenant, status=404)


def read_files(server):
    """The responses depend on the stored indexes, on each byte of each record, and on parts that a restore omits."""
    server.call("collections/history", {"name": "changed"}, "/moments /branches")
    table = [f"spec/tables/0/{part}" for part in ["table", "collection", "condition", "fields"]]
    parts = [f"/syncs/0/{part}" for part in ["name", "spec/source", "spec/slot", "spec/stored", *table]]
    server.call("cluster/list_syncs", {}, " ".join(parts))
    for step in [1, 2]:
        scan(server, f"changed@label-{step}")
        server.call("collections/history", {"name": f"branch-{step}"}, "/parent")
    for name, params in VECTORS.items():
        if name not in ["flat", "sparse", "multi"]:
            search(server, "vectors", "/hits /plans/0/plan", vector_name=name, vector=vector(params, 501), ef=4, limit=1, explain=True)
    for name in names(server):
        request = {"collection": name, "deep": True}
        replicas = range(len(server.call("cluster/verify", request)["replicas"]))
        parts = [f"/replicas/{n}/{part}" for n in replicas for part in ["digest", "error", "repairs"]]
        server.call("cluster/verify", request, " ".join(parts))


def begin_replacement(server):
    """Returns a connection that never ends its stream. The manifest contains the staged records."""
    # The router sends only full batches at once.
    body = {"collection": "staged", "filter": "n < 100", "records": [{"key": n, "payload": {"n": 0}} for n in range(1000)]}
    connection = server.send("POST /v1/records/replace", body, headers={"content-length": "1000000"})
    time.sleep(1)
    load(server, "staged", map(note, range(100, 230)))
    seal(server, "staged")
    return connection


def write_log_tail(server):
    """Changes fewer than 128 records per partition, so that only the log contains them."""
    write_documents(server, "documents", 20)
    write_others(server, 1)
    version = server.call("records/get", {"collection": "documents", "keys": [key(39)]})["records"][0]["version"]
    write(server, "upsert", "documents", records=[document(39, step="version") | {"version": version}], mode="if_version")
    write(server, "patch", "documents", patches={"patches": [{"key": key(39), "set": {"step": "stale"}, "if_version": version}]})
    write(server, "upsert", "documents", records=[document(2000) | {"expires_at_ms": 1}])
    server.wait(lambda: not server.call("records/get", {"collection": "documents", "keys": [key(2000)]})["records"])
    reused_id = {"collection": "vectors", "keys": [500], "request": {"client": 8, "serial": 1}}
    server.call("records/delete", reused_id, "/deleted")
    server.call("records/delete", reused_id | {"keys": [502]}, "/error/code", status=400)


def run(server):
    for name, options in {"operator": "", "acme": "--tenant acme", "globex": "--tenant globex --class enterprise"}.items():
        (server.folder / f"{name}.key").write_text(server.command(f"keys create --file keys.json --name {name} --grant admin {options}"))
    server.start(storage_compression="zstd")
    create_collections(server)
    create_qdrant_collection(server)
    snapshot = server.call("POST /collections/points/snapshots", {})["result"]["name"]
    recovery = ("PUT /collections/points/snapshots/recover", {"location": f"file:///qdrant/snapshots/points/{snapshot}"})
    compact(server)
    seal(server, "vectors")
    back_up(server)
    server.stop()

    server.settings = {"storage_objects": "./objects", "storage_upload_seconds": 1}
    server.start(hub_tenant_isolation="storage")
    server.call(*recovery)
    change_catalogue(server)
    fork(server, 1)
    store_sync(server)
    server.wait(lambda: server.metric("flotilla_partition_object_bytes") > 0)
    change_counters(server, 1)
    store_catalogue(server)
    fork(server, 2)
    load(server, "documents", map(document, range(150, 280)))
    with server.recording("retries"):
        # The manifest contains the results and the deletions of these writes.
        write_documents(server, "documents", 0)
        write(server, "patch", "documents", matching={"filter": "150 <= n < 280", "set": {"step": "sealed"}})
        seal(server, "documents")
        back_up(server)
        # The markers continue the incremental backup.
        server.kill()
        server.start(backup_to="./backups", backup_continuous="true")
        replacement = begin_replacement(server)
        write_log_tail(server)
        change_counters(server, 2)
    grow(server, "grown", 3)
    write_points(server, 1)
    now_ms = time.time() * 1000
    server.wait(lambda: any(int(path.name[:13]) > now_ms and "#" not in path.name for path in server.folder.glob("backups/markers/*")))
    with server.recording("reads"):
        read_all(server, "n < 40 or n > 275")
    server.call("cluster/verify", {"collection": "documents"})
    server.kill()
    replacement.close()
    server.archive()

    server.start()
    with server.recording("file-reads"):
        read_files(server)
    with server.recording("writes"):
        write_documents(server, "documents", 40)
        write_others(server, 2)
        write_points(server, 2)
        change_counters(server, 3)
    with server.recording("later-reads"):
        read_all(server, "20 <= n < 60 or n > 275")
    with server.recording("snapshot"):
        server.call(*recovery, "/result")
        read_points(server)
    with server.recording("cluster-schema"):
        create(server, "COLLECTION", **DOCUMENTS, partitions=3)
    with server.recording("cluster-writes"):
        load(server, "COLLECTION", map(document, range(20)))
        write_documents(server, "COLLECTION", 0)
        update(server, "COLLECTION", add_fields={"step": "keyword"})
    with server.recording("cluster-reads"):
        read_documents(server, "COLLECTION", "true")
