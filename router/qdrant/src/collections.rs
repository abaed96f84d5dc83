//! Collections: list, create, update and delete; add and remove vectors.
//!
//! Flotilla chooses the storage, the optimization and the number of replicas itself. It only
//! [stores](settings) settings for them.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::limits::{DIMS_MAX, EF_MAX, M_RANGE};
use flotilla_model::schema::AnnotationSubject::{Collection, Vector};
use flotilla_model::schema::{Annotations, VectorForm, check_values};
use flotilla_model::template::is_template;
use flotilla_model::tenant::split_qualified_name;
use flotilla_proto::convert::spec_to_wire;
use flotilla_proto::v1;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::backend::Backend;
use crate::call::RestCall;
use crate::constraints::{ADDED_VECTOR, COLLECTION};
use crate::failure::{Failure, in_range};
use crate::maps::{inserted, json_object};
use crate::names::{check_vector_name, shown_collection, stored_vector};
use crate::payload::PayloadJson;
use crate::settings;
use crate::target::collection_name;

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

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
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
    Turbo4,
    Turbo8,
    Turbo16,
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

/// The settings of a graph that Flotilla also has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
struct HnswConfig {
    m: Option<u32>,
    ef_construct: Option<u32>,
}

/// Visits all pages of the collections with this prefix. Qdrant's lists have no pages.
pub(crate) async fn for_each_page(
    backend: &Backend,
    prefix: &str,
    mut visit: impl FnMut(v1::ListCollectionsResponse),
) -> Result<(), Failure> {
    let mut request =
        v1::ListCollectionsRequest { prefix: prefix.to_owned(), page_size: 1_000, ..Default::default() };
    loop {
        let page = backend.list_collections(request.clone()).await?;
        request.after.clone_from(&page.next_after);
        visit(page);
        if request.after.is_empty() {
            return Ok(());
        }
    }
}

pub(crate) async fn list(call: RestCall) -> Result<Answer, Failure> {
    let mut names: Vec<Value> = Vec::new();
    for_each_page(&call.backend, "", |page| {
        let specs = page.collections.iter().filter_map(|collection| collection.spec.as_ref());
        // Qdrant's clients cannot use the name of a template.
        let specs = specs.filter(|spec| !is_template(&spec.name));
        names.extend(specs.map(|spec| json!({"name": shown_collection(&spec.name)})));
    })
    .await?;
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
    let (new, given) = COLLECTION.parse::<NewCollection>(call.body().await?.parse()?)?;
    let mut spec = new.into_spec(name, given)?;
    let created = call
        .backend
        .create_collection(v1::CreateCollectionRequest { spec: Some(spec.clone()), exist_ok: false })
        .await;
    match created {
        // Qdrant accepts more replicas than the cluster has nodes.
        Err(failure) if spec.replication_factor > 1 && failure.text.contains("replication_factor") => {
            let key = settings::key(Collection, "params.replication_factor");
            spec.annotations.insert(key, spec.replication_factor.to_string());
            spec.replication_factor = 0;
            call.backend
                .create_collection(v1::CreateCollectionRequest { spec: Some(spec.clone()), exist_ok: false })
                .await?;
        }
        Err(failure) if failure.code == axum::http::StatusCode::CONFLICT => {
            let is_alias = call
                .collection()
                .await
                .is_ok_and(|found| split_qualified_name(&found.placement().spec.name).1 != spec.name);
            let reason = format!("an alias with the name `{}` already exists", call.path_part(0));
            return Err(if is_alias { Failure::bad_input(reason) } else { failure });
        }
        created => drop(created?),
    }
    Answer::json(&true)
}

/// Changes the settings that the request contains, and keeps the others.
pub(crate) async fn update(mut call: RestCall) -> Result<Answer, Failure> {
    #[derive(Deserialize)]
    struct SettingsChange {
        vectors: Option<BTreeMap<String, IgnoredAny>>,
        sparse_vectors: Option<BTreeMap<String, SparseVectorConfig>>,
    }
    let collection = call.collection().await?;
    let (SettingsChange { vectors, sparse_vectors }, given) =
        COLLECTION.parse(call.body().await?.parse()?)?;
    let mut annotations = collection_annotations(&given)?;
    for name in vectors.unwrap_or_default().keys() {
        let field = collection.vector(name)?;
        if field.spec.form == VectorForm::Sparse {
            return Err(Failure::no_vector(name));
        }
        let vector = &given["vectors"][name];
        // An empty object restores the graph settings of the collection.
        if vector["hnsw_config"] == json!({}) {
            let stored = settings::overlay(&collection, Vector(field.stored), &Value::Null);
            let graph = settings::to_annotations(
                Vector(field.stored),
                &json!({"hnsw_config": stored["hnsw_config"]}),
            );
            annotations.extend(graph.into_keys().map(|key| (key, String::new())));
        }
        annotations.extend(dense_annotations(field.stored, vector, None));
    }
    let mut idf = BTreeMap::new();
    for (name, config) in sparse_vectors.unwrap_or_default() {
        let field = collection.vector(&name)?;
        if field.spec.form != VectorForm::Sparse {
            return Err(Failure::no_vector(&name));
        }
        annotations.extend(config.annotations(field.stored, &given["sparse_vectors"][&name]["index"]));
        idf.extend(config.modifier.map(|modifier| (field.stored.to_owned(), modifier == Modifier::Idf)));
    }
    mark_removals(&mut annotations);
    if !idf.is_empty() || !annotations.is_empty() {
        let request = v1::UpdateCollectionRequest { idf, annotations, ..collection.update_request() };
        call.backend.update_collection(request).await?;
    }
    Answer::json(&true)
}

/// In an update, null removes a key of the metadata, and `Disabled` removes a quantization.
fn mark_removals(annotations: &mut Annotations) {
    let metadata = settings::key(Collection, "metadata.");
    for (key, value) in annotations {
        let removal = if key.starts_with(&metadata) { "null" } else { "\"Disabled\"" };
        if value == removal {
            value.clear();
        }
    }
}

/// Returns the settings of a checked body that belong to no vector.
fn collection_annotations(given: &Value) -> Result<Annotations, Failure> {
    if let Some(PayloadJson(metadata)) = Option::deserialize(&given["metadata"])? {
        check_values("metadata", &metadata).map_err(Failure::bad_input)?;
    }
    let names =
        ["params", "hnsw_config", "quantization_config", "wal_config", "strict_mode_config", "metadata"];
    let mut stored = json_object(names.map(|name| (name, given[name].clone())));
    stored["optimizer_config"] = given["optimizers_config"].clone();
    // A description has null instead of `auto`.
    if stored["optimizer_config"]["max_optimization_threads"] == "auto" {
        stored["optimizer_config"]["max_optimization_threads"] = Value::Null;
    }
    Ok(settings::to_annotations(Collection, &stored))
}

fn dense_annotations(stored_name: &str, given: &Value, datatype: Option<DatatypeName>) -> Annotations {
    let names = ["hnsw_config", "quantization_config", "on_disk", "memory"];
    let mut stored = json_object(names.map(|name| (name, given[name].clone())));
    stored["datatype"] = json!(datatype);
    settings::to_annotations(Vector(stored_name), &stored)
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
    let stored = stored_vector(&name).into_owned();
    let (new, given) = ADDED_VECTOR.parse(call.body().await?.parse()?)?;
    let is_uint8 = matches!(&new, NewVector::Dense(config) if config.datatype == Some(DatatypeName::Uint8));
    let (annotations, params) = match new {
        NewVector::Dense(config) => {
            let hnsw = HnswConfig::deserialize(&settings::section(&collection, "hnsw_config")).ok();
            let quantization = settings::get(&collection, Collection, "quantization_config");
            let annotations = dense_annotations(&stored, &given["dense"], config.datatype);
            (annotations, config.into_params(&name, hnsw, Some(&quantization))?)
        }
        NewVector::Sparse(config) => {
            (config.annotations(&stored, &given["sparse"]), config.into_params(&name)?)
        }
    };
    let datatype = settings::datatype(&collection, &stored);
    let has_same_range = datatype.is_null() || (datatype == "uint8") == is_uint8;
    let existing = spec_to_wire(&collection).vectors.remove(&stored);
    // An unspecified datatype means 32-bit floats.
    match existing {
        Some(existing) if has_same_range && vector_settings(&existing) == vector_settings(&params) => {}
        Some(_) => {
            return Err(Failure::bad_input(format!("Vector `{name}` already exists with other settings")));
        }
        None => {
            let add_vectors = inserted([(stored, params)]);
            let request =
                v1::UpdateCollectionRequest { add_vectors, annotations, ..collection.update_request() };
            call.backend.update_collection(request).await?;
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
        let request =
            v1::UpdateCollectionRequest { drop_vectors: vec![stored], ..collection.update_request() };
        call.backend.update_collection(request).await?;
    }
    Answer::json(&call.written())
}

pub(crate) async fn delete(call: RestCall) -> Result<Answer, Failure> {
    let name = collection_name(call.path_part(0))?;
    match call.backend.delete_collection(v1::DeleteCollectionRequest { name, ..Default::default() }).await {
        Ok(_) => Answer::json(&true),
        Err(failure) if failure.is_not_found() => Answer::json(&false),
        Err(failure) => Err(failure),
    }
}

impl NewCollection {
    /// `given` contains the checked settings of the same body.
    fn into_spec(self, name: String, mut given: Value) -> Result<v1::CollectionSpec, Failure> {
        if self.sharding_method.is_some_and(|method| method != "auto") {
            return Err(Failure::unsupported("Shard keys (`sharding_method`) are"));
        }
        quantization(self.quantization_config.as_ref())?;
        let replication_factor = self.replication_factor.filter(|factor| matches!(factor, 1..=3 | 5));
        let names =
            ["sharding_method", "write_consistency_factor", "on_disk_payload", "payload", "id_tracker"];
        // The schema contains a factor that applies.
        let names = names.into_iter().chain(replication_factor.is_none().then_some("replication_factor"));
        given["params"] = json_object(names.filter_map(|name| Some((name, given.get(name)?.clone()))));
        let mut annotations = collection_annotations(&given)?;
        let default_hnsw = self.hnsw_config;
        let default_quantization = self.quantization_config;
        let dense = match self.vectors {
            None => BTreeMap::new(),
            Some(VectorConfigs::Unnamed(config)) => inserted([(String::new(), config)]),
            Some(VectorConfigs::Named(configs)) => configs,
        };
        let mut vectors = BTreeMap::new();
        for (name, config) in dense {
            meter::charge(2_000);
            let stored = stored_vector(&name).into_owned();
            annotations.extend(dense_annotations(&stored, &given["vectors"][&name], config.datatype));
            let params = config.into_params(&name, default_hnsw, default_quantization.as_ref())?;
            vectors.insert(stored, params);
        }
        for (name, config) in self.sparse_vectors.unwrap_or_default() {
            meter::charge(1_000);
            let stored = stored_vector(&name).into_owned();
            annotations.extend(config.annotations(&stored, &given["sparse_vectors"][&name]["index"]));
            if vectors.insert(stored, config.into_params(&name)?).is_some() {
                return Err(Failure::bad_input(format!(
                    "Dense and sparse vector names must be unique - duplicate found with '{name}'"
                )));
            }
        }
        Ok(v1::CollectionSpec {
            name,
            vectors,
            partitions: self.shard_number.unwrap_or(0),
            replication_factor: replication_factor.unwrap_or(0),
            annotations,
            ..Default::default()
        })
    }
}

impl SparseVectorConfig {
    fn annotations(&self, stored_name: &str, index: &Value) -> Annotations {
        // The schema contains the modifier `idf`.
        let modifier = (self.modifier == Some(Modifier::None)).then_some("none");
        settings::to_annotations(Vector(stored_name), &json!({"index": index, "modifier": modifier}))
    }

    fn into_params(self, name: &str) -> Result<v1::VectorParams, Failure> {
        check_vector_name(name).map_err(|reason| Failure::invalid("vector name", reason))?;
        if name.is_empty() {
            return Err(Failure::invalid("vector name", "Sparse vector name cannot be empty"));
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
            None
            | Some(
                DatatypeName::Float32 | DatatypeName::Turbo4 | DatatypeName::Turbo8 | DatatypeName::Turbo16,
            ) => v1::Datatype::F32,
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
    /// Returns the parameters of the graph. `m` is 0 in collections with a graph for each tenant, or during a
    /// bulk load. Flotilla then uses its default, because its filtered search needs no such graphs.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(json: Value) -> Result<v1::CollectionSpec, Failure> {
        let (new, given) = COLLECTION.parse::<NewCollection>(json)?;
        new.into_spec("docs".to_owned(), given)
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
            (json!({"vectors": vectors, "strict_mode_config": {"max_timeout": 0}}), 422, "max_timeout"),
            (json!({"vectors": vectors, "metadata": [1]}), 400, "metadata"),
            (json!({"vectors": vectors, "quantization_config": {"lattice": {}}}), 400, "quantization"),
            (json!({"vectors": {"a": vectors}, "sparse_vectors": {"a": {}}}), 400, "must be unique"),
        ] {
            let failure = spec(json.clone()).unwrap_err();
            assert_eq!(failure.code.as_u16(), code, "{json}: {failure:?}");
            assert!(failure.text.contains(text), "{json}: {failure:?}");
        }
    }
}
