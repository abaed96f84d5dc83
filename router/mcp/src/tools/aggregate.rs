//! The tool for counts and statistics. It has a flat form of the nested aggregations of the API.

use flotilla_meter as meter;
use flotilla_model::limits::LIMIT_MAX;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tonic::Status;

use super::arguments::{FilterText, Limit};
use super::tool::Tool;
use crate::api::{Api, entries, items};
use crate::output::Output;

/// The names of the aggregations that are no metrics of the caller.
const GROUPS: &str = "groups";
const COUNT: &str = "count";
const GROUP_LEVELS_MAX: usize = 2;

/// Counts all records that match a filter, and computes metrics over them, in total and for groups. Use it
/// for "how many", "which has the most", sums, averages, and the values of a field. Example: `{"collection":
/// "orders", "filter": "state = \"open\"", "group_by": ["customer"], "metrics":
/// ["sum(price)"]}`. `count` is a number of records. `without_value` counts the records that lack the field
/// of the groups, and `in_other_groups` those beyond the limit.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Aggregate {
    /// A name from list_collections.
    collection: String,
    #[serde(default)]
    filter: FilterText,
    /// Up to 2 fields; the second divides the groups of the first. `owner` forms a group for each value,
    /// `price:100` for intervals of this width, and `created:month` for each day, week, month, quarter or
    /// year of a datetime, in UTC.
    #[serde(default)]
    group_by: Vec<String>,
    /// Each is `sum(FIELD)`, `avg(FIELD)`, `min(FIELD)`, `max(FIELD)`, `distinct(FIELD)`, or a percentile
    /// such as `p50(FIELD)`.
    #[serde(default)]
    metrics: Vec<String>,
    /// Sort the groups by `count` or by one of `metrics`, largest first. Default: values by count, intervals
    /// in their own order.
    #[serde(default)]
    order_by: String,
    /// Sort the smallest first.
    #[serde(default)]
    ascending: bool,
    /// Maximum number of groups of each field. It applies to intervals only with `order_by`.
    #[serde(default)]
    limit: Limit,
    /// `next_offset` of the previous result, to skip groups of the first field. Offset plus limit is at most
    /// 10,000.
    #[serde(default)]
    offset: usize,
}

impl Tool for Aggregate {
    async fn run(self, api: &Api) -> Result<Output, Status> {
        let aggregations = self.aggregations()?;
        let mut request = json!({"collection": self.collection, "filter": self.filter.expression()});
        let mut response = if aggregations.is_empty() {
            api.call("records/count", &request).await?
        } else {
            request["aggregations"] = aggregations.into();
            api.call("records/aggregate", &request).await?
        };
        let mut output = Output::with_warnings_of(&response);
        // The skipped groups must not cause notes in the output.
        let mut group_count = 0;
        if let Some(Value::Array(buckets)) = response.pointer_mut("/results/groups/buckets/buckets") {
            group_count = buckets.len();
            buckets.drain(..self.offset.min(group_count));
        }
        let mut end = self.offset;
        for (name, value) in summarize(&response, &mut output) {
            match value {
                Value::Array(groups) => end += output.set_list(&name, groups),
                value => output.set(&name, value),
            }
        }
        // Records that form no group count as `other_count` too, so an empty page is the last one.
        let has_others = response["results"][GROUPS]["buckets"]["other_count"].as_u64() > Some(0);
        if end < group_count || has_others && end > self.offset {
            output.set("next_offset", end);
        }
        Ok(output)
    }
}

impl Aggregate {
    /// Returns the metrics and the groups. Each level of groups contains the metrics again.
    fn aggregations(&self) -> Result<Map<String, Value>, Status> {
        if self.group_by.len() > GROUP_LEVELS_MAX {
            let reason =
                format!("group_by: must have at most {GROUP_LEVELS_MAX} fields, got {}", self.group_by.len());
            return Err(Status::invalid_argument(reason));
        }
        let mut metrics = Map::new();
        // Each result contains the count anyway.
        for text in self.metrics.iter().filter(|text| *text != COUNT) {
            meter::charge(500);
            let metric = parse_metric(text).ok_or_else(|| {
                Status::invalid_argument(format!(
                    "metrics: must be sum, avg, min, max, distinct or a percentile of a field, such as `p95(price)`, got `{text}`"
                ))
            })?;
            metrics.insert(text.clone(), metric);
        }
        let mut level = metrics.clone();
        for (depth, text) in self.group_by.iter().enumerate().rev() {
            let mut groups = self.groups(text, if depth == 0 { self.offset } else { 0 })?;
            groups["aggregations"] = std::mem::replace(&mut level, metrics.clone()).into();
            level.insert(GROUPS.to_owned(), groups);
        }
        Ok(level)
    }

    fn groups(&self, text: &str, offset: usize) -> Result<Value, Status> {
        let limit = self.limit.checked()?.saturating_add(offset);
        if limit > LIMIT_MAX as usize {
            let reason = format!("offset + limit: must be 1 to {LIMIT_MAX}, got {limit}");
            return Err(Status::invalid_argument(reason));
        }
        let intervals = parse_intervals(text);
        let has_terms = intervals.is_none();
        let mut groups = intervals.unwrap_or_else(|| json!({"field": text, "terms": {"size": limit}}));
        let metric = if self.order_by == COUNT { "" } else { &self.order_by };
        if !metric.is_empty() && !self.metrics.contains(&self.order_by) {
            let reason = format!("order_by: must be `{COUNT}` or one of `metrics`, got `{metric}`");
            return Err(Status::invalid_argument(reason));
        }
        let has_default_order =
            if has_terms { metric.is_empty() && !self.ascending } else { self.order_by.is_empty() };
        if !has_default_order {
            let size = if has_terms { 0 } else { limit };
            groups["order_by"] = json!({"metric": metric, "ascending": self.ascending, "size": size});
        }
        Ok(groups)
    }
}

/// Parses `FUNCTION(FIELD)`.
fn parse_metric(text: &str) -> Option<Value> {
    let (function, field) = text.strip_suffix(')')?.split_once('(')?;
    Some(match function {
        "sum" | "avg" | "min" | "max" => json!({"field": field, "metric": function}),
        "distinct" => json!({"field": field, "cardinality": {}}),
        _ => {
            let percent: f64 = function.strip_prefix('p')?.parse().ok()?;
            json!({"field": field, "percentiles": {"percents": [percent]}})
        }
    })
}

/// Parses `FIELD:UNIT` and `FIELD:WIDTH`.
fn parse_intervals(text: &str) -> Option<Value> {
    let (field, step) = text.rsplit_once(':')?;
    Some(match step {
        "day" | "week" | "month" | "quarter" | "year" => {
            json!({"field": field, "date_histogram": {"unit": step}})
        }
        _ => json!({"field": field, "histogram": {"interval": step.parse::<f64>().ok()?}}),
    })
}

/// Returns the count, the metrics and the groups of a response or of a bucket.
fn summarize(bucket: &Value, output: &mut Output) -> Map<String, Value> {
    let mut summary = Map::from_iter([(COUNT.to_owned(), bucket[COUNT].clone())]);
    for (name, result) in entries(&bucket["results"]) {
        if let Some(buckets) = result.get("buckets") {
            add_groups(&mut summary, buckets, output);
            continue;
        }
        let metric = result.get("cardinality").or(result.get("percentiles")).unwrap_or(result);
        if let Some(error) = metric["relative_error"].as_f64().filter(|error| *error > 0.0) {
            output.warn(format!("`{name}` is an estimate, with an error of about {:.1} %", 100.0 * error));
        }
        summary.insert(name.clone(), metric.get("value").unwrap_or(&metric["values"][0]).clone());
    }
    summary
}

fn add_groups(summary: &mut Map<String, Value>, buckets: &Value, output: &mut Output) {
    let mut groups = Vec::new();
    for bucket in items(&buckets["buckets"]) {
        meter::charge(500);
        let mut group = summarize(bucket, output);
        group.insert("value".to_owned(), bucket["value"].clone());
        if let Some(Value::Array(inner)) = group.get_mut(GROUPS) {
            output.fit_list(GROUPS, inner);
        }
        groups.push(Value::Object(group));
    }
    summary.insert(GROUPS.to_owned(), groups.into());
    if buckets["missing_count"] != 0 {
        summary.insert("without_value".to_owned(), buckets["missing_count"].clone());
    }
    if buckets["other_count"] != 0 {
        summary.insert("in_other_groups".to_owned(), buckets["other_count"].clone());
        output.cut("there are further groups: use `next_offset`, raise `limit`, or narrow the filter; texts over 1,024 bytes form no group");
    }
}
