//! Formats the result of `flotilla aggregate` as JSON.

use std::collections::BTreeMap;

use flotilla_client::{AggregateResult, AggregationResult, Bucket};
use flotilla_model::record::Value;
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

fn results_json(results: &BTreeMap<String, AggregationResult>) -> serde_json::Value {
    results
        .iter()
        .map(|(name, metric)| (name.clone(), result_json(metric)))
        .collect::<serde_json::Map<_, _>>()
        .into()
}

fn result_json(metric: &AggregationResult) -> serde_json::Value {
    let to_json = |value: &Option<Value>| value.as_ref().map_or(serde_json::Value::Null, json::value_to);
    match metric {
        AggregationResult::Value(value) => json::value_to(value),
        AggregationResult::Stats { count, sum, avg, min, max } => {
            json!({"count": count, "sum": to_json(sum), "avg": to_json(avg), "min": to_json(min), "max": to_json(max)})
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
            let bucket = |bucket: &Bucket| {
                json!({
                    "value": json::value_to(&bucket.value), "count": bucket.count,
                    "results": results_json(&bucket.results),
                })
            };
            let buckets: Vec<_> = buckets.iter().map(bucket).collect();
            json!({
                "buckets": buckets, "other_count": other_count, "count_error_max": count_error_max,
                "missing_count": missing_count,
            })
        }
    }
}
