//! Restores the value of a cell from the column `$original.NAME`, and keeps the edits of the cell.

use flotilla_meter as meter;
use flotilla_model::record::Value;
use flotilla_model::schema::datetime_micros;

use crate::{json, scalars};

/// Returns the value of the field, or `None` if the record has none. `text` is the original as JSON.
pub(crate) fn restore(cell: Value, text: &str) -> Result<Option<Value>, String> {
    let original = json::parse(text)?;
    Ok(match cell {
        Value::Null => Some(original).filter(|original| *original == Value::Null),
        Value::Text(json) if json == text => Some(original),
        cell => Some(merge(&cell, Some(&original))),
    })
}

fn merge(cell: &Value, original: Option<&Value>) -> Value {
    meter::charge(50);
    match (cell, original) {
        (Value::Map(members), Some(Value::Map(originals))) => {
            // A struct also has the members of the other maps in its column.
            let own = members
                .iter()
                .filter(|(name, member)| **member != Value::Null || originals.contains_key(*name));
            Value::Map(own.map(|(name, member)| (name.clone(), merge(member, originals.get(name)))).collect())
        }
        (Value::List(items), Some(Value::List(originals))) => Value::List(
            items.iter().zip(0..).map(|(item, position)| merge_item(item, position, originals)).collect(),
        ),
        (Value::Float(float), Some(Value::Int(int))) if *float == *int as f64 => Value::Int(*int),
        (Value::Text(_), Some(original)) if is_timestamp_of(cell, original) => original.clone(),
        (Value::Text(text), _) => {
            meter::charge(text.len());
            cell.clone()
        }
        _ => cell.clone(),
    }
}

fn is_timestamp_of(cell: &Value, original: &Value) -> bool {
    matches!(cell, Value::Text(text) if text.ends_with('Z'))
        && datetime_micros(original)
            .is_some_and(|micros| scalars::timestamp(i128::from(micros) * 1_000).as_ref() == Ok(cell))
}

fn merge_item(item: &Value, position: usize, originals: &[Value]) -> Value {
    let merged = merge(item, originals.get(position));
    if !matches!(item, Value::Map(_)) || originals.get(position) == Some(&merged) {
        return merged;
    }
    // An edit can have moved the element.
    originals.iter().find(|other| merge(item, Some(other)) == **other).cloned().unwrap_or(merged)
}
