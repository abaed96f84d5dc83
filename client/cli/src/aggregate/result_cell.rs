//! The cells in the rows of a result, and their texts in a table and in CSV.

use std::collections::BTreeMap;

use flotilla_client::AggregationResult;
use flotilla_model::record::Value;

use crate::json;

/// Maximum number of decimal places of a metric in a table.
const PLACES_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum ResultCell {
    Empty,
    /// The value of a group.
    Group(Value),
    /// An exact metric or count.
    Metric(Value),
    Estimate(Value),
}

impl ResultCell {
    pub(super) fn count(count: u64) -> ResultCell {
        ResultCell::Metric(Value::unsigned(count))
    }

    fn with_error(value: Value, relative_error: f64) -> ResultCell {
        if relative_error > 0.0 { ResultCell::Estimate(value) } else { ResultCell::Metric(value) }
    }

    pub(super) fn table_text(&self) -> String {
        match self {
            ResultCell::Empty => String::new(),
            ResultCell::Group(value) => format_group(value),
            ResultCell::Metric(value) => format_value(value),
            ResultCell::Estimate(value) => format!("~{}", format_value(value)),
        }
    }

    /// Returns the text with all digits and without marks; `None` without a value.
    pub(super) fn exact_text(&self) -> Option<String> {
        match self {
            ResultCell::Empty => None,
            ResultCell::Group(value) | ResultCell::Metric(value) | ResultCell::Estimate(value) => {
                (*value != Value::Null).then(|| format_group(value))
            }
        }
    }
}

/// Converts metrics to named cells.
pub(super) fn metric_cells(results: &BTreeMap<String, AggregationResult>) -> Vec<(String, ResultCell)> {
    let mut cells = Vec::new();
    for (name, metric) in results.iter().filter(|(name, _)| *name != "records") {
        match metric {
            AggregationResult::Value(value) => cells.push((name.clone(), ResultCell::Metric(value.clone()))),
            AggregationResult::Cardinality { value, relative_error } => {
                cells.push((name.clone(), ResultCell::with_error(Value::unsigned(*value), *relative_error)));
            }
            AggregationResult::Stats { count, sum, avg, min, max } => {
                let field = name.trim_start_matches("stats");
                cells.push((format!("count{field}"), ResultCell::count(*count)));
                for (kind, value) in [("sum", sum), ("avg", avg), ("min", min), ("max", max)] {
                    let cell = value.clone().map_or(ResultCell::Empty, ResultCell::Metric);
                    cells.push((format!("{kind}{field}"), cell));
                }
            }
            AggregationResult::Percentiles { values, relative_error } => {
                let field = name.find('(').map_or("", |start| &name[start..]);
                for (percent, value) in values {
                    let cell = ResultCell::with_error(Value::Float(*value), *relative_error);
                    cells.push((format!("p{percent}{field}"), cell));
                }
            }
            AggregationResult::Buckets { .. } => {}
        }
    }
    cells
}

/// Formats the value of a group. Floats are exact, so that different groups have different labels.
pub(super) fn format_group(value: &Value) -> String {
    let Value::Float(_) = value else { return format_value(value) };
    let text = json::value_to(value).to_string();
    text.trim_suffix(".0").to_owned()
}

/// Formats a value for a table. Floats have up to four decimal places, and smaller ones up to four digits. A
/// float with few places keeps the digits of its shortest decimal, since the exact value of 1234567890123.41
/// has other ones.
fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "–".to_owned(),
        Value::Text(text) => text.clone(),
        Value::Float(float) if *float != 0.0 && float.abs() < 0.001 => {
            format_group(&format!("{float:.3e}").parse().unwrap_or(*float).into())
        }
        Value::Float(float) if float.abs() < 1e15 => {
            let shortest = float.to_string();
            let places = shortest.split_once('.').map_or(0, |(_, fraction)| fraction.len());
            if places <= PLACES_MAX {
                return shortest;
            }
            format!("{float:.PLACES_MAX$}").trim_end_matches('0').trim_end_matches('.').to_owned()
        }
        other => json::value_to(other).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_have_exact_labels() {
        let labels = [0.0, 0.00002, -0.3, 100.0, 0.1234567].map(|float: f64| format_group(&float.into()));
        assert_eq!(labels, ["0", "0.00002", "-0.3", "100", "0.1234567"]);
        assert_eq!(format_group(&"a.0".into()), "a.0");
        let cells =
            [0.0, 0.001, 12.345_678, 0.000_123_456, -1e-300].map(|cell: f64| format_value(&cell.into()));
        assert_eq!(cells, ["0", "0.001", "12.3457", "0.0001235", "-1e-300"]);
        let cells = [1_234_567_890_123.41, -99_999_999_999_999.98, 100.0, 99.999_99]
            .map(|cell: f64| format_value(&cell.into()));
        assert_eq!(cells, ["1234567890123.41", "-99999999999999.98", "100", "100"]);
    }
}
