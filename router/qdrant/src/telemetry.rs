//! Reports about the server. They contain only the collections that the caller may read. A member is null or
//! absent if Flotilla has no such value.

use std::time::{Duration, UNIX_EPOCH};

use flotilla_meter as meter;
use flotilla_model::filter::Filter;
use flotilla_proto::access::Right;
use flotilla_proto::v1;
use prost_types::Timestamp;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::backend::Backend;
use crate::call::{RestCall, invalid_parameter};
use crate::description;
use crate::failure::Failure;
use crate::maps::json_object;
use crate::names::shown_collection;
use crate::optimizations::{is_available, live_points, partitions, slowest_replica};
use crate::target::TargetCollection;

/// Number of collections with details.
const COLLECTIONS_MAX: u32 = 1_000;
/// Options with which Qdrant can be built or started. Flotilla has none of them.
const QDRANT_FEATURES: [&str; 6] =
    ["debug", "service_debug_feature", "recovery_mode", "gpu", "rocksdb", "staging"];
/// The variable parts of paths that have another name in Qdrant's reports.
const PATH_PARTS: [(&str, &str); 4] = [
    ("{name}", "{collection_name}"),
    ("{field}", "{field_name}"),
    ("{vector}", "{vector_name}"),
    ("{snapshot}", "{snapshot_name}"),
];

pub(crate) async fn telemetry(call: RestCall) -> Result<Answer, Failure> {
    let level = call.parameter("details_level").unwrap_or_else(|| "0".to_owned());
    let level: u64 = level.parse().map_err(|_| invalid_parameter("details_level", &level, "a number"))?;
    // The details contain the names of collections and vectors.
    let has_details = level > 0 && call.parameter("anonymize").is_none_or(|value| value == "false");
    let RestCall { backend, state, .. } = &call;
    let limit = if has_details { COLLECTIONS_MAX } else { 1 };
    let listed = backend.list_collections(v1::ListCollectionsRequest { limit, ..Default::default() }).await?;
    let nodes = backend.summary(v1::SummaryRequest {}).await?.nodes.len();
    let mut report = json!({
        "id": format!("{:016x}", state.id),
        "app": {"name": "flotilla", "version": crate::VERSION, "startup": Timestamp::from(state.started).to_string()},
        "collections": {"number_of_collections": listed.total},
        "cluster": {"enabled": nodes > 1},
        "quota": null,
    });
    if backend.has_right_on_cluster(Right::Read) {
        let rest = state.rest.report(|endpoint| {
            PATH_PARTS.iter().fold(endpoint.to_owned(), |name, (own, shown)| name.replace(own, shown))
        });
        report["requests"] = json!({"rest": rest, "grpc": state.grpc.report(|method| format!("/{method}"))});
    }
    if has_details {
        let mut collections = Vec::new();
        for listed in listed.collections {
            meter::charge(5_000);
            match collection_report(backend, listed, level).await {
                // The collection was deleted meanwhile.
                Err(failure) if failure.is_not_found() => {}
                result => collections.push(result?),
            }
        }
        report["app"]["features"] = json_object(QDRANT_FEATURES.map(|name| (name, false.into())));
        report["collections"]["collections"] = collections.into();
        report["collections"]["snapshots"] = Value::Null;
        ["memory", "hardware", "search_pool"].into_iter().for_each(|member| report[member] = Value::Null);
    }
    Answer::json(&report)
}

async fn collection_report(backend: &Backend, listed: v1::Collection, level: u64) -> Result<Value, Failure> {
    let name = listed.spec.unwrap_or_default().name;
    let placement = backend.collection(&name).await?;
    let collection = TargetCollection::new(name, placement)?;
    let mut config = description::config(&collection, listed.replicas);
    if level == 1 {
        let vectors = count_vectors(backend, &collection).await?;
        return Ok(json!({"vectors": vectors, "optimizers_status": "ok", "params": config["params"]}));
    }
    // The metadata of all collections together can be large.
    config["metadata"] = Value::Null;
    // Clients of version 1.21 require this member.
    config["rescoring_strategy"] = json!("by_segment");
    let mut report =
        json!({"id": shown_collection(&collection.name), "init_time_ms": null, "config": config});
    if level > 2 {
        report["shards"] = partitions(backend, &collection).await?.iter().map(shard_report).collect();
        ["transfers", "resharding"].into_iter().for_each(|member| report[member] = Value::Null);
    }
    Ok(report)
}

async fn count_vectors(backend: &Backend, collection: &TargetCollection) -> Result<u64, Failure> {
    let mut count = 0;
    for name in collection.vectors.keys() {
        count +=
            backend.count_matches(&collection.name, Some(Filter::HasVector(name.clone()).into())).await?;
    }
    Ok(count)
}

/// A router has no local replica, so `local` describes one of the nodes.
fn shard_report(partition: &v1::PartitionDetail) -> Value {
    let local = slowest_replica(partition);
    let mut states = json!({});
    let mut remote = Vec::new();
    for replica in &partition.replicas {
        states[replica.node.to_string()] = if is_available(replica) { "Active" } else { "Dead" }.into();
        if local.is_none_or(|local| local.node != replica.node) {
            remote.push(json!({"shard_id": partition.id, "peer_id": replica.node}));
        }
    }
    let local = local.map(|replica| {
        let sealed = replica.segments.iter().filter(|segment| segment.is_sealed);
        json!({
            "status": if replica.index_progress < 1.0 { "yellow" } else { "green" },
            "num_points": replica.records,
            "total_optimized_points": sealed.map(live_points).sum::<u64>(),
            "update_queue": {
                "length": replica.log_index.saturating_sub(replica.applied_index),
                "op_num": replica.applied_index,
            },
            "variant_name": null,
            "vectors_size_bytes": null,
            "payloads_size_bytes": null,
            "num_vectors": null,
            "num_vectors_by_name": null,
            "optimizations": null,
            "async_scorer": null,
        })
    });
    json!({
        "id": partition.id,
        "key": null,
        "local": local,
        "remote": remote,
        "replicate_states": states,
        "partial_snapshot": null,
    })
}

/// Returns the present notices that need action. Each one disappears with its cause.
pub(crate) async fn issues(call: RestCall) -> Result<Answer, Failure> {
    let summary = call.backend.summary(v1::SummaryRequest {}).await?;
    let time = Timestamp::from(UNIX_EPOCH + Duration::from_millis(summary.time_ms)).to_string();
    let notices = summary.notices.iter().filter(|notice| notice.severity() >= v1::Severity::Warning);
    let issues = notices.map(|notice| {
        let collection = shown_collection(&notice.collection);
        json!({
            "id": format!("{}/{collection}/{}", notice.code.to_uppercase(), notice.node),
            "description": notice.text,
            "solution": {"refactor": notice.remedy},
            "timestamp": time,
            "related_collection": (!collection.is_empty()).then_some(&collection),
        })
    });
    Answer::json(&json!({"issues": issues.collect::<Value>()}))
}
