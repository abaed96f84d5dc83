//! Converts results of the client to the JSON that the cases expect.

use std::collections::BTreeMap;

use flotilla_client::{
    AggregationResult, Collection, Conflict, Error, ErrorKind, Key, PlacementMap, Record, SearchResult,
    UpsertResult, Value,
};
use flotilla_proto::v1;
use serde_json::{Value as Json, json};

pub fn array<T>(items: &[T], convert: impl Fn(&T) -> Json) -> Json {
    items.iter().map(convert).collect()
}

pub fn object<T>(entries: &BTreeMap<String, T>, convert: impl Fn(&T) -> Json) -> Json {
    entries.iter().map(|(name, value)| (name.clone(), convert(value))).collect()
}

pub fn error(error: &Error) -> Json {
    let mut json = match error.kind() {
        ErrorKind::FixRequest => json!({"kind": "fix_request"}),
        ErrorKind::NotFound => json!({"kind": "not_found"}),
        ErrorKind::AlreadyExists => json!({"kind": "already_exists"}),
        ErrorKind::Denied => json!({"kind": "denied"}),
        ErrorKind::Retry => json!({"kind": "retry"}),
        ErrorKind::Wait(delay) => json!({"kind": "wait", "retry_after_ms": delay.as_millis()}),
        ErrorKind::Internal => json!({"kind": "internal"}),
    };
    json["message"] = json!(error.to_string());
    json["field"] = json!(error.violations().first().map(|violation| &violation.field));
    json["limit"] = json!(error.tenant_limit());
    json
}

pub fn key(key: &Key) -> Json {
    match key {
        Key::Number(number) => json!(number),
        Key::Text(text) => json!(text),
    }
}

fn value(field: &Value) -> Json {
    match field {
        Value::Null => Json::Null,
        Value::Bool(flag) => json!(flag),
        Value::Int(number) => json!(number),
        Value::Unsigned(number) => json!(number),
        Value::Float(number) => json!(number),
        Value::Text(text) => json!(text),
        Value::List(items) => array(items, value),
        Value::Map(entries) => object(entries, value),
    }
}

pub fn record(record: &Record) -> Json {
    json!({
        "key": key(&record.key),
        "version": record.version,
        "payload": object(&record.payload, value),
        "vectors": object(&record.vectors, |vector| json!(vector.dense())),
    })
}

pub fn conflict(conflict: &Conflict) -> Json {
    json!({"key": key(&conflict.key), "index": conflict.index, "reason": conflict.reason})
}

pub fn upsert(result: &UpsertResult) -> Json {
    let conflicts = array(&result.conflicts, conflict);
    json!({"upserted": result.upserted, "inserted": result.inserted, "conflicts": conflicts})
}

pub fn search(result: &SearchResult) -> Json {
    let hits = array(&result.hits, |hit| {
        json!({
            "record": record(&hit.record), "score": hit.score,
            "highlights": hit.highlights, "highlight_fields": hit.highlight_fields,
        })
    });
    json!({"hits": hits})
}

pub fn aggregation(result: &AggregationResult) -> Json {
    match result {
        AggregationResult::Value(metric) => json!({"value": value(metric)}),
        AggregationResult::Buckets { buckets, .. } => {
            let buckets =
                array(buckets, |bucket| json!({"value": value(&bucket.value), "count": bucket.count}));
            json!({"buckets": {"buckets": buckets}})
        }
        other => panic!("unsupported result {other:?}"),
    }
}

pub fn collection(collection: &Collection) -> Json {
    let spec = &collection.spec;
    json!({"spec": {
        "name": spec.name,
        "partitions": spec.partitions,
        "fields": object(&spec.fields, |field| json!(field.name())),
        "vectors": object(&spec.vectors, |vector| json!({"dims": vector.dims})),
    }})
}

pub fn placement(map: &PlacementMap) -> Json {
    json!({"epoch": map.epoch, "nodes": array(&map.nodes, |node| json!({"id": node.id}))})
}

pub fn status(status: &v1::StatusResponse) -> Json {
    json!({"shard_nodes": status.shard_nodes, "operator_note": status.operator_note})
}

pub fn cut(cut: &v1::ConsistentCut) -> Json {
    let collections = array(&cut.collections, |collection| {
        let slots = collection.schema.as_ref().map(|schema| &schema.slots);
        let partitions = array(&collection.partitions, |p| json!({"id": p.id, "node": p.node}));
        json!({"schema": {"slots": slots}, "partitions": partitions})
    });
    json!({"id": cut.id, "collections": collections})
}
