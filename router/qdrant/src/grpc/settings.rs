//! Converts the settings of collections, vectors and payload indexes in both directions.

use serde_json::Value;

use super::from_json::{FromJson, impl_parsed_objects, impl_parsed_values, parsed};
use super::into_body::{IntoBody, enum_body, impl_conversions, impl_objects, impl_oneofs, impl_wrappers};
use crate::body_value::BodyValue;
use crate::messages::binary_quantization_query_encoding::Variant as QueryEncoding;
use crate::messages::max_optimization_threads::Variant as Threads;
use crate::messages::payload_index_params::IndexParams;
use crate::messages::quantization_config::Quantization;
use crate::messages::stemming_algorithm::StemmingParams;
use crate::messages::vectors_config::Config;
use crate::messages::*;
use crate::settings::members;

/// The names of the enums' values, by number. The empty name means that the value is not set.
pub(super) const DISTANCES: &[&str] = &["UnknownDistance", "Cosine", "Euclid", "Dot", "Manhattan"];
pub(super) const DATATYPES: &[&str] = &["", "float32", "uint8", "float16", "turbo4", "turbo8", "turbo16"];
pub(super) const MODIFIERS: &[&str] = &["none", "idf"];
pub(super) const SHARDING_METHODS: &[&str] = &["auto", "custom"];
const SCALAR_TYPES: &[&str] = &["", "int8"];
const COMPRESSIONS: &[&str] = &["x4", "x8", "x16", "x32", "x64"];
const ENCODINGS: &[&str] = &["one_bit", "two_bits", "one_and_half_bits"];
const QUERY_ENCODINGS: &[&str] = &["default", "binary", "scalar4bits", "scalar8bits"];
const BIT_SIZES: &[&str] = &["bits1", "bits1_5", "bits2", "bits4", "bits8"];
pub(super) const MEMORIES: &[&str] = &["", "cold", "cached", "pinned"];
const TOKENIZERS: &[&str] = &["", "prefix", "whitespace", "word", "multilingual", "code"];
const SCORINGS: &[&str] = &["bm25"];

/// Implements both directions for a table of objects, or of wrappers.
macro_rules! impl_settings {
    ($($message:ident => $fields:tt)*) => {
        impl_objects! { $($message => $fields)* }
        impl_parsed_objects! { $($message => $fields)* }
    };
    ($($message:ident.$field:ident,)*) => {
        impl_wrappers! { $($message.$field,)* }
        impl_parsed_values! { $($message => |json| Some(Self { $field: FromJson::from_json(json)? });)* }
    };
}

impl_settings! {
    VectorParams => {
        size, distance in DISTANCES, hnsw_config, quantization_config, on_disk, datatype in DATATYPES,
        multivector_config, memory in MEMORIES
    }
    MultiVectorConfig => {}
    SparseVectorParams => { index, modifier in MODIFIERS }
    SparseIndexConfig => { full_scan_threshold, on_disk, datatype in DATATYPES, memory in MEMORIES }
    HnswConfigDiff => {
        m, ef_construct, full_scan_threshold, max_indexing_threads, on_disk, payload_m, inline_storage,
        memory in MEMORIES
    }
    OptimizersConfigDiff => {
        deleted_threshold, vacuum_min_vector_number, default_segment_number, max_segment_size,
        memmap_threshold, indexing_threshold, flush_interval_sec,
        deprecated_max_optimization_threads as "max_optimization_threads", max_optimization_threads,
        prevent_unoptimized
    }
    WalConfigDiff => { wal_capacity_mb, wal_segments_ahead, wal_retain_closed }
    PayloadStorageParams => { memory in MEMORIES }
    IdTrackerParams => { memory in MEMORIES }
    ScalarQuantization => {
        r#type as "type" in SCALAR_TYPES, quantile = decimal(quantile), always_ram, memory in MEMORIES
    }
    ProductQuantization => { compression in COMPRESSIONS, always_ram, memory in MEMORIES }
    BinaryQuantization => { always_ram, encoding in ENCODINGS, query_encoding, memory in MEMORIES }
    TurboQuantization => { always_ram, bits in BIT_SIZES, memory in MEMORIES }
    StrictModeConfig => {
        enabled, max_query_limit, max_timeout, unindexed_filtering_retrieve, unindexed_filtering_update,
        search_max_hnsw_ef, search_allow_exact, search_max_oversampling = decimal(search_max_oversampling),
        upsert_max_batchsize, max_collection_vector_size_bytes, read_rate_limit, write_rate_limit,
        max_collection_payload_size_bytes, filter_max_conditions, condition_max_size, multivector_config,
        sparse_config, max_points_count, max_payload_index_count, search_max_batchsize,
        max_resident_memory_percent
    }
    StrictModeMultivector => { max_vectors }
    StrictModeSparse => { max_length }
    KeywordIndexParams => { is_tenant, on_disk, enable_hnsw, prefix, memory in MEMORIES, nested }
    IntegerIndexParams => { lookup, range, is_principal, on_disk, enable_hnsw, memory in MEMORIES, nested }
    FloatIndexParams => { on_disk, is_principal, enable_hnsw, memory in MEMORIES, nested }
    GeoIndexParams => { on_disk, enable_hnsw, memory in MEMORIES, nested }
    BoolIndexParams => { on_disk, enable_hnsw, memory in MEMORIES, nested }
    DatetimeIndexParams => { on_disk, is_principal, enable_hnsw, memory in MEMORIES, nested }
    UuidIndexParams => { is_tenant, on_disk, enable_hnsw, memory in MEMORIES, nested }
    TextIndexParams => {
        tokenizer in TOKENIZERS, lowercase, ascii_folding, stopwords, stemmer, min_token_len, max_token_len,
        phrase_matching, scoring, on_disk, enable_hnsw, memory in MEMORIES, nested
    }
    TextScoringParams => { r#type as "type" in SCORINGS }
}

impl_settings! {
    VectorsConfig.config, VectorParamsMap.map, SparseVectorConfig.map, QuantizationConfig.quantization,
    PayloadIndexParams.index_params, MaxOptimizationThreads.variant, BinaryQuantizationQueryEncoding.variant,
    StrictModeMultivectorConfig.multivector_config, StrictModeSparseConfig.sparse_config,
    StemmingAlgorithm.stemming_params,
}

impl_objects! {
    StopwordsSet => { languages, custom }
    SnowballParams => { language }
}

impl_oneofs! {
    Config => { Params, ParamsMap }
    Quantization => { Scalar as "scalar", Product as "product", Binary as "binary", Turboquant as "turbo" }
    QueryEncoding => { Setting in QUERY_ENCODINGS }
    StemmingParams => { Snowball, Disabled as "type" }
}

impl_conversions! {
    KeywordPrefixParams => |_| true;
    DisabledStemmer => |_| "none";
    Threads => |threads| match threads {
        Self::Value(count) => count.into_body(),
        Self::Setting(_) => "auto".into_body(),
    };
}

impl_parsed_values! {
    KeywordPrefixParams => |json| json.as_bool()?.then_some(Self {});
    Threads => |json| json.as_u64().map(Self::Value);
    QueryEncoding => |json| Some(Self::Setting(QUERY_ENCODINGS.iter().position(|name| json == name)? as i32));
    StemmingParams => |json| match parsed(&json["language"]) {
        Some(language) => Some(Self::Snowball(SnowballParams { language })),
        None => json.is_object().then_some(Self::Disabled(DisabledStemmer {})),
    };
    StopwordsSet => |json| match json {
        Value::Null => None,
        Value::String(language) => Some(Self { languages: vec![language.clone()], custom: Vec::new() }),
        set => Some(Self { languages: parsed(&set["languages"]), custom: parsed(&set["custom"]) }),
    };
}

impl FromJson for Config {
    fn from_json(json: &Value) -> Option<Self> {
        if json["size"].is_number() {
            FromJson::from_json(json).map(Config::Params)
        } else {
            FromJson::from_json(json).map(Config::ParamsMap)
        }
    }
}

impl FromJson for Quantization {
    fn from_json(json: &Value) -> Option<Self> {
        let (kind, config) = members(json).next()?;
        match kind.as_str() {
            "scalar" => FromJson::from_json(config).map(Self::Scalar),
            "product" => FromJson::from_json(config).map(Self::Product),
            "binary" => FromJson::from_json(config).map(Self::Binary),
            _ => FromJson::from_json(config).map(Self::Turboquant),
        }
    }
}

impl IntoBody for IndexParams {
    fn into_member(self) -> Option<BodyValue> {
        let (kind, mut body) = match self {
            Self::KeywordIndexParams(params) => ("keyword", params.into_member()),
            Self::IntegerIndexParams(params) => ("integer", params.into_member()),
            Self::FloatIndexParams(params) => ("float", params.into_member()),
            Self::GeoIndexParams(params) => ("geo", params.into_member()),
            Self::BoolIndexParams(params) => ("bool", params.into_member()),
            Self::DatetimeIndexParams(params) => ("datetime", params.into_member()),
            Self::UuidIndexParams(params) => ("uuid", params.into_member()),
            Self::TextIndexParams(params) => ("text", params.into_member()),
        };
        if let Some(BodyValue::Object(members)) = &mut body {
            members.push(("type".into(), kind.into()));
        }
        body
    }
}

impl FromJson for IndexParams {
    fn from_json(json: &Value) -> Option<Self> {
        match json["type"].as_str()? {
            "keyword" => FromJson::from_json(json).map(Self::KeywordIndexParams),
            "integer" => FromJson::from_json(json).map(Self::IntegerIndexParams),
            "float" => FromJson::from_json(json).map(Self::FloatIndexParams),
            "geo" => FromJson::from_json(json).map(Self::GeoIndexParams),
            "bool" => FromJson::from_json(json).map(Self::BoolIndexParams),
            "datetime" => FromJson::from_json(json).map(Self::DatetimeIndexParams),
            "uuid" => FromJson::from_json(json).map(Self::UuidIndexParams),
            _ => FromJson::from_json(json).map(Self::TextIndexParams),
        }
    }
}

/// Returns the shortest decimal, so that the REST API does not report 0.99 as 0.9900000095.
fn decimal(number: Option<f32>) -> Option<f64> {
    number?.to_string().parse().ok()
}
