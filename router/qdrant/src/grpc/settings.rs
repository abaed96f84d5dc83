//! Converts the settings of collections, vectors and payload indexes in both directions. Most fields have the
//! same names in JSON.

use std::collections::BTreeMap;

use serde_json::Value;

use super::request::{MEMORIES, enum_body, enum_name};
use super::response::enum_number;
use super::results::value_message;
use super::text_index::{text_index_message, text_index_schema};
use super::values::value;
use crate::body_value::BodyValue;
use crate::messages;
use crate::messages::binary_quantization_query_encoding::Variant as QueryEncoding;
use crate::messages::max_optimization_threads::Variant as Threads;
use crate::messages::payload_index_params::IndexParams;
use crate::messages::quantization_config::Quantization;
use crate::messages::quantization_config_diff::Quantization as QuantizationDiff;
use crate::messages::vectors_config::Config;
use crate::messages::vectors_config_diff::Config as ConfigDiff;
use crate::settings::members;

/// The names of the enums' values, by number. The empty name means that the value is not set.
pub(super) const DISTANCES: &[&str] = &["UnknownDistance", "Cosine", "Euclid", "Dot", "Manhattan"];
pub(super) const DATATYPES: &[&str] = &["", "float32", "uint8", "float16", "turbo4", "turbo8", "turbo16"];
pub(super) const MODIFIERS: &[&str] = &["none", "idf"];
const SHARDING_METHODS: &[&str] = &["auto", "custom"];
const SCALAR_TYPES: &[&str] = &["", "int8"];
const COMPRESSIONS: &[&str] = &["x4", "x8", "x16", "x32", "x64"];
const ENCODINGS: &[&str] = &["one_bit", "two_bits", "one_and_half_bits"];
const QUERY_ENCODINGS: &[&str] = &["default", "binary", "scalar4bits", "scalar8bits"];
const BIT_SIZES: &[&str] = &["bits1", "bits1_5", "bits2", "bits4", "bits8"];

/// A part of a message with a counterpart in JSON. `None` means that the member is absent.
pub(super) trait Setting: Sized {
    fn into_body(self) -> Option<BodyValue>;

    /// Types that occur only in requests keep this default.
    fn from_json(_json: &Value) -> Option<Self> {
        None
    }
}

/// Implements [`Setting`] for messages that are objects. `as` precedes another name in JSON, and `in` the
/// names of an enum.
macro_rules! impl_objects {
    (@name $field:ident) => { stringify!($field) };
    (@name $field:ident $name:literal) => { $name };
    (@body $value:expr) => { $value.into_body() };
    (@body $value:expr, $names:ident) => { enum_body($value, $names) };
    (@field $json:expr) => { Setting::from_json($json) };
    (@field $json:expr, $names:ident) => { enum_number($json, $names).map(Into::into) };
    ($($message:ident { $($field:ident $(as $name:literal)? $(in $names:ident)?),* })*) => {
        $(impl Setting for messages::$message {
            fn into_body(self) -> Option<BodyValue> {
                Some(BodyValue::object([
                    $((impl_objects!(@name $field $($name)?), impl_objects!(@body self.$field $(, $names)?)),)*
                ]))
            }

            #[allow(clippy::needless_update, reason = "only some messages have further fields")]
            fn from_json(json: &Value) -> Option<Self> {
                json.is_object().then(|| Self {
                    $($field: impl_objects!(@field &json[impl_objects!(@name $field $($name)?)] $(, $names)?)
                        .unwrap_or_default(),)*
                    ..Default::default()
                })
            }
        })*
    };
}

impl_objects! {
    CreateCollection {
        hnsw_config, wal_config, optimizers_config, shard_number, on_disk_payload,
        vectors_config as "vectors", replication_factor, write_consistency_factor, quantization_config,
        sharding_method in SHARDING_METHODS, sparse_vectors_config as "sparse_vectors", strict_mode_config,
        metadata, payload, id_tracker
    }
    UpdateCollection {
        optimizers_config, params, hnsw_config, vectors_config as "vectors", quantization_config,
        sparse_vectors_config as "sparse_vectors", strict_mode_config, metadata
    }
    CollectionConfig {
        params, hnsw_config, optimizer_config, wal_config, quantization_config, strict_mode_config, metadata
    }
    CollectionParams {
        shard_number, on_disk_payload, vectors_config as "vectors", replication_factor,
        write_consistency_factor, read_fan_out_factor, sharding_method in SHARDING_METHODS,
        sparse_vectors_config as "sparse_vectors", read_fan_out_delay_ms, payload, id_tracker
    }
    CollectionParamsDiff {
        replication_factor, write_consistency_factor, on_disk_payload, read_fan_out_factor,
        read_fan_out_delay_ms, payload, id_tracker
    }
    VectorParams {
        size, distance in DISTANCES, hnsw_config, quantization_config, on_disk, datatype in DATATYPES,
        multivector_config, memory in MEMORIES
    }
    VectorParamsDiff { hnsw_config, quantization_config, on_disk, memory in MEMORIES }
    MultiVectorConfig {}
    SparseVectorParams { index, modifier in MODIFIERS }
    SparseIndexConfig { full_scan_threshold, on_disk, datatype in DATATYPES, memory in MEMORIES }
    HnswConfigDiff {
        m, ef_construct, full_scan_threshold, max_indexing_threads, on_disk, payload_m, inline_storage,
        memory in MEMORIES
    }
    OptimizersConfigDiff {
        deleted_threshold, vacuum_min_vector_number, default_segment_number, max_segment_size,
        memmap_threshold, indexing_threshold, flush_interval_sec,
        deprecated_max_optimization_threads as "max_optimization_threads", max_optimization_threads,
        prevent_unoptimized
    }
    WalConfigDiff { wal_capacity_mb, wal_segments_ahead, wal_retain_closed }
    PayloadStorageParams { memory in MEMORIES }
    IdTrackerParams { memory in MEMORIES }
    ScalarQuantization { r#type as "type" in SCALAR_TYPES, quantile, always_ram, memory in MEMORIES }
    ProductQuantization { compression in COMPRESSIONS, always_ram, memory in MEMORIES }
    BinaryQuantization { always_ram, encoding in ENCODINGS, query_encoding, memory in MEMORIES }
    TurboQuantization { always_ram, bits in BIT_SIZES, memory in MEMORIES }
    StrictModeConfig {
        enabled, max_query_limit, max_timeout, unindexed_filtering_retrieve, unindexed_filtering_update,
        search_max_hnsw_ef, search_allow_exact, search_max_oversampling, upsert_max_batchsize,
        max_collection_vector_size_bytes, read_rate_limit, write_rate_limit,
        max_collection_payload_size_bytes, filter_max_conditions, condition_max_size, multivector_config,
        sparse_config, max_points_count, max_payload_index_count, search_max_batchsize,
        max_resident_memory_percent
    }
    StrictModeMultivector { max_vectors }
    StrictModeSparse { max_length }
    KeywordIndexParams { is_tenant, on_disk, enable_hnsw, prefix, memory in MEMORIES, nested }
    IntegerIndexParams { lookup, range, is_principal, on_disk, enable_hnsw, memory in MEMORIES, nested }
    FloatIndexParams { on_disk, is_principal, enable_hnsw, memory in MEMORIES, nested }
    GeoIndexParams { on_disk, enable_hnsw, memory in MEMORIES, nested }
    BoolIndexParams { on_disk, enable_hnsw, memory in MEMORIES, nested }
    DatetimeIndexParams { on_disk, is_principal, enable_hnsw, memory in MEMORIES, nested }
    UuidIndexParams { is_tenant, on_disk, enable_hnsw, memory in MEMORIES, nested }
    DenseVectorCreationConfig { size, distance in DISTANCES, multivector_config, datatype in DATATYPES }
    SparseVectorCreationConfig { modifier in MODIFIERS, datatype in DATATYPES }
}

/// Implements [`Setting`] for messages that JSON replaces by their only field.
macro_rules! impl_wrappers {
    ($($message:ident.$field:ident,)*) => {
        $(impl Setting for messages::$message {
            fn into_body(self) -> Option<BodyValue> {
                self.$field.into_body()
            }

            fn from_json(json: &Value) -> Option<Self> {
                Some(Self { $field: Setting::from_json(json)? })
            }
        })*
    };
}

impl_wrappers! {
    VectorsConfig.config, VectorsConfigDiff.config, VectorParamsMap.map, SparseVectorConfig.map,
    QuantizationConfig.quantization, QuantizationConfigDiff.quantization, PayloadIndexParams.index_params,
    MaxOptimizationThreads.variant, BinaryQuantizationQueryEncoding.variant,
    StrictModeMultivectorConfig.multivector_config, StrictModeSparseConfig.sparse_config,
}

/// Implements [`Setting`] with one expression for each direction.
macro_rules! impl_values {
    ($($type:ty: |$value:pat_param| $body:expr, |$json:ident| $parsed:expr;)*) => {
        $(impl Setting for $type {
            fn into_body(self) -> Option<BodyValue> {
                let $value = self;
                Some($body)
            }

            fn from_json($json: &Value) -> Option<Self> {
                $parsed
            }
        })*
    };
}

impl_values! {
    bool: |flag| flag.into(), |json| json.as_bool();
    u32: |number| number.into(), |json| json.as_u64().map(|number| number.try_into().unwrap_or(u32::MAX));
    u64: |number| number.into(), |json| json.as_u64();
    // The shortest decimal avoids that REST reports 0.99 as 0.9900000095.
    f32: |number| number.to_string().parse::<f64>().ok()?.into(), |json| Some(json.as_f64()? as f32);
    f64: |number| number.into(), |json| json.as_f64();
    String: |text| text.into(), |json| json.as_str().map(str::to_owned);
    messages::Value: |message| value(message), |json| Some(value_message(json.clone()));
    messages::KeywordPrefixParams: |_| true.into(), |json| json.as_bool()?.then_some(Self {});
    QueryEncoding: |Self::Setting(number)| enum_name(number, QUERY_ENCODINGS),
        |json| enum_number(json, QUERY_ENCODINGS).map(Self::Setting);
    Threads: |threads| if let Self::Value(count) = threads { count.into() } else { "auto".into() },
        |json| json.as_u64().map(Self::Value);
}

impl<T: Setting> Setting for Option<T> {
    fn into_body(self) -> Option<BodyValue> {
        self?.into_body()
    }

    fn from_json(json: &Value) -> Option<Self> {
        T::from_json(json).map(Some)
    }
}

impl<T: Setting> Setting for BTreeMap<String, T> {
    fn into_body(self) -> Option<BodyValue> {
        Some(BodyValue::map(self, |value| value.into_body().unwrap_or(BodyValue::Null)))
    }

    fn from_json(json: &Value) -> Option<Self> {
        let entries = members(json).filter_map(|(name, value)| Some((name.clone(), T::from_json(value)?)));
        json.is_object().then(|| entries.collect())
    }
}

impl Setting for Config {
    fn into_body(self) -> Option<BodyValue> {
        match self {
            Config::Params(params) => params.into_body(),
            Config::ParamsMap(by_name) => by_name.into_body(),
        }
    }

    fn from_json(json: &Value) -> Option<Self> {
        if json["size"].is_number() {
            Setting::from_json(json).map(Config::Params)
        } else {
            Setting::from_json(json).map(Config::ParamsMap)
        }
    }
}

impl Setting for ConfigDiff {
    fn into_body(self) -> Option<BodyValue> {
        match self {
            ConfigDiff::Params(params) => member("", params),
            ConfigDiff::ParamsMap(by_name) => by_name.map.into_body(),
        }
    }
}

impl Setting for Quantization {
    fn into_body(self) -> Option<BodyValue> {
        match self {
            Self::Scalar(config) => member("scalar", config),
            Self::Product(config) => member("product", config),
            Self::Binary(config) => member("binary", config),
            Self::Turboquant(config) => member("turbo", config),
        }
    }

    fn from_json(json: &Value) -> Option<Self> {
        let (kind, config) = members(json).next()?;
        match kind.as_str() {
            "scalar" => Setting::from_json(config).map(Self::Scalar),
            "product" => Setting::from_json(config).map(Self::Product),
            "binary" => Setting::from_json(config).map(Self::Binary),
            _ => Setting::from_json(config).map(Self::Turboquant),
        }
    }
}

impl Setting for QuantizationDiff {
    fn into_body(self) -> Option<BodyValue> {
        match self {
            Self::Scalar(config) => member("scalar", config),
            Self::Product(config) => member("product", config),
            Self::Binary(config) => member("binary", config),
            Self::Turboquant(config) => member("turbo", config),
            Self::Disabled(_) => Some("Disabled".into()),
        }
    }
}

impl Setting for IndexParams {
    fn into_body(self) -> Option<BodyValue> {
        let (kind, mut body) = match self {
            Self::KeywordIndexParams(params) => ("keyword", params.into_body()),
            Self::IntegerIndexParams(params) => ("integer", params.into_body()),
            Self::FloatIndexParams(params) => ("float", params.into_body()),
            Self::GeoIndexParams(params) => ("geo", params.into_body()),
            Self::BoolIndexParams(params) => ("bool", params.into_body()),
            Self::DatetimeIndexParams(params) => ("datetime", params.into_body()),
            Self::UuidIndexParams(params) => ("uuid", params.into_body()),
            Self::TextIndexParams(params) => return Some(text_index_schema(params)),
        };
        if let Some(BodyValue::Object(members)) = &mut body {
            members.push(("type".into(), kind.into()));
        }
        body
    }

    fn from_json(json: &Value) -> Option<Self> {
        match json["type"].as_str()? {
            "keyword" => Setting::from_json(json).map(Self::KeywordIndexParams),
            "integer" => Setting::from_json(json).map(Self::IntegerIndexParams),
            "float" => Setting::from_json(json).map(Self::FloatIndexParams),
            "geo" => Setting::from_json(json).map(Self::GeoIndexParams),
            "bool" => Setting::from_json(json).map(Self::BoolIndexParams),
            "datetime" => Setting::from_json(json).map(Self::DatetimeIndexParams),
            "uuid" => Setting::from_json(json).map(Self::UuidIndexParams),
            _ => Some(Self::TextIndexParams(text_index_message(json))),
        }
    }
}

/// Returns an object with one member.
pub(super) fn member(name: &'static str, setting: impl Setting) -> Option<BodyValue> {
    Some(BodyValue::member(name, setting.into_body()?))
}
