//! Estimates the size of records, to limit batches and row groups.

use flotilla_model::record::{Payload, Record, Value};

/// Estimates the size of a record in bytes.
pub fn weight(record: &Record) -> usize {
    let vectors: usize = record.vectors.values().map(|vector| 4 * vector.value_count()).sum();
    vectors + payload_bytes(&record.payload)
}

/// Estimates the size of a payload in bytes.
pub fn payload_bytes(payload: &Payload) -> usize {
    payload.iter().map(|(name, value)| name.len() + value_bytes(value)).sum()
}

fn value_bytes(value: &Value) -> usize {
    match value {
        Value::Null | Value::Bool(_) | Value::Int(_) | Value::Unsigned(_) | Value::Float(_) => 12,
        Value::Text(text) => 4 + text.len(),
        Value::List(items) => items.iter().map(value_bytes).sum(),
        Value::Map(fields) => payload_bytes(fields),
    }
}
