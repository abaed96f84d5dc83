"""Runs the steps of the shared cases with the installed wheel. `../runner.py` describes the protocol."""

import asyncio
import base64
import inspect
import json
import sys
from collections.abc import AsyncIterator

import flotilla_db
import msgspec
from flotilla_db import Patch, Record, Reranker, Text, VectorParams, agg, stage

ERROR_KINDS = {
    flotilla_db.InvalidArgumentError: "fix_request",
    flotilla_db.NotFoundError: "not_found",
    flotilla_db.AlreadyExistsError: "already_exists",
    flotilla_db.AccessDeniedError: "denied",
    flotilla_db.UnavailableError: "retry",
    flotilla_db.OverloadedError: "wait",
    flotilla_db.FlotillaError: "internal",
}
LOOP = asyncio.new_event_loop()


def wait(result):
    """Returns the result of a method of the blocking or the asynchronous client."""
    return LOOP.run_until_complete(result) if inspect.isawaitable(result) else result


def iterate(items):
    return iter(lambda: wait(anext(items, None)), None) if isinstance(items, AsyncIterator) else items


def connect(options):
    function = flotilla_db.connect_async if "--async" in sys.argv else flotilla_db.connect
    db = function(
        {"master": options["master"], "replicas": options["replicas"]},
        api_key=options.get("api_key"),
        read_preference=options["read_preference"],
        timeout=options["timeout_ms"] / 1000,
        attempt_timeout=options["try_timeout_ms"] / 1000,
    )
    return db.session() if options.get("session") else db


def call_collections(db, method, request):
    match method:
        case "collections/create":
            spec = request["spec"]
            vectors = msgspec.convert(spec.pop("vectors", {}), dict[str, VectorParams])
            return wait(db.create_collection(**spec, vectors=vectors)).name
        case "collections/get":
            info = wait(db[request["name"]].info())
            return {"collection": {"spec": info.spec}, "status": {"records": info.records}}
        case "collections/list":
            return wait(db.collections())
        case "collections/list_models":
            return wait(db.models())
        case "collections/update":
            return wait(db[request["name"]].alter(add_fields=request["add_fields"]))
        case "collections/update_aliases":
            return wait(db.update_aliases({item["alias"]: item["collection"] for item in request["changes"]}))
        case "collections/compact":
            return wait(db[request["name"]].compact())
        case "collections/analyze":
            return wait(db[request["collection"]].analyze(request["text"], request["field"]))
        case "collections/delete":
            return wait(db.delete_collection(request["name"]))
        case "collections/branch":
            return wait(db.branch(request["source"], request["name"])).name
        case "collections/rename":
            return wait(db.rename_collection(request["name"], request["to"]))
        case "collections/promote":
            return wait(db.promote(request["name"]))
        case "collections/undo":
            return wait(db.undo(request["name"])).to
        case "collections/history":
            return [event.operation for event in wait(db.history(request["name"])).events]
        case "collections/changes":
            return [change.record.key for change in iterate(db.diff(request["from"], request["collection"]))]
    raise ValueError(f"unknown method {method}")


def call_records(collection, method, request):
    # The typed methods return payloads by default.
    request.pop("with_payload", None)
    match method:
        case "records/upsert":
            records = [Record(**record) for record in request.pop("records")]
            return write_result(wait(collection.upsert(records, **request)), "upserted")
        case "records/patch" if "matching" in request:
            return write_result(wait(collection.patch_matching(**request["matching"])), "patched")
        case "records/patch":
            patches = [Patch(**patch) for patch in request["patches"]["patches"]]
            return write_result(wait(collection.patch(patches)), "patched")
        case "records/delete":
            return {"deleted": wait(collection.delete(**request)).removed}
        case "records/get":
            return wait(collection.get(**request))
        case "records/scan":
            return list(iterate(collection.scan(page_size=request.pop("limit"), **request).pages()))
        case "records/count":
            return wait(collection.count(**request))
        case "records/aggregate":
            aggregations = {name: aggregation(item) for name, item in request["aggregations"].items()}
            results = wait(collection.aggregate(aggregations))
            return {"results": {name: aggregation_result(result) for name, result in results.items()}}
        case "search/search":
            if "text" in request:
                request["text"] = Text(**request["text"])
            if "near_text" in request:
                request["vector"] = request.pop("near_text")
            if "rerank" in request:
                request["rerank"] = Reranker(**request["rerank"])
            request["highlight"] = "highlight" in request
            return search_result(wait(collection.search(**request)))
        case "search/query":
            return search_result(wait(collection.query(query_stage(request["stage"]))))
    raise ValueError(f"unknown method {method}")


def call(db, method, request):
    match method.split("/"):
        case "records", "replace":
            records = [Record(**record) for message in request for record in message["records"]]
            return wait(db[request[0]["collection"]].replace(request[0]["filter"], records))
        case "search", "search_batch":
            first = request["searches"][0]
            vectors = [search["vector"] for search in request["searches"]]
            results = wait(db[first["collection"]].search_batch(vectors, limit=first["limit"]))
            return [search_result(hits) for hits in results]
        case "search", "neighbors":
            batches = iterate(db[request.pop("collection")].neighbors(**request))
            return [list(pair.values()) for batch in batches for pair in batch.to_pylist()]
        case "records", "scan_stream":
            return [record for page in iterate(db.stream(method, request)) for record in page["records"]]
        case ("records", "pipeline") | ("cluster", "verify"):
            return list(iterate(db.stream(method, request)))
        case "cluster", "watch":
            return next(iterate(db.stream(method, request)))
        case "cluster", "list_syncs":
            return wait(db.syncs())
        case "backups", "read":
            return len(base64.b64decode(wait(db.call(method, request))["data"]))
        case ("cluster" | "backups", _) | ("records", "upsert_stream" | "plan_scan"):
            return wait(db.call(method, request))
        case "collections", _:
            return call_collections(db, method, request)
    if "read" in request:
        db = db.with_options(**request.pop("read"))
    return call_records(db[request.pop("collection")], method, request)


def aggregation(request):
    return agg.sum(request["field"]) if request.get("metric") == "sum" else agg.terms(request["field"])


def query_stage(request):
    match request:
        case {"fuse": {"inputs": inputs}}:
            result = stage.fuse(*map(query_stage, inputs), method="distribution")
        case {"source": {"nearest": nearest}}:
            result = stage.nearest(**nearest)
        case _:
            result = stage.text(**request["source"]["text"])
    return result.limit(request["limit"])


def write_result(result, count_name):
    conflicts = [{"key": conflict.key, "index": conflict.row, "reason": conflict.reason} for conflict in result.conflicts]
    return {count_name: result.written, "inserted": result.inserted, "conflicts": conflicts}


def aggregation_result(result):
    return {"buckets": {"buckets": result}} if isinstance(result, list) else {"value": result}


def search_result(hits):
    return {"hits": [{"record": hit, **msgspec.structs.asdict(hit)} for hit in hits]}


def failure(error):
    return {
        "kind": ERROR_KINDS[type(error)],
        "message": str(error),
        "field": error.field if error.row is None else f"records[{error.row}].{error.field}",
        "limit": error.metadata.get("limit"),
        "retry_after_ms": error.retry_after_ms,
    }


def main():
    db = None
    for step in map(json.loads, sys.stdin):
        if step["call"] == "connect":
            if db is not None:
                wait(db.close())
            db = connect(step["with"])
            outcome = {"returns": None}
        else:
            try:
                outcome = {"returns": call(db, step["call"], step["with"])}
            except flotilla_db.FlotillaError as error:
                outcome = {"fails": failure(error)}
        print(json.dumps(msgspec.to_builtins(outcome, enc_hook=lambda array: array.tolist())), flush=True)


if __name__ == "__main__":
    main()
