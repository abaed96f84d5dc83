//! Collections, their vectors, aliases, payload indexes and snapshots.

use serde_json::Value;

use super::from_json::{FromJson, impl_parsed_objects, impl_parsed_values, parsed};
use super::into_body::{IntoBody, enum_body, impl_conversions, impl_objects, impl_oneofs, impl_wrappers};
use super::settings::{DATATYPES, DISTANCES, MEMORIES, MODIFIERS, SHARDING_METHODS};
use crate::body_value::BodyValue;
use crate::messages::*;

/// The names of the enums' values, by number. Only descriptions have a number for an unknown type of index.
const DESCRIBED_TYPES: &[&str] =
    &["", "keyword", "integer", "float", "geo", "text", "bool", "datetime", "uuid"];
const INDEX_TYPES: &[&str] = DESCRIBED_TYPES.split_at(1).1;
const STATUSES: &[&str] = &["unknown", "green", "yellow", "red", "grey"];

impl_objects! {
    CreateCollection => {
        hnsw_config, wal_config, optimizers_config, shard_number, on_disk_payload,
        vectors_config as "vectors", replication_factor, write_consistency_factor, quantization_config,
        sharding_method in SHARDING_METHODS, sparse_vectors_config as "sparse_vectors", strict_mode_config,
        metadata, payload, id_tracker
    }
    UpdateCollection => {
        optimizers_config, params, hnsw_config, vectors_config as "vectors", quantization_config,
        sparse_vectors_config as "sparse_vectors", strict_mode_config, metadata
    }
    CollectionParamsDiff => {
        replication_factor, write_consistency_factor, on_disk_payload, read_fan_out_factor,
        read_fan_out_delay_ms, payload, id_tracker
    }
    VectorParamsDiff => { hnsw_config, quantization_config, on_disk, memory in MEMORIES }
    DenseVectorCreationConfig => { size, distance in DISTANCES, multivector_config, datatype in DATATYPES }
    SparseVectorCreationConfig => { modifier in MODIFIERS, datatype in DATATYPES }
    CreateFieldIndexCollection => { field_name, field_schema = field_schema(field_index_params, field_type) }
    ChangeAliases => { actions }
    CreateAlias => { collection_name, alias_name }
    RenameAlias => { old_alias_name, new_alias_name }
    DeleteAlias => { alias_name }
}

impl_wrappers! {
    VectorsConfigDiff.config,
    VectorParamsDiffMap.map,
    QuantizationConfigDiff.quantization,
    AliasOperations.action,
}

impl_oneofs! {
    vectors_config_diff::Config => { Params as "", ParamsMap }
    quantization_config_diff::Quantization => {
        Scalar as "scalar", Product as "product", Binary as "binary", Turboquant as "turbo", Disabled
    }
    create_vector_name_request::VectorConfig => { DenseConfig as "dense", SparseConfig as "sparse" }
    alias_operations::Action => {
        CreateAlias as "create_alias", RenameAlias as "rename_alias", DeleteAlias as "delete_alias"
    }
}

impl_conversions! { Disabled => |_| "Disabled"; }

fn field_schema(params: Option<PayloadIndexParams>, field_type: Option<i32>) -> Option<BodyValue> {
    params.into_member().or(enum_body(field_type, INDEX_TYPES))
}

impl_parsed_objects! {
    CollectionInfo => {
        status in STATUSES, optimizer_status, segments_count, config, warnings, payload_schema, points_count,
        indexed_vectors_count
    }
    CollectionConfig => {
        params, hnsw_config, optimizer_config, wal_config, quantization_config, strict_mode_config, metadata
    }
    CollectionParams => {
        shard_number, on_disk_payload, vectors_config as "vectors", replication_factor,
        write_consistency_factor, read_fan_out_factor, sharding_method in SHARDING_METHODS,
        sparse_vectors_config as "sparse_vectors", read_fan_out_delay_ms, payload, id_tracker
    }
    PayloadSchemaInfo => { data_type in DESCRIBED_TYPES, params, points }
    CollectionWarning => { message }
    CollectionDescription => { name }
    CollectionExists => { exists }
    AliasDescription => { alias_name, collection_name }
    SnapshotDescription => { name, creation_time, size, checksum }
}

impl_parsed_values! { OptimizerStatus => |json| Some(Self { ok: json == "ok" }); }

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;
    use crate::grpc::request::RequestMessage;
    use crate::messages::payload_index_params::IndexParams;
    use crate::messages::stemming_algorithm::StemmingParams;
    use crate::messages::vectors_config::Config;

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
        let described: CollectionInfo = parsed(&json!({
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
