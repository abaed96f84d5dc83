//! `flotilla collections describe`: shows the schema and the status of a collection.

use flotilla_client::{Client, Collection};
use flotilla_model::schema::{CollectionSpec, IndexKind, Strategy};
use flotilla_proto::v1::{CollectionStatus, PartitionIndexing};
use serde_json::json;

use super::vector_format::{format_vector, quantization_name};
use super::{embedding_status, text_settings, vector_status};
use crate::output::{self, OutputFormat};
use crate::table::{Align, Table};

pub(super) async fn describe(client: &Client, name: &str, output: OutputFormat) -> anyhow::Result<()> {
    let (Collection { spec, replicas, .. }, status) = client.get_collection(name).await?;
    status.coverage.iter().for_each(crate::read_args::print_warnings);
    if let count @ 1.. = status.replicas_unavailable {
        eprintln!("warning: replicas that are missing or down: {count}; see `flotilla ctl nodes`");
    }
    let recalls =
        status.vectors.iter().filter_map(|(vector, status)| vector_status::warning(name, vector, status));
    for warning in recalls.chain(embedding_status::warnings(&status)) {
        eprintln!("warning: {warning}");
    }
    output::print_lines(output, &description(&spec, replicas, &status), &document(&spec, replicas, &status))
}

pub(super) fn description(spec: &CollectionSpec, replicas: u32, status: &CollectionStatus) -> String {
    let mut table = Table::new(&[("", Align::Left, 30), ("", Align::Left, 100)]);
    let mut row = |name: &str, value: String| table.row([name.to_owned(), value]);
    row("collection", spec.name.clone());
    let partitions = spec.partitions;
    row(
        "partitions",
        format!(
            "{partitions} (by default 1; `flotilla grow` adds more, as does the server for much data or a lasting write load)"
        ),
    );
    row("replicas", format_replicas(replicas));
    row("slots", format_slots(&spec.strategy));
    row("undeclared fields", if spec.strict { "rejected" } else { "accepted" }.to_owned());
    for (name, vector) in &spec.vectors {
        let idf = if spec.idf_vectors.contains(name) { ", idf" } else { "" };
        row(&format!("vector {name}"), format_vector(vector) + idf);
        embedding_status::rows(spec, status, name).into_iter().for_each(|(label, text)| row(label, text));
        if let Some(status) = status.vectors.get(name) {
            let is_default = !spec.target_recalls.contains_key(name);
            row("  recall", vector_status::format_recall(status, is_default));
            row("  index", vector_status::format_indexes(status));
        }
    }
    for (path, kind) in &spec.fields {
        let lenient = if spec.lenient_fields.contains(path) { ", lenient" } else { "" };
        row(&format!("field {path}"), format!("{kind}{lenient}"));
        if kind.is_text() && kind.analyzer().is_legacy() {
            let note = "rules of version 0.1.0; to upgrade, drop and add the field in one update";
            row("  words", note.to_owned());
        }
        if let Some(settings) = spec.text_settings.get(path) {
            row("  search", text_settings::format(settings));
        }
    }
    row("records", status.records.to_string());
    row("segments", status.segments.to_string());
    row("unsealed records", status.growing_records.to_string());
    row("searched by scanning", format!("{} vectors", status.unindexed_vectors));
    let waiting = status.indexing.iter().map(|partition| partition.waiting_vectors).sum();
    row("indexed", format_index_progress(status.index_progress, waiting, status.index_eta_ms));
    if status.stale_records > 0 {
        row("fields not indexed yet", format!("in {} records", status.stale_records));
    }
    for partition in status.indexing.iter().filter(|partition| partition.waiting_vectors > 0) {
        let rate = partition.vectors_per_second.map(|rate| format!(", {rate:.0}/s")).unwrap_or_default();
        let indexed = format_index_progress(partition.progress, partition.waiting_vectors, partition.eta_ms);
        row(&format!("partition {}", partition.partition), format!("{indexed}{rate}"));
    }
    row("on disk", format!("{} bytes", status.disk_bytes));
    row("  own", format!("{} bytes", status.disk_bytes.saturating_sub(status.shared_bytes)));
    row("  shared", format!("{} bytes", status.shared_bytes));
    row("history", format!("{} bytes", status.history_bytes));
    if let Some(coverage) = &status.coverage {
        row("coverage", output::format_coverage(coverage));
    }
    table.render().lines().skip(2).map(|line| format!("{line}\n")).collect()
}

/// Describes the number of replicas of each partition.
fn format_replicas(replicas: u32) -> String {
    if replicas == 1 { "1: the data exists on one node only".to_owned() } else { replicas.to_string() }
}

/// Describes how keys map to slots.
fn format_slots(strategy: &Strategy) -> String {
    match strategy {
        Strategy::ConsistentHash => format!("{} by the hash of the key", strategy.slots()),
        Strategy::ShardKey { delimiter } => {
            let slots = strategy.slots();
            format!("{slots} by the hash of the key up to the first `{}`", char::from(*delimiter))
        }
        Strategy::Range { .. } => format!("{} ranges of keys", strategy.slots()),
    }
}

/// Describes the indexed share of the vectors that need an index. Shows 100 % only if none is pending.
pub(super) fn format_index_progress(progress: f64, waiting: u64, eta_ms: Option<u64>) -> String {
    let percent_max = if waiting > 0 || progress < 1.0 { 99.9 } else { 100.0 };
    let percent = ((progress * 1_000.0).floor() / 10.0).min(percent_max);
    match waiting {
        0 => format!("{percent:.1} %"),
        _ => format!("{percent:.1} %, {} pending{}", output::counted(waiting, "vector"), format_eta(eta_ms)),
    }
}

/// Describes the remaining indexing time.
fn format_eta(eta_ms: Option<u64>) -> String {
    match eta_ms {
        Some(0) => String::new(),
        Some(ms) => format!(", about {} s left", ms.div_ceil(1_000)),
        None => ", remaining time unknown".to_owned(),
    }
}

pub(super) fn document(spec: &CollectionSpec, replicas: u32, status: &CollectionStatus) -> serde_json::Value {
    let mut document = spec_json(spec, replicas);
    let vectors = status.vectors.iter().map(|(name, vector)| (name.clone(), vector_status::to_json(vector)));
    document["text_settings"] = text_settings::to_json(&spec.text_settings);
    document["status"] = json!({
        "vectors": vectors.collect::<serde_json::Map<_, _>>(),
        "embeddings": embedding_status::to_json(status),
        "records": status.records,
        "segments": status.segments,
        "growing_records": status.growing_records,
        "unindexed_vectors": status.unindexed_vectors,
        "disk_bytes": status.disk_bytes,
        "shared_bytes": status.shared_bytes,
        "history_bytes": status.history_bytes,
        "index_progress": status.index_progress,
        "index_eta_ms": status.index_eta_ms,
        "stale_records": status.stale_records,
        "indexing": status.indexing.iter().map(indexing).collect::<Vec<_>>(),
        "coverage": status.coverage.as_ref().map(output::coverage_json),
    });
    document
}

pub(super) fn spec_json(spec: &CollectionSpec, replicas: u32) -> serde_json::Value {
    let vectors = spec.vectors.iter().map(|(name, vector)| {
        let index = match vector.index {
            IndexKind::Flat => json!({"type": "flat"}),
            IndexKind::Lsh(lsh) => json!({"type": "lsh", "coarse": lsh.coarse, "fine": lsh.fine}),
            IndexKind::Hnsw(hnsw) | IndexKind::Quantized(hnsw, _) => json!({
                "type": "hnsw", "m": hnsw.m,
                "ef_construction": hnsw.ef_construction, "ef_search": hnsw.ef_search,
                "quantization": quantization_name(&vector.index),
            }),
        };
        let mut json = json!({
            "dims": vector.dims, "distance": vector.distance.to_string(), "index": index,
            "kind": vector.form.name(), "datatype": vector.form.datatype().to_string(),
            "target_recall": spec.target_recalls.get(name).map(|target| vector_status::share_json((*target).into())),
        });
        if let Some(embedding) = spec.embeddings.get(name) {
            json["embedding"] = json!(embedding);
        }
        (name.clone(), json)
    });
    let fields = spec.fields.iter().map(|(path, kind)| (path.clone(), json!(kind.name())));
    let (strategy, delimiter) = match spec.strategy {
        Strategy::ConsistentHash => ("consistent_hash", None),
        Strategy::ShardKey { delimiter } => ("shard_key", Some(char::from(delimiter).to_string())),
        Strategy::Range { .. } => ("range", None),
    };
    json!({
        "name": spec.name,
        "partitions": spec.partitions,
        "replicas": replicas,
        "strategy": strategy,
        "shard_delimiter": delimiter,
        "strict": spec.strict,
        "vectors": vectors.collect::<serde_json::Map<_, _>>(),
        "fields": fields.collect::<serde_json::Map<_, _>>(),
    })
}

fn indexing(partition: &PartitionIndexing) -> serde_json::Value {
    json!({
        "partition": partition.partition,
        "records": partition.records,
        "unindexed_vectors": partition.unindexed_vectors,
        "waiting_vectors": partition.waiting_vectors,
        "progress": partition.progress,
        "vectors_per_second": partition.vectors_per_second,
        "eta_ms": partition.eta_ms,
        "stale_records": partition.stale_records,
    })
}
