//! Formats the result of `flotilla aggregate` as JSON.

use std::collections::BTreeMap;

use flotilla_client::{AggregateResult, AggregationResult, Bucket};
use serde_json::json;

use crate::{json, output};

/// Converts a result that took `ms` milliseconds.
pub fn document(result: &AggregateResult, ms: f64) -> serde_json::Value {
    json!({
        "count": result.count,
        "results": results_json(&result.results),
        "coverage": output::coverage_json(&result.coverage),
        "ms": ms,
    })
}

pub fn results_json(results: &BTreeMap<String, AggregationResult>) -> serde_json::Value {
    results.iter().map(|(name, metric)| (name, result_json(metric))).collect()
}

fn result_json(metric: &AggregationResult) -> serde_json::Value {
    match metric {
        AggregationResult::Value(value) => json::value_to(value),
        AggregationResult::Stats { count, sum, avg, min, max } => {
            let [sum, avg, min, max] = [sum, avg, min, max].map(|value| value.as_ref().map(json::value_to));
            json!({"count": count, "sum": sum, "avg": avg, "min": min, "max": max})
        }
        AggregationResult::Percentiles { values, relative_error } => {
            let values: Vec<_> =
                values.iter().map(|(percent, value)| json!({"percent": percent, "value": value})).collect();
            json!({"values": values, "relative_error": relative_error})
        }
        AggregationResult::Cardinality { value, relative_error } => {
            json!({"value": value, "relative_error": relative_error})
        }
        AggregationResult::Buckets { buckets, other_count, count_error_max, missing_count } => {
            let buckets: Vec<_> = buckets.iter().map(bucket_json).collect();
            json!({
                "buckets": buckets, "other_count": other_count, "count_error_max": count_error_max,
                "missing_count": missing_count,
            })
        }
    }
}

fn bucket_json(bucket: &Bucket) -> serde_json::Value {
    json!({
        "value": json::value_to(&bucket.value), "count": bucket.count,
        "results": results_json(&bucket.results),
    })
}
