//! The description of a collection: its state, its schema and its stored [`settings`]. Clients require all
//! members.

use flotilla_model::schema::{
    AnnotationSubject, CollectionSpec, Datatype, Distance, Hnsw, VectorForm, VectorSpec,
};
use flotilla_proto::v1;
use serde_json::{Map, Value, json};

use crate::answer::Answer;
use crate::call::RestCall;
use crate::failure::Failure;
use crate::names::shown_vector;
use crate::target::TargetCollection;
use crate::{payload_index, settings};

/// Qdrant's default. In a description, it denotes the default of Flotilla.
const EF_CONSTRUCT_DEFAULT: u32 = 100;
/// Qdrant's default, in kB.
const INDEXING_THRESHOLD_DEFAULT: u64 = 10_000;

pub(crate) async fn get(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request = v1::GetCollectionRequest { name: collection.name.clone() };
    let v1::GetCollectionResponse { collection: described, status } =
        call.backend.collection_status(request).await?;
    let status = status.unwrap_or_default();
    let replicas = described.map_or(1, |collection| collection.replicas);
    let state = match status.coverage.as_ref() {
        Some(coverage) if coverage.partitions_answered < coverage.partitions_total => "red",
        _ if status.index_progress < 1.0 || status.replicas_unavailable > 0 => "yellow",
        _ => "green",
    };
    // Each count would wait for the missing partition, and one on a hidden field would fail.
    let backend = (state != "red" && !call.backend.is_restricted()).then_some(&call.backend);
    let payload_schema = payload_index::describe_all(backend, &collection, status.records).await?;
    let dense = collection.vectors.values().filter(|vector| vector.form != VectorForm::Sparse);
    // Scripts wait until this number reaches that of the points, so it includes the small segments that never
    // get an index.
    let waiting = if status.index_progress < 1.0 { status.unindexed_vectors } else { 0 };
    // Approximate, as in Qdrant: `unindexed_vectors` counts a record of a growing segment only once.
    let indexed_count = status.records.saturating_sub(waiting) * dense.count().max(1) as u64;
    let mut description = json!({
        "status": state,
        "optimizer_status": "ok",
        "indexed_vectors_count": indexed_count,
        "points_count": status.records,
        "segments_count": status.segments.max(1),
        "config": config(&collection, replicas),
        "payload_schema": payload_schema,
        // The server applies each write before it responds.
        "update_queue": {"length": 0},
    });
    let warnings = warnings(&description["config"], replicas);
    if !warnings.is_empty() {
        description["warnings"] = warnings.iter().map(|message| json!({"message": message})).collect();
    }
    Answer::json(&description)
}

/// Describes the settings that lack their visible effect, and those about which Qdrant warns too.
fn warnings(config: &Value, replicas: u32) -> Vec<String> {
    let mut warnings = Vec::new();
    let factor = &config["params"]["replication_factor"];
    if *factor != replicas.max(1) {
        warnings.push(format!("replication_factor is {factor}, but the number of replicas is {replicas}"));
    }
    let optimizer = &config["optimizer_config"];
    if optimizer["prevent_unoptimized"] == true {
        warnings.push("prevent_unoptimized has no effect: all acknowledged points are visible".to_owned());
    }
    if optimizer["indexing_threshold"].as_u64().is_some_and(|size| size < INDEXING_THRESHOLD_DEFAULT) {
        warnings
            .push("indexing_threshold has no effect: the server indexes all but small segments".to_owned());
    }
    let vectors = &config["params"]["vectors"];
    let all = settings::members(vectors).map(|(_, vector)| vector).chain([vectors]);
    if all
        .filter(|vector| vector["size"].is_number())
        .any(|vector| has_invalid_inline_storage(vector, config))
    {
        warnings.push("hnsw_config.inline_storage has no effect".to_owned());
    }
    warnings
}

/// In Qdrant, the option requires a quantization, and excludes multivectors.
fn has_invalid_inline_storage(vector: &Value, config: &Value) -> bool {
    let levels = [vector, config];
    let is_quantized = levels.iter().any(|level| level["quantization_config"].is_object());
    levels.iter().find_map(|level| level["hnsw_config"]["inline_storage"].as_bool()) == Some(true)
        && (!is_quantized || vector["multivector_config"].is_object())
}

/// Returns the member `config`. `replicas` is the present number of voting replicas of each partition.
pub(crate) fn config(collection: &TargetCollection, replicas: u32) -> Value {
    let spec: &CollectionSpec = collection;
    let hnsw = common_graph(spec);
    let is_default = hnsw.ef_construction == Hnsw::default().ef_construction;
    let defaults = json!({
        "params": {
            "vectors": dense_configs(spec),
            "sparse_vectors": sparse_configs(spec),
            "shard_number": collection.placement().partitions.len(),
            "replication_factor": replicas.max(1),
            "write_consistency_factor": replicas / 2 + 1,
            "on_disk_payload": true,
        },
        "hnsw_config": {
            "m": hnsw.m,
            "ef_construct": if is_default { EF_CONSTRUCT_DEFAULT } else { hnsw.ef_construction },
            "full_scan_threshold": 10_000,
            "max_indexing_threads": 0,
            "on_disk": false,
        },
        "optimizer_config": {
            "deleted_threshold": 0.2,
            "vacuum_min_vector_number": 1_000,
            "default_segment_number": 0,
            "max_segment_size": null,
            "memmap_threshold": null,
            "indexing_threshold": INDEXING_THRESHOLD_DEFAULT,
            "flush_interval_sec": 5,
            "max_optimization_threads": null,
        },
        "wal_config": {"wal_capacity_mb": 32, "wal_segments_ahead": 0},
        "quantization_config": null,
    });
    settings::overlay(spec, AnnotationSubject::Collection, &defaults)
}

/// Returns the graph of the first vector without its own `hnsw_config`.
fn common_graph(spec: &CollectionSpec) -> Hnsw {
    let mut inheriting = spec.vectors.iter().filter(|(name, _)| {
        settings::overlay(spec, AnnotationSubject::Vector(name), &Value::Null)["hnsw_config"].is_null()
    });
    inheriting.find_map(|(_, vector)| vector.index.hnsw().copied()).unwrap_or_default()
}

/// Returns the single configuration of a vector without a name, or the configurations by name. Clients
/// distinguish both forms.
fn dense_configs(spec: &CollectionSpec) -> Value {
    let mut configs = Map::new();
    for (stored, vector) in spec.vectors.iter().filter(|(_, vector)| vector.form != VectorForm::Sparse) {
        let config = settings::overlay(spec, AnnotationSubject::Vector(stored), &dense_config(vector));
        configs.insert(shown_vector(stored).into_owned(), config);
    }
    match configs.get("") {
        Some(unnamed) if configs.len() == 1 => unnamed.clone(),
        _ => configs.into(),
    }
}

fn dense_config(spec: &VectorSpec) -> Value {
    let distance = match spec.distance {
        Distance::Cosine => "Cosine",
        Distance::Euclidean => "Euclid",
        Distance::Dot => "Dot",
        // Qdrant has no vectors of bits. Both distances are sums of differences.
        Distance::Manhattan | Distance::Hamming => "Manhattan",
    };
    let mut config = json!({"size": spec.dims, "distance": distance});
    if spec.form.datatype() != Datatype::F32 {
        config["datatype"] = json!("float16");
    }
    if matches!(spec.form, VectorForm::Multi(_)) {
        config["multivector_config"] = json!({"comparator": "max_sim"});
    }
    config
}

fn sparse_configs(spec: &CollectionSpec) -> Value {
    let mut configs = Map::new();
    for (stored, _) in spec.vectors.iter().filter(|(_, vector)| vector.form == VectorForm::Sparse) {
        let mut config = settings::overlay(spec, AnnotationSubject::Vector(stored), &Value::Null);
        if spec.idf_vectors.contains(stored) {
            config["modifier"] = json!("idf");
        }
        configs.insert(shown_vector(stored).into_owned(), config);
    }
    configs.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(names: &[&str], form: VectorForm) -> CollectionSpec {
        let vector = VectorSpec { form, ..VectorSpec::new(4, Distance::Cosine, Default::default()) };
        let vectors = names.iter().map(|name| ((*name).to_owned(), vector)).collect();
        CollectionSpec { vectors, idf_vectors: ["bm25".to_owned()].into(), ..Default::default() }
    }

    #[test]
    fn vectors_are_described_as_clients_expect() {
        let config = json!({"size": 4, "distance": "Cosine"});
        for (names, expected) in [
            (&["default"][..], config.clone()),
            (&["image"], json!({"image": config})),
            (&["default", "image"], json!({"": config, "image": config})),
            (&[], json!({})),
        ] {
            assert_eq!(dense_configs(&spec(names, VectorForm::Dense(Datatype::F32))), expected);
        }
        assert_eq!(
            sparse_configs(&spec(&["bm25"], VectorForm::Sparse)),
            json!({"bm25": {"modifier": "idf"}})
        );
    }
}
