//! Collections, their vectors, aliases and payload indexes.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::request::{EndpointRequest, RequestMessage, enum_name};
use super::response::{ResponseMessage, enum_number};
use super::settings::{Setting, member};
use crate::body_value::BodyValue;
use crate::call::Parameters;
use crate::messages::alias_operations::Action;
use crate::messages::create_vector_name_request::VectorConfig as NewVectorConfig;
use crate::messages::{
    AliasDescription, ChangeAliases, CollectionDescription, CollectionExists, CollectionExistsRequest,
    CollectionExistsResponse, CollectionInfo, CollectionOperationResponse, CollectionWarning,
    CreateCollection, CreateFieldIndexCollection, CreateVectorNameRequest, DeleteCollection,
    DeleteFieldIndexCollection, DeleteVectorNameRequest, GetCollectionInfoRequest, GetCollectionInfoResponse,
    ListAliasesRequest, ListAliasesResponse, ListCollectionAliasesRequest, ListCollectionsRequest,
    ListCollectionsResponse, OptimizerStatus, PayloadSchemaInfo, UpdateCollection,
};

/// The names of the enums' values, by number.
const INDEX_TYPES: &[&str] = &["keyword", "integer", "float", "geo", "text", "bool", "datetime", "uuid"];
const STATUSES: &[&str] = &["unknown", "green", "yellow", "red", "grey"];

impl RequestMessage for CreateCollection {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(
            self.collection_name.clone(),
            self.timeout,
            self.into_body().unwrap_or(BodyValue::Null),
        )
    }
}

impl RequestMessage for UpdateCollection {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(
            self.collection_name.clone(),
            self.timeout,
            self.into_body().unwrap_or(BodyValue::Null),
        )
    }
}

impl RequestMessage for CreateVectorNameRequest {
    fn into_request(self) -> EndpointRequest {
        let body = self.vector_config.and_then(|config| match config {
            NewVectorConfig::DenseConfig(config) => member("dense", config),
            NewVectorConfig::SparseConfig(config) => member("sparse", config),
        });
        let body = body.unwrap_or(BodyValue::Null);
        EndpointRequest::new(self.collection_name, self.timeout, body)
            .waiting(self.wait)
            .for_part(self.vector_name)
    }
}

impl RequestMessage for DeleteVectorNameRequest {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(self.collection_name, self.timeout, BodyValue::Null)
            .waiting(self.wait)
            .for_part(self.vector_name)
    }
}

impl RequestMessage for ChangeAliases {
    fn into_request(self) -> EndpointRequest {
        fn name(member: &'static str, name: String) -> (&'static str, Option<BodyValue>) {
            (member, Some(name.into()))
        }
        let actions = BodyValue::list(self.actions, |operation| match operation.action {
            Some(Action::CreateAlias(create)) => {
                let names =
                    [name("collection_name", create.collection_name), name("alias_name", create.alias_name)];
                BodyValue::member("create_alias", BodyValue::object(names))
            }
            Some(Action::RenameAlias(rename)) => {
                let names = [
                    name("old_alias_name", rename.old_alias_name),
                    name("new_alias_name", rename.new_alias_name),
                ];
                BodyValue::member("rename_alias", BodyValue::object(names))
            }
            Some(Action::DeleteAlias(delete)) => {
                BodyValue::member("delete_alias", BodyValue::member("alias_name", delete.alias_name))
            }
            None => BodyValue::Null,
        });
        let parameters = Parameters { waits: false, timeout: self.timeout };
        EndpointRequest { path: Vec::new(), parameters, body: BodyValue::member("actions", actions) }
    }
}

impl RequestMessage for DeleteCollection {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(self.collection_name, self.timeout, BodyValue::Null)
    }
}

/// Implements requests that only contain the name of a collection.
macro_rules! impl_requests {
    ($($message:ty,)*) => {
        $(impl RequestMessage for $message {
            fn into_request(self) -> EndpointRequest {
                EndpointRequest::new(self.collection_name, None, BodyValue::Null)
            }
        })*
    };
}

impl_requests! { GetCollectionInfoRequest, CollectionExistsRequest, ListCollectionAliasesRequest, }

impl RequestMessage for ListCollectionsRequest {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::without_collection()
    }
}

impl RequestMessage for ListAliasesRequest {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::without_collection()
    }
}

impl RequestMessage for CreateFieldIndexCollection {
    fn into_request(self) -> EndpointRequest {
        let schema =
            self.field_index_params.into_body().or(self.field_type.map(|kind| enum_name(kind, INDEX_TYPES)));
        let body =
            BodyValue::object([("field_name", Some(self.field_name.into())), ("field_schema", schema)]);
        EndpointRequest::new(self.collection_name, self.timeout, body).waiting(self.wait)
    }
}

impl RequestMessage for DeleteFieldIndexCollection {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::new(self.collection_name, self.timeout, BodyValue::Null)
            .waiting(self.wait)
            .for_part(self.field_name)
    }
}

impl ResponseMessage for CollectionOperationResponse {
    type Result = bool;

    fn from_result(result: bool, time: f64) -> CollectionOperationResponse {
        CollectionOperationResponse { result, time }
    }
}

#[derive(Deserialize)]
pub(super) struct ExistsResult {
    exists: bool,
}

impl ResponseMessage for CollectionExistsResponse {
    type Result = ExistsResult;

    fn from_result(ExistsResult { exists }: ExistsResult, time: f64) -> CollectionExistsResponse {
        CollectionExistsResponse { result: Some(CollectionExists { exists }), time }
    }
}

#[derive(Deserialize)]
pub(super) struct ListResult {
    collections: Vec<NamedResult>,
}

#[derive(Deserialize)]
struct NamedResult {
    name: String,
}

impl ResponseMessage for ListCollectionsResponse {
    type Result = ListResult;

    fn from_result(result: ListResult, time: f64) -> ListCollectionsResponse {
        let collections = result.collections.into_iter();
        let collections = collections.map(|NamedResult { name }| CollectionDescription { name }).collect();
        ListCollectionsResponse { collections, time }
    }
}

#[derive(Deserialize)]
pub(super) struct AliasesResult {
    aliases: Vec<AliasResult>,
}

#[derive(Deserialize)]
struct AliasResult {
    alias_name: String,
    collection_name: String,
}

impl ResponseMessage for ListAliasesResponse {
    type Result = AliasesResult;

    fn from_result(result: AliasesResult, time: f64) -> ListAliasesResponse {
        let aliases = result.aliases.into_iter().map(|AliasResult { alias_name, collection_name }| {
            AliasDescription { alias_name, collection_name }
        });
        ListAliasesResponse { aliases: aliases.collect(), time }
    }
}

impl ResponseMessage for GetCollectionInfoResponse {
    type Result = Value;

    fn from_result(result: Value, time: f64) -> GetCollectionInfoResponse {
        GetCollectionInfoResponse { result: Some(collection_info(&result)), time }
    }
}

fn collection_info(result: &Value) -> CollectionInfo {
    let warnings = result["warnings"].as_array().into_iter().flatten();
    let warnings = warnings.filter_map(|warning| String::from_json(&warning["message"]));
    CollectionInfo {
        status: enum_number(&result["status"], STATUSES).unwrap_or_default(),
        optimizer_status: Some(OptimizerStatus { ok: result["optimizer_status"] == "ok" }),
        segments_count: u64_at(result, "/segments_count").unwrap_or_default(),
        config: Setting::from_json(&result["config"]),
        warnings: warnings.map(|message| CollectionWarning { message }).collect(),
        payload_schema: members(&result["payload_schema"], |index| PayloadSchemaInfo {
            // The first number means an unknown type.
            data_type: enum_number(&index["data_type"], INDEX_TYPES).map_or(0, |kind| kind + 1),
            params: Setting::from_json(&index["params"]),
            points: index["points"].as_u64(),
        }),
        points_count: u64_at(result, "/points_count"),
        indexed_vectors_count: u64_at(result, "/indexed_vectors_count"),
    }
}

fn u64_at(result: &Value, path: &str) -> Option<u64> {
    result.pointer(path).and_then(Value::as_u64)
}

/// Converts the members of an object.
fn members<T>(object: &Value, convert: impl Fn(&Value) -> T) -> BTreeMap<String, T> {
    let members = object.as_object().into_iter().flat_map(Map::iter);
    members.map(|(name, value)| (name.clone(), convert(value))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::settings::{DATATYPES, DISTANCES, MODIFIERS};
    use super::*;
    use crate::messages::payload_index_params::IndexParams;
    use crate::messages::stemming_algorithm::StemmingParams;
    use crate::messages::vectors_config::Config;
    use crate::messages::{
        Datatype, Distance, FieldType, HnswConfigDiff, Modifier, MultiVectorConfig, PayloadIndexParams,
        PayloadSchemaType, SnowballParams, SparseVectorConfig, SparseVectorParams, StemmingAlgorithm,
        TextIndexParams, VectorParams, VectorParamsMap, VectorsConfig,
    };

    fn body(message: impl RequestMessage) -> Value {
        Value::deserialize(message.into_request().body).unwrap()
    }

    #[test]
    fn names_have_the_numbers_of_the_enums() {
        assert_eq!(DISTANCES[Distance::Manhattan as usize], "Manhattan");
        assert_eq!(DATATYPES[Datatype::Float16 as usize], "float16");
        assert_eq!(MODIFIERS[Modifier::Idf as usize], "idf");
        for (name, (field, schema)) in INDEX_TYPES.iter().zip([
            (FieldType::Keyword, PayloadSchemaType::Keyword),
            (FieldType::Integer, PayloadSchemaType::Integer),
            (FieldType::Float, PayloadSchemaType::Float),
            (FieldType::Geo, PayloadSchemaType::Geo),
            (FieldType::Text, PayloadSchemaType::Text),
            (FieldType::Bool, PayloadSchemaType::Bool),
            (FieldType::Datetime, PayloadSchemaType::Datetime),
            (FieldType::Uuid, PayloadSchemaType::Uuid),
        ]) {
            assert_eq!(schema.as_str_name().to_lowercase(), *name);
            assert_eq!(schema as i32, field as i32 + 1);
        }
    }

    #[test]
    fn collections_are_created_as_in_the_rest_api() {
        let params = |size| VectorParams { size, distance: Distance::Cosine.into(), ..Default::default() };
        let vectors_config = |config| Some(VectorsConfig { config: Some(config) });
        let unnamed = CreateCollection {
            vectors_config: vectors_config(Config::Params(VectorParams {
                hnsw_config: Some(HnswConfigDiff { m: Some(0), ..Default::default() }),
                datatype: Some(Datatype::Uint8.into()),
                multivector_config: Some(MultiVectorConfig {}),
                ..params(4)
            })),
            shard_number: Some(2),
            sharding_method: Some(1),
            ..Default::default()
        };
        let vector = json!({
            "size": 4, "distance": "Cosine", "hnsw_config": {"m": 0}, "datatype": "uint8", "multivector_config": {},
        });
        assert_eq!(
            body(unnamed),
            json!({"vectors": vector, "shard_number": 2, "sharding_method": "custom", "metadata": {}})
        );
        let map = BTreeMap::from([("image".to_owned(), params(8))]);
        let words = SparseVectorParams { modifier: Some(Modifier::Idf.into()), index: None };
        let named = CreateCollection {
            vectors_config: vectors_config(Config::ParamsMap(VectorParamsMap { map })),
            sparse_vectors_config: Some(SparseVectorConfig {
                map: BTreeMap::from([("w".to_owned(), words)]),
            }),
            ..Default::default()
        };
        let vectors = json!({"image": {"size": 8, "distance": "Cosine"}});
        assert_eq!(
            body(named),
            json!({"vectors": vectors, "sparse_vectors": {"w": {"modifier": "idf"}}, "metadata": {}})
        );
    }

    #[test]
    fn payload_indexes_have_the_members_of_the_rest_api() {
        let field_name = "a".to_owned();
        let field_type = Some(FieldType::Uuid.into());
        let plain = CreateFieldIndexCollection { field_name, field_type, ..Default::default() };
        assert_eq!(body(plain.clone()), json!({"field_name": "a", "field_schema": "uuid"}));
        let snowball = StemmingParams::Snowball(SnowballParams { language: "english".to_owned() });
        let text = TextIndexParams {
            stemmer: Some(StemmingAlgorithm { stemming_params: Some(snowball) }),
            ..Default::default()
        };
        let params = PayloadIndexParams { index_params: Some(IndexParams::TextIndexParams(text)) };
        let schema = json!({"type": "text", "stemmer": {"language": "english"}});
        assert_eq!(
            body(CreateFieldIndexCollection { field_index_params: Some(params), ..plain }),
            json!({"field_name": "a", "field_schema": schema})
        );
    }

    #[test]
    fn collections_are_described_as_in_the_rest_api() {
        let described = collection_info(&json!({
            "status": "yellow",
            "optimizer_status": "ok",
            "indexed_vectors_count": 5,
            "points_count": 7,
            "segments_count": 2,
            "config": {
                "params": {
                    "vectors": {"size": 4, "distance": "Dot"},
                    "sparse_vectors": {"w": {"modifier": "idf"}, "plain": {}},
                    "shard_number": 3,
                },
                "hnsw_config": {"m": 16, "ef_construct": 100},
                "optimizer_config": {"deleted_threshold": 0.2, "flush_interval_sec": 5},
            },
            "payload_schema": {"a": {"data_type": "integer", "points": 7}},
        }));
        assert_eq!(described.status(), crate::messages::CollectionStatus::Yellow);
        assert_eq!((described.points_count, described.indexed_vectors_count), (Some(7), Some(5)));
        let schema =
            PayloadSchemaInfo { data_type: PayloadSchemaType::Integer.into(), params: None, points: Some(7) };
        assert_eq!(described.payload_schema["a"], schema);
        let config = described.config.unwrap();
        assert_eq!(config.hnsw_config.unwrap().m, Some(16));
        let params = config.params.unwrap();
        let unnamed = VectorParams { size: 4, distance: Distance::Dot.into(), ..Default::default() };
        assert_eq!(
            (params.shard_number, params.vectors_config.unwrap().config),
            (3, Some(Config::Params(unnamed)))
        );
        let modifiers: Vec<Option<i32>> =
            params.sparse_vectors_config.unwrap().map.into_values().map(|vector| vector.modifier).collect();
        assert_eq!(modifiers, [None, Some(Modifier::Idf as i32)]);
    }
}
