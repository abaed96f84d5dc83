//! The settings of a collection for storage and indexes, as far as they have an effect or a constraint.

use crate::body_value::BodyValue;
use crate::messages::quantization_config::Quantization;
use crate::messages::vectors_config_diff::Config;
use crate::messages::{
    CollectionParamsDiff, HnswConfigDiff, OptimizersConfigDiff, QuantizationConfig, VectorsConfigDiff,
    WalConfigDiff,
};

pub(super) fn hnsw_config(config: HnswConfigDiff) -> BodyValue {
    let ef_construct = config.ef_construct.map(BodyValue::from);
    BodyValue::object([("m", config.m.map(BodyValue::from)), ("ef_construct", ef_construct)])
}

pub(super) fn quantization_config(config: QuantizationConfig) -> BodyValue {
    let (kind, quantile) = match config.quantization {
        Some(Quantization::Scalar(scalar)) => ("scalar", scalar.quantile),
        Some(Quantization::Product(_)) => ("product", None),
        Some(Quantization::Binary(_)) => ("binary", None),
        Some(Quantization::Turboquant(_)) => ("turbo", None),
        None => return BodyValue::Null,
    };
    BodyValue::member(kind, BodyValue::object([("quantile", quantile.map(BodyValue::from))]))
}

pub(super) fn optimizers_config(config: OptimizersConfigDiff) -> BodyValue {
    BodyValue::object([
        ("deleted_threshold", config.deleted_threshold.map(BodyValue::from)),
        ("vacuum_min_vector_number", config.vacuum_min_vector_number.map(BodyValue::from)),
        ("max_segment_size", config.max_segment_size.map(BodyValue::from)),
    ])
}

pub(super) fn wal_config(config: WalConfigDiff) -> BodyValue {
    BodyValue::object([("wal_capacity_mb", config.wal_capacity_mb.map(BodyValue::from))])
}

pub(super) fn changed_params(params: CollectionParamsDiff) -> BodyValue {
    BodyValue::object([
        ("replication_factor", params.replication_factor.map(BodyValue::from)),
        ("write_consistency_factor", params.write_consistency_factor.map(BodyValue::from)),
    ])
}

pub(super) fn changed_vectors(vectors: VectorsConfigDiff) -> Option<BodyValue> {
    let by_name = match vectors.config? {
        Config::Params(params) => [(String::new(), params)].into(),
        Config::ParamsMap(params) => params.map,
    };
    Some(BodyValue::map(by_name, |params| {
        BodyValue::object([("hnsw_config", params.hnsw_config.map(hnsw_config))])
    }))
}
