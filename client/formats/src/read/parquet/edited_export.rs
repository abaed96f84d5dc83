//! Reads exported files that another program, such as pandas, wrote again without their metadata.
//!
//! The columns `$original.NAME` and `$payload.NAME` keep their meaning. In the files of Flotilla 0.2, the
//! columns with JSON become text: geo points, and `payload`, which contains all other values.

use std::collections::HashMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use flotilla_model::record::{Payload, Value};
use flotilla_table::layout::{KEY, ORIGINAL_PREFIX, PAYLOAD_PREFIX};
use parquet::schema::types::Type;
use serde_json::Value as Json;

use crate::json;
use crate::read::csv::VECTOR_PREFIX;
use crate::read::field_paths::remove_field;

/// Name of the column with the values that have no other column.
const PAYLOAD: &str = "payload";

/// Returns whether a column needs the rules of a scan's table. The keys of `columns` are all names.
pub fn is_scan_column(name: &str, columns: &HashMap<String, Vec<String>>) -> bool {
    name.starts_with(ORIGINAL_PREFIX)
        || name.starts_with(PAYLOAD_PREFIX)
        || name != KEY && columns.contains_key(&format!("{ORIGINAL_PREFIX}{name}"))
}

/// Returns whether an export has the payload or a vector in the columns of Flotilla 0.2.
pub fn has_old_columns(columns: &[Arc<Type>]) -> bool {
    columns.iter().any(|column| column.name() == PAYLOAD || column.name().starts_with(VECTOR_PREFIX))
}

/// Replaces the field `payload` by its fields, parses geo points, and removes null values, which exports
/// write for missing fields. The field `payload` remains if it contains no JSON object.
pub fn restored(mut fields: Payload) -> Payload {
    let rest = match fields.get(PAYLOAD) {
        Some(Value::Text(text)) => serde_json::from_str(text).map_or(Value::Null, json::value_from),
        Some(value) => value.clone(),
        None => Value::Null,
    };
    fields.retain(|_, value| *value != Value::Null);
    parse_points(&mut fields);
    if let Value::Map(rest) = rest {
        fields.remove(PAYLOAD);
        add_missing(&mut fields, rest);
    }
    fields
}

/// Replaces texts such as `{"lat": 52.5, "lon": 13.4}` and `[13.4, 52.5]` by geo points.
fn parse_points(fields: &mut Payload) {
    for value in fields.values_mut() {
        match value {
            Value::Map(fields) => parse_points(fields),
            Value::Text(text) => {
                if let Some(point) = parse_point(text) {
                    *value = point;
                }
            }
            _ => {}
        }
    }
}

fn parse_point(text: &str) -> Option<Value> {
    if !text.starts_with(['{', '[']) {
        return None;
    }
    let json: Json = serde_json::from_str(text).ok()?;
    let is_point = match &json {
        Json::Object(point) => point.len() == 2 && point.contains_key("lat") && point.contains_key("lon"),
        Json::Array(point) => point.len() == 2 && point.iter().all(Json::is_number),
        _ => false,
    };
    is_point.then(|| json::value_from(json))
}

/// Adds the values that `fields` lacks, and restores the form of values that their column has changed.
fn add_missing(fields: &mut Payload, rest: Payload) {
    for (name, value) in rest {
        // The column of a name with a dot has created a map.
        if name.contains('.') && json::field(fields, &name) == Some(&value) {
            remove_field(fields, &name);
        }
        match fields.entry(name) {
            Entry::Vacant(entry) => _ = entry.insert(value),
            Entry::Occupied(entry) => match (entry.into_mut(), value) {
                (Value::Map(fields), Value::Map(rest)) => add_missing(fields, rest),
                (cell, original) if is_derived(cell, &original) => *cell = original,
                _ => {}
            },
        }
    }
}

/// Returns whether the export has derived a cell from this value.
fn is_derived(cell: &Value, original: &Value) -> bool {
    match (cell, original) {
        // Columns such as `disks.gb` contain only parts of a list.
        (Value::Map(_), Value::List(_)) => true,
        (Value::List(items), original) => items.as_slice() == std::slice::from_ref(original),
        (Value::Text(text), original) => {
            serde_json::from_str(text).is_ok_and(|json| json::value_from(json) == *original)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::payload;

    #[test]
    fn payload_column_adds_missing_fields() {
        let row = r#"{"key": "a", "n": 2, "expires_at": null, "at": {"x": 1},
            "payload": "{\"n\": 1, \"tags\": [\"b\"], \"at\": {\"x\": 5, \"y\": 6}}"}"#;
        let expected = r#"{"key": "a", "n": 2, "at": {"x": 1, "y": 6}, "tags": ["b"]}"#;
        assert_eq!(restored(payload(row)), payload(expected));
        assert_eq!(restored(payload(r#"{"n": 1, "payload": null}"#)), payload(r#"{"n": 1}"#));
        let points = r#"{"a": "{\"lat\": 1, \"lon\": 2}", "b": {"c": "[1, 2.5]"}, "d": "[1]"}"#;
        let expected = r#"{"a": {"lat": 1, "lon": 2}, "b": {"c": [1, 2.5]}, "d": "[1]"}"#;
        assert_eq!(restored(payload(points)), payload(expected));
        let other = r#"{"key": "a", "payload": "text"}"#;
        assert_eq!(restored(payload(other)), payload(other));
    }
}
