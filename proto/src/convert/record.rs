//! Keys, values and records.

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::limits::{MULTI_VECTORS_MAX, PASSAGES_MAX, PAYLOAD_DEPTH_MAX, SPARSE_PAIRS_MAX};
use flotilla_model::record::{Key, Payload, Record, Value, Vector};
use flotilla_model::schema::check_max;

use crate::v1;

/// Converts a key. Rejects a missing one. `field` is its path in the request.
pub fn key_from_wire(field: &str, key: Option<v1::Key>) -> Result<Key, Violation> {
    match key.and_then(|key| key.kind) {
        Some(v1::key::Kind::Text(text)) => Ok(text.into()),
        Some(v1::key::Kind::Number(number)) => Ok(Key::Number(number)),
        None => Err(Violation::new(field, "a key is needed: text or number")),
    }
}

/// Converts a key to a message.
pub fn key_to_wire(key: &Key) -> v1::Key {
    let kind = match key {
        Key::Text(text) => v1::key::Kind::Text(text.clone()),
        Key::Number(number) => v1::key::Kind::Number(*number),
    };
    v1::Key { kind: Some(kind) }
}

/// Converts a value. A value without a kind is null. Rejects values nested deeper than [`PAYLOAD_DEPTH_MAX`].
pub fn value_from_wire(field: &str, value: v1::Value) -> Result<Value, Violation> {
    nested(field, value, 0)
}

fn nested(field: &str, value: v1::Value, depth: usize) -> Result<Value, Violation> {
    use v1::value::Kind;
    meter::charge(20);
    if depth > PAYLOAD_DEPTH_MAX {
        return Err(Violation::new(field, format!("{depth} levels, the limit is {PAYLOAD_DEPTH_MAX}")));
    }
    Ok(match value.kind {
        None | Some(Kind::Null(_)) => Value::Null,
        Some(Kind::Boolean(b)) => Value::Bool(b),
        Some(Kind::Integer(i)) => Value::Int(i),
        Some(Kind::Unsigned(i)) => Value::unsigned(i),
        Some(Kind::Float(f)) => Value::Float(f),
        Some(Kind::Text(t)) => Value::Text(t),
        Some(Kind::List(list)) => {
            let items = list.values.into_iter().map(|item| nested(field, item, depth + 1));
            Value::List(items.collect::<Result<_, _>>()?)
        }
        Some(Kind::Map(map)) => {
            let fields = map.fields.into_iter().map(|(name, v)| Ok((name, nested(field, v, depth + 1)?)));
            Value::Map(fields.collect::<Result<_, Violation>>()?)
        }
    })
}

/// Converts a value to a message.
pub fn value_to_wire(value: &Value) -> v1::Value {
    value_into_wire(value.clone())
}

fn value_into_wire(value: Value) -> v1::Value {
    use v1::value::Kind;
    meter::charge(30);
    let kind = match value {
        Value::Null => Kind::Null(true),
        Value::Bool(b) => Kind::Boolean(b),
        Value::Int(i) => Kind::Integer(i),
        Value::Unsigned(i) => Kind::Unsigned(i),
        Value::Float(f) => Kind::Float(f),
        Value::Text(t) => Kind::Text(t),
        Value::List(items) => {
            Kind::List(v1::ListValue { values: items.into_iter().map(value_into_wire).collect() })
        }
        Value::Map(fields) => Kind::Map(v1::MapValue {
            fields: fields.into_iter().map(|(name, v)| (name, value_into_wire(v))).collect(),
        }),
    };
    v1::Value { kind: Some(kind) }
}

/// Converts a vector. Rejects a missing one, and one with the fields of several kinds.
/// [`flotilla_model::schema`] checks whether it fits the collection.
pub fn vector_from_wire(field: &str, vector: Option<v1::Vector>) -> Result<Vector, Violation> {
    let vector = vector.ok_or_else(|| Violation::new(field, "a vector is needed"))?;
    let v1::Vector { values, indices, members, spans } = vector;
    if !members.is_empty() || !spans.is_empty() {
        if !values.is_empty() || !indices.is_empty() {
            return Err(Violation::new(field, "has members and also values or indices"));
        }
        let count = members.len();
        check_max(field, "vectors", if spans.is_empty() { MULTI_VECTORS_MAX } else { PASSAGES_MAX }, count)?;
        let members = members.into_iter().map(|member| member.values).collect();
        let vector =
            if spans.is_empty() { Some(Vector::Multi(members)) } else { Vector::from_spans(members, &spans) };
        return vector.ok_or_else(|| {
            Violation::new(field, format!("{count} members need {} spans, got {}", 2 * count, spans.len()))
        });
    }
    // Only a sparse vector can be empty.
    if indices.is_empty() && !values.is_empty() {
        return Ok(Vector::Dense(values));
    }
    if indices.len() != values.len() {
        let description =
            format!("{} indices and {} values: the numbers must be equal", indices.len(), values.len());
        return Err(Violation::new(field, description));
    }
    check_max(field, "indices", SPARSE_PAIRS_MAX, indices.len())?;
    Ok(Vector::Sparse(indices.into_iter().zip(values).collect()))
}

/// Converts a vector to a message.
pub fn vector_to_wire(vector: Vector) -> v1::Vector {
    match vector {
        Vector::Dense(values) => v1::Vector { values, ..Default::default() },
        Vector::Sparse(pairs) => {
            let (indices, values) = pairs.into_iter().unzip();
            v1::Vector { values, indices, ..Default::default() }
        }
        Vector::Passages(passages) => {
            let spans = passages.iter().flat_map(|passage| passage.span).collect();
            let members =
                passages.into_iter().map(|passage| v1::MultivectorMember { values: passage.values });
            v1::Vector { members: members.collect(), spans, ..Default::default() }
        }
        Vector::Multi(vectors) => {
            let members = vectors.into_iter().map(|values| v1::MultivectorMember { values }).collect();
            v1::Vector { members, ..Default::default() }
        }
    }
}

/// Converts a record. `field` is its path in the request, for example `records[3]`.
pub fn record_from_wire(field: &str, record: v1::Record) -> Result<Record, Violation> {
    let key = key_from_wire("key", record.key).map_err(|violation| violation.with_prefix(field))?;
    let vectors = record
        .vectors
        .into_iter()
        .map(|(name, vector)| {
            let vector = vector_from_wire(&format!("{field}.vectors[{name}]"), Some(vector))?;
            Ok((name, vector))
        })
        .collect::<Result<_, Violation>>()?;
    let payload = record
        .payload
        .into_iter()
        .map(|(name, value)| Ok((name, value_from_wire("payload", value)?)))
        .collect::<Result<Payload, Violation>>()
        .map_err(|violation| violation.with_prefix(field))?;
    let version = record.version;
    let expires_at_ms = record.expires_at_ms;
    Ok(Record { key, vectors, payload, version, expires_at_ms })
}

/// Converts a record to a message.
pub fn record_to_wire(record: Record) -> v1::Record {
    v1::Record {
        key: Some(key_to_wire(&record.key)),
        vectors: record.vectors.into_iter().map(|(name, vector)| (name, vector_to_wire(vector))).collect(),
        payload: record.payload.into_iter().map(|(name, value)| (name, value_into_wire(value))).collect(),
        version: record.version,
        expires_at_ms: record.expires_at_ms,
    }
}

/// Converts the condition of an upsert.
pub fn write_mode_from_wire(mode: i32) -> Result<v1::WriteMode, Violation> {
    v1::WriteMode::try_from(mode).map_err(|_| Violation::range("mode", 0, 3, mode))
}
