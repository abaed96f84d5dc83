//! Collections: list, create, describe, update and delete; add and remove vectors.
//!
//! Flotilla chooses the storage, the optimization and the number of replicas itself. Settings for them are accepted without an effect.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::limits::{DIMS_MAX, EF_MAX, M_RANGE};
use flotilla_model::schema::{Datatype, Distance, FieldType, VectorForm, VectorSpec};
use flotilla_proto::convert::spec_to_wire;
use flotilla_proto::v1;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::call::RestCall;
use crate::constraints::{ADDED_VECTOR, COLLECTION};
use crate::failure::{Failure, in_range};
use crate::names::{check_vector_name, shown_collection, shown_vector, stored_vector};
use crate::target::collection_name;
use crate::text_options::shown_options;

/// The description of a new collection.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct NewCollection {
    vectors: Option<VectorConfigs>,
    sparse_vectors: Option<BTreeMap<String, SparseVectorConfig>>,
    shard_number: Option<u32>,
    sharding_method: Option<String>,
    replication_factor: Option<u32>,
    hnsw_config: Option<HnswConfig>,
    quantization_config: Option<Value>,
    strict_mode_config: Option<StrictMode>,
    metadata: Option<Value>,
}

/// One vector without a name, or vectors by name.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum VectorConfigs {
    Unnamed(VectorConfig),
    Named(BTreeMap<String, VectorConfig>),
}

#[derive(Debug, Deserialize)]
struct VectorConfig {
    size: u32,
    distance: DistanceName,
    hnsw_config: Option<HnswConfig>,
    quantization_config: Option<Value>,
    datatype: Option<DatatypeName>,
    multivector_config: Option<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum DistanceName {
    Cosine,
    Euclid,
    Dot,
    Manhattan,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum DatatypeName {
    Float32,
    Uint8,
    Float16,
    #[serde(alias = "turbo8", alias = "turbo16")]
    Turbo4,
}

#[derive(Debug, Default, Deserialize)]
struct SparseVectorConfig {
    modifier: Option<Modifier>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Modifier {
    None,
    Idf,
}

#[derive(Clone, Copy, Debug, Deserialize)]
struct StrictMode {
    enabled: Option<bool>,
}

/// The settings of a graph that Flotilla also has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
struct HnswConfig {
    m: Option<u32>,
    ef_construct: Option<u32>,
}

pub(crate) async fn list(call: RestCall) -> Result<Answer, Failure> {
    let collections = call.backend.list_collections(v1::ListCollectionsRequest::default()).await?.collections;
    let names = collections.iter().filter_map(|collection| Some(&collection.spec.as_ref()?.name));
    let names: Vec<Value> = names.map(|name| json!({"name": shown_collection(name)})).collect();
    Answer::json(&json!({"collections": names}))
}

pub(crate) async fn exists(call: RestCall) -> Result<Answer, Failure> {
    let exists = match call.collection().await {
        Ok(_) => true,
        Err(failure) if failure.is_not_found() => false,
        Err(failure) => return Err(failure),
    };
    Answer::json(&json!({"exists": exists}))
}

pub(crate) async fn create(mut call: RestCall) -> Result<Answer, Failure> {
    let name = collection_name(call.path_part(0))?;
    let mut spec = COLLECTION.parse::<NewCollection>(call.json().await?)?.into_spec(name)?;
    let created =
        call.backend.create_collection(v1::CreateCollectionRequest { spec: Some(spec.clone()) }).await;
    match created {
        // Qdrant accepts more replicas than the cluster has nodes.
        Err(failure) if spec.replication_factor > 1 && failure.text.contains("replication_factor") => {
            spec.replication_factor = 0;
            call.backend.create_collection(v1::CreateCollectionRequest { spec: Some(spec.clone()) }).await?;
        }
        created => drop(created?),
    }
    Answer::json(&true)
}

/// Changes the modifiers of sparse vectors. All other settings that this request can change are hints.
pub(crate) async fn update(mut call: RestCall) -> Result<Answer, Failure> {
    #[derive(Deserialize)]
    struct SettingsChange {
        vectors: Option<BTreeMap<String, IgnoredAny>>,
        sparse_vectors: Option<BTreeMap<String, SparseVectorConfig>>,
        strict_mode_config: Option<StrictMode>,
        metadata: Option<Value>,
    }
    let collection = call.collection().await?;
    let SettingsChange { vectors, sparse_vectors, strict_mode_config, metadata } =
        COLLECTION.parse(call.json().await?)?;
    for name in vectors.unwrap_or_default().keys() {
        collection.vector(name)?;
    }
    check_supported(strict_mode_config, metadata.as_ref())?;
    let mut idf = BTreeMap::new();
    for (name, SparseVectorConfig { modifier }) in sparse_vectors.unwrap_or_default() {
        let stored = collection.vector(&name)?.stored.to_owned();
        idf.extend(modifier.map(|modifier| (stored, modifier == Modifier::Idf)));
    }
    if !idf.is_empty() {
        call.backend
            .update_collection(v1::UpdateCollectionRequest {
                name: collection.name,
                idf,
                ..Default::default()
            })
            .await?;
    }
    Answer::json(&true)
}

/// Adds a vector. Has no effect if the collection has it already, with the same settings.
pub(crate) async fn create_vector(mut call: RestCall) -> Result<Answer, Failure> {
    #[derive(Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum NewVector {
        Dense(Box<VectorConfig>),
        Sparse(SparseVectorConfig),
    }
    let collection = call.collection().await?;
    let name = call.path_part(1).to_owned();
    let params = match ADDED_VECTOR.parse(call.json().await?)? {
        NewVector::Dense(config) => config.into_params(&name, None, None)?,
        NewVector::Sparse(config) => config.into_params(&name)?,
    };
    let stored = stored_vector(&name).into_owned();
    let existing = spec_to_wire(&collection).vectors.remove(&stored);
    // An unspecified datatype means 32-bit floats.
    match existing {
        Some(existing) if vector_settings(&existing) == vector_settings(&params) => {}
        Some(_) => {
            return Err(Failure::bad_input(format!("Vector `{name}` already exists with other settings")));
        }
        None => {
            let add_vectors = BTreeMap::from([(stored, params)]);
            call.backend
                .update_collection(v1::UpdateCollectionRequest {
                    name: collection.name,
                    add_vectors,
                    ..Default::default()
                })
                .await?;
        }
    }
    Answer::json(&call.written())
}

/// Returns the settings that must be equal if a vector is added twice.
fn vector_settings(params: &v1::VectorParams) -> impl PartialEq {
    (params.dims, params.distance, params.kind, params.datatype.max(v1::Datatype::F32.into()), params.idf)
}

/// Removes a vector from the collection and from all points, if it exists.
pub(crate) async fn delete_vector(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let stored = stored_vector(call.path_part(1)).into_owned();
    if collection.vectors.contains_key(&stored) {
        let request = v1::UpdateCollectionRequest {
            name: collection.name,
            drop_vectors: vec![stored],
            ..Default::default()
        };
        call.backend.update_collection(request).await?;
    }
    Answer::json(&call.written())
}

pub(crate) async fn delete(call: RestCall) -> Result<Answer, Failure> {
    let name = collection_name(call.path_part(0))?;
    match call.backend.delete_collection(v1::DeleteCollectionRequest { name }).await {
        Ok(_) => Answer::json(&true),
        Err(failure) if failure.is_not_found() => Answer::json(&false),
        Err(failure) => Err(failure),
    }
}

/// Rejects the settings of a collection that Flotilla does not have.
fn check_supported(strict_mode: Option<StrictMode>, metadata: Option<&Value>) -> Result<(), Failure> {
    if strict_mode.is_some_and(|mode| mode.enabled == Some(true)) {
        return Err(Failure::unsupported("The strict mode of collections is"));
    }
    match metadata {
        None | Some(Value::Null) => Ok(()),
        Some(Value::Object(members)) if members.is_empty() => Ok(()),
        Some(_) => Err(Failure::unsupported("The metadata of collections are")),
    }
}

impl NewCollection {
    fn into_spec(self, name: String) -> Result<v1::CollectionSpec, Failure> {
        check_supported(self.strict_mode_config, self.metadata.as_ref())?;
        if self.sharding_method.is_some_and(|method| method != "auto") {
            return Err(Failure::unsupported("Shard keys (`sharding_method`) are"));
        }
        let default_hnsw = self.hnsw_config;
        let default_quantization = self.quantization_config;
        let dense = match self.vectors {
            None => BTreeMap::new(),
            Some(VectorConfigs::Unnamed(config)) => BTreeMap::from([(String::new(), config)]),
            Some(VectorConfigs::Named(configs)) => configs,
        };
        let mut vectors = BTreeMap::new();
        for (name, config) in dense {
            let params = config.into_params(&name, default_hnsw, default_quantization.as_ref())?;
            vectors.insert(stored_vector(&name).into_owned(), params);
        }
        for (name, config) in self.sparse_vectors.unwrap_or_default() {
            if vectors.insert(stored_vector(&name).into_owned(), config.into_params(&name)?).is_some() {
                return Err(Failure::bad_input(format!("two vectors have the name `{name}`")));
            }
        }
        Ok(v1::CollectionSpec {
            name,
            vectors,
            partitions: self.shard_number.unwrap_or(0),
            replication_factor: self
                .replication_factor
                .filter(|factor| matches!(factor, 1..=3 | 5))
                .unwrap_or(0),
            ..Default::default()
        })
    }
}

impl SparseVectorConfig {
    fn into_params(self, name: &str) -> Result<v1::VectorParams, Failure> {
        check_vector_name(name).map_err(|reason| Failure::invalid("vector name", reason))?;
        if name.is_empty() {
            return Err(Failure::invalid("vector name", "the name of a sparse vector cannot be empty"));
        }
        let kind = v1::VectorKind::Sparse.into();
        let distance = v1::Distance::Dot.into();
        Ok(v1::VectorParams {
            kind,
            distance,
            idf: self.modifier == Some(Modifier::Idf),
            ..Default::default()
        })
    }
}

impl VectorConfig {
    fn into_params(
        self,
        name: &str,
        default_hnsw: Option<HnswConfig>,
        default_quantization: Option<&Value>,
    ) -> Result<v1::VectorParams, Failure> {
        check_vector_name(name).map_err(|reason| Failure::invalid("vector name", reason))?;
        let member = if name.is_empty() { "vectors.size".to_owned() } else { format!("vectors.{name}.size") };
        in_range(&member, self.size, 1, DIMS_MAX)?;
        let distance = match self.distance {
            DistanceName::Cosine => v1::Distance::Cosine,
            DistanceName::Euclid => v1::Distance::Euclidean,
            DistanceName::Dot => v1::Distance::Dot,
            DistanceName::Manhattan => v1::Distance::Manhattan,
        };
        let datatype = match self.datatype {
            // The turbo types scale each vector, so 16-bit floats lack their range.
            None | Some(DatatypeName::Float32 | DatatypeName::Turbo4) => v1::Datatype::F32,
            // 16 bits represent the integers up to 255 exactly.
            Some(DatatypeName::Uint8 | DatatypeName::Float16) => v1::Datatype::F16,
        };
        let kind =
            if self.multivector_config.is_some() { v1::VectorKind::Multi } else { v1::VectorKind::Dense };
        let hnsw = HnswConfig::merge(self.hnsw_config, default_hnsw);
        let quantization = quantization(self.quantization_config.as_ref().or(default_quantization))?;
        let is_graph = hnsw.is_some() || quantization != v1::Quantization::Unspecified;
        let index = if is_graph { v1::IndexKind::Hnsw } else { v1::IndexKind::Unspecified };
        Ok(v1::VectorParams {
            dims: self.size,
            distance: distance.into(),
            index: index.into(),
            hnsw,
            quantization: quantization.into(),
            datatype: datatype.into(),
            kind: kind.into(),
            ..Default::default()
        })
    }
}

impl HnswConfig {
    /// Returns the parameters of the graph. `m` is 0 in collections with a graph for each tenant, or during a bulk load. Flotilla then uses
    /// its default, because its filtered search needs no such graphs.
    fn merge(own: Option<HnswConfig>, default: Option<HnswConfig>) -> Option<v1::HnswParams> {
        let own = own.unwrap_or_default();
        let default = default.unwrap_or_default();
        let m = own.m.or(default.m).unwrap_or(0);
        let ef_construct = own.ef_construct.or(default.ef_construct);
        let params = v1::HnswParams {
            m: if m == 0 { 0 } else { m.clamp(M_RANGE.0, M_RANGE.1) },
            ef_construction: ef_construct.unwrap_or(0).min(EF_MAX),
            ..Default::default()
        };
        Some(params).filter(|params| params.m > 0 || params.ef_construction > 0)
    }
}

fn quantization(config: Option<&Value>) -> Result<v1::Quantization, Failure> {
    match config {
        None | Some(Value::Null) => Ok(v1::Quantization::Unspecified),
        Some(config) if config.get("scalar").is_some() => Ok(v1::Quantization::Scalar),
        Some(config) if config.get("product").is_some() => Ok(v1::Quantization::Product),
        Some(config) if config.get("binary").is_some() => Ok(v1::Quantization::Binary),
        // Its codes have 1 to 8 bits per component, and the scalar ones 8.
        Some(config) if config.get("turbo").is_some() => Ok(v1::Quantization::Scalar),
        Some(_) => Err(Failure::malformed("quantization_config: expected scalar, product, binary or turbo")),
    }
}

/// Describes a collection. Clients require all members.
pub(crate) async fn get(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request = v1::GetCollectionRequest { name: collection.name.clone() };
    let v1::GetCollectionResponse { collection: described, status } =
        call.backend.collection_status(request).await?;
    let status = status.unwrap_or_default();
    let replicas = described.map_or(1, |collection| collection.replicas);
    let payload_schema: BTreeMap<&String, Value> = collection
        .fields
        .iter()
        // The index of a field covers all records.
        .map(|(path, kind)| (path, shown_index(kind, status.records)))
        .collect();
    let state = match status.coverage.as_ref() {
        Some(coverage) if coverage.partitions_answered < coverage.partitions_total => "red",
        _ if status.index_progress < 1.0 || status.replicas_unavailable > 0 => "yellow",
        _ => "green",
    };
    let (dense, sparse): (Vec<_>, Vec<_>) =
        collection.vectors.iter().partition(|(_, vector)| vector.form != VectorForm::Sparse);
    let hnsw = dense.iter().find_map(|(_, vector)| vector.index.hnsw().copied()).unwrap_or_default();
    let vector_count = status.records * dense.len() as u64;
    Answer::json(&json!({
        "status": state,
        "optimizer_status": "ok",
        "indexed_vectors_count": vector_count.saturating_sub(status.unindexed_vectors),
        "points_count": status.records,
        "segments_count": status.segments.max(1),
        "config": {
            "params": {
                "vectors": dense_configs(&dense),
                "sparse_vectors": sparse_configs(&sparse, &collection.idf_vectors),
                "shard_number": collection.placement().partitions.len(),
                "replication_factor": replicas.max(1),
                "write_consistency_factor": replicas / 2 + 1,
                "on_disk_payload": true,
            },
            "hnsw_config": {
                "m": hnsw.m,
                "ef_construct": hnsw.ef_construction,
                "full_scan_threshold": 10_000,
                "max_indexing_threads": 0,
            },
            "optimizer_config": {
                "deleted_threshold": 0.2,
                "vacuum_min_vector_number": 1_000,
                "default_segment_number": 0,
                "flush_interval_sec": 5,
            },
            "wal_config": {"wal_capacity_mb": 32, "wal_segments_ahead": 0},
        },
        "payload_schema": payload_schema,
    }))
}

/// Returns the single configuration of a vector without a name, or the configurations by name. Clients distinguish both forms.
fn dense_configs(dense: &[(&String, &VectorSpec)]) -> Value {
    match dense {
        [(stored, spec)] if shown_vector(stored).is_empty() => dense_config(spec),
        dense => dense
            .iter()
            .map(|(stored, spec)| (shown_vector(stored).into_owned(), dense_config(spec)))
            .collect(),
    }
}

fn dense_config(spec: &VectorSpec) -> Value {
    let distance = match spec.distance {
        Distance::Cosine => DistanceName::Cosine,
        Distance::Euclidean => DistanceName::Euclid,
        Distance::Dot => DistanceName::Dot,
        // Qdrant has no vectors of bits. Both distances are sums of differences.
        Distance::Manhattan | Distance::Hamming => DistanceName::Manhattan,
    };
    let mut config = json!({"size": spec.dims, "distance": distance});
    if spec.form.datatype() != Datatype::F32 {
        config["datatype"] = json!(DatatypeName::Float16);
    }
    if matches!(spec.form, VectorForm::Multi(_)) {
        config["multivector_config"] = json!({"comparator": "max_sim"});
    }
    config
}

fn sparse_configs(sparse: &[(&String, &VectorSpec)], idf_vectors: &BTreeSet<String>) -> Value {
    let mut configs = serde_json::Map::new();
    for (stored, _) in sparse {
        let config = if idf_vectors.contains(*stored) { json!({"modifier": "idf"}) } else { json!({}) };
        configs.insert(shown_vector(stored).into_owned(), config);
    }
    configs.into()
}

/// Describes the payload index of a field.
fn shown_index(kind: &FieldType, points: u64) -> Value {
    let FieldType::Text(analyzer) = kind else { return json!({"data_type": kind.name(), "points": points}) };
    let mut shown = json!({"data_type": "text", "points": points});
    if let Some(rules) = analyzer.qdrant() {
        shown["params"] = shown_options(rules);
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(json: Value) -> Result<v1::CollectionSpec, Failure> {
        COLLECTION.parse::<NewCollection>(json)?.into_spec("docs".to_owned())
    }

    #[test]
    fn clients_create_collections() {
        let created = spec(json!({
            "vectors": {"size": 4, "distance": "Cosine", "on_disk": false},
            "sparse_vectors": {"bm25": {"modifier": "idf"}, "plain": {}},
            "replication_factor": 2,
        }));
        let created = created.unwrap();
        let names: Vec<&String> = created.vectors.keys().collect();
        assert_eq!(names, ["bm25", "default", "plain"]);
        assert_eq!((created.vectors["default"].dims, created.replication_factor), (4, 2));
        assert_eq!((created.vectors["plain"].idf, created.vectors["bm25"].idf), (false, true));

        let multitenant = spec(json!({
            "vectors": {"image": {"size": 8, "distance": "Euclid", "datatype": "uint8", "multivector_config": {"comparator": "max_sim"}}},
            "hnsw_config": {"m": 0, "payload_m": 16, "ef_construct": 100},
            "quantization_config": {"binary": {"always_ram": true}},
        }));
        let image = multitenant.unwrap().vectors.remove("image").unwrap();
        let hnsw = Some(v1::HnswParams { ef_construction: 100, ..Default::default() });
        assert_eq!((image.hnsw, image.quantization), (hnsw, v1::Quantization::Binary.into()));
        assert_eq!((image.kind, image.datatype), (v1::VectorKind::Multi.into(), v1::Datatype::F16.into()));
        assert!(spec(json!({})).unwrap().vectors.is_empty());
    }

    #[test]
    fn invalid_and_unsupported_settings_are_rejected() {
        let vectors = json!({"size": 4, "distance": "Dot"});
        for (json, code, text) in [
            (json!({"vectors": {"size": 0, "distance": "Dot"}}), 422, "vectors.size: value 0 invalid"),
            (json!({"vectors": {"size": 4, "distance": "Hamming"}}), 400, "Format error"),
            (
                json!({"vectors": vectors, "hnsw_config": {"ef_construct": 0}}),
                422,
                "hnsw_config.ef_construct",
            ),
            (json!({"vectors": vectors, "sharding_method": "custom"}), 501, "Shard keys"),
            (json!({"vectors": vectors, "strict_mode_config": {"enabled": true}}), 501, "strict mode"),
            (json!({"vectors": vectors, "metadata": {"a": 1}}), 501, "metadata"),
            (json!({"vectors": vectors, "quantization_config": {"lattice": {}}}), 400, "quantization"),
            (json!({"vectors": {"a": vectors}, "sparse_vectors": {"a": {}}}), 400, "two vectors"),
        ] {
            let failure = spec(json.clone()).unwrap_err();
            assert_eq!(failure.code.as_u16(), code, "{json}: {failure:?}");
            assert!(failure.text.contains(text), "{json}: {failure:?}");
        }
    }

    #[test]
    fn vectors_are_described_as_clients_expect() {
        let plain = VectorSpec::new(4, Distance::Cosine, Default::default());
        let unnamed = "default".to_owned();
        let named = "image".to_owned();
        let config = json!({"size": 4, "distance": "Cosine"});
        assert_eq!(dense_configs(&[(&unnamed, &plain)]), config);
        assert_eq!(dense_configs(&[(&named, &plain)]), json!({"image": config}));
        assert_eq!(
            dense_configs(&[(&unnamed, &plain), (&named, &plain)]),
            json!({"": config, "image": config})
        );
        assert_eq!(dense_configs(&[]), json!({}));
        assert_eq!(
            sparse_configs(&[(&"bm25".to_owned(), &plain)], &["bm25".to_owned()].into()),
            json!({"bm25": {"modifier": "idf"}})
        );
    }
}
