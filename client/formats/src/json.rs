//! Converts values, keys, vectors and records from and to JSON.

use std::collections::BTreeMap;

use flotilla_model::record::{FLOAT_INTEGERS_END, Key, Payload, Record, Value, Vector};
use flotilla_model::schema::{CollectionSpec, joined_text, text_hash};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Number};

mod strict;

pub use flotilla_table::json::{check_numbers, find_number, is_rounded, payload_from, value_from};
pub use strict::{NUMBER_TOO_LARGE, UniqueNames, exact_from, is_number_too_large};

/// The types of a key, for error messages.
pub const KEY_FORMAT: &str = "a key must be text or an integer";

/// Converts a value to JSON.
pub fn value_to(value: &Value) -> serde_json::Value {
    match value {
        Value::Null => serde_json::Value::Null,
        Value::Bool(truth) => (*truth).into(),
        Value::Int(integer) => (*integer).into(),
        Value::Unsigned(integer) => (*integer).into(),
        Value::Float(float) => Number::from_f64(*float).map_or(serde_json::Value::Null, Into::into),
        Value::Text(text) => text.as_str().into(),
        Value::List(items) => items.iter().map(value_to).collect(),
        Value::Map(fields) => payload_to(fields),
    }
}

/// Converts a payload to JSON.
pub fn payload_to(payload: &Payload) -> serde_json::Value {
    payload.iter().map(|(name, value)| (name.clone(), value_to(value))).collect()
}

/// Converts a key to JSON: a number or text.
pub fn key_to(key: &Key) -> serde_json::Value {
    match key {
        Key::Number(number) => (*number).into(),
        Key::Text(text) => text.as_str().into(),
    }
}

/// Converts JSON to a key. Returns `None` unless it is non-empty text or an integer. `42.0` is the
/// integer 42.
pub fn key_from(json: &serde_json::Value) -> Option<Key> {
    match json {
        serde_json::Value::String(text) if !text.is_empty() => Some(text.as_str().into()),
        serde_json::Value::Number(number) => match Key::from_cell(&number.to_string()) {
            // A larger float can stand for several integers.
            Key::Number(integer) if number.is_f64() && integer >= FLOAT_INTEGERS_END => None,
            Key::Text(_) if number.is_f64() => None,
            key => Some(key),
        },
        _ => None,
    }
}

/// Converts a payload value to a key, like [`key_from`].
pub fn key_of(value: &Value) -> Option<Key> {
    key_from(&value_to(value))
}

/// Converts a vector to JSON. A dense vector is a list of components, a multi-vector is a list of such lists,
/// a sparse vector is `{"indices": [...], "values": [...]}`, and passages have `members` and `spans`.
pub fn vector_to(vector: &Vector) -> serde_json::Value {
    match vector {
        Vector::Dense(values) => serde_json::json!(values),
        Vector::Multi(vectors) => serde_json::json!(vectors),
        Vector::Passages(passages) => {
            let (members, spans): (Vec<_>, Vec<_>) =
                passages.iter().map(|passage| (&passage.values, passage.span)).unzip();
            serde_json::json!({"members": members, "spans": spans.as_flattened()})
        }
        Vector::Sparse(pairs) => {
            let (indices, values): (Vec<u32>, Vec<f32>) = pairs.iter().copied().unzip();
            serde_json::json!({"indices": indices, "values": values})
        }
    }
}

const VECTOR_FORMAT: &str = "a vector is a list of numbers, a list of such lists, {\"indices\": [...], \"values\": [...]}, or {\"7\": 0.5, ...}";

/// Parses a vector from JSON, and sorts the pairs of a sparse vector by index. Returns the expected format as
/// error.
pub fn vector_from(json: &serde_json::Value) -> Result<Vector, &'static str> {
    let vector = match json {
        serde_json::Value::Array(list) if list.first().is_some_and(serde_json::Value::is_array) => {
            list.iter().map(numbers_from).collect::<Option<_>>().map(Vector::Multi)
        }
        serde_json::Value::Object(parts) if parts.len() == 2 && parts.contains_key("spans") => {
            passages_from(json)
        }
        serde_json::Value::Object(parts) if !parts.is_empty() && !parts.contains_key("indices") => {
            let pairs =
                parts.iter().map(|(index, value)| Some((index.parse().ok()?, value.as_f64()? as f32)));
            pairs.collect::<Option<_>>().map(sorted_sparse)
        }
        serde_json::Value::Object(parts) if parts.len() == 2 => {
            let indices =
                parts.get("indices").and_then(|list| list.as_array()?.iter().map(index_from).collect());
            let values = parts.get("values").and_then(numbers_from);
            let parts: Option<(Vec<u32>, Vec<f32>)> = indices.zip(values);
            let parts = parts.filter(|(indices, values)| indices.len() == values.len());
            parts.map(|(indices, values)| sorted_sparse(indices.into_iter().zip(values).collect()))
        }
        json => numbers_from(json).map(Vector::Dense),
    };
    vector.ok_or(VECTOR_FORMAT)
}

fn passages_from(json: &serde_json::Value) -> Option<Vector> {
    let spans: Vec<u32> = json["spans"].as_array()?.iter().map(index_from).collect::<Option<_>>()?;
    Vector::from_spans(json["members"].as_array()?.iter().map(numbers_from).collect::<Option<_>>()?, &spans)
}

fn index_from(json: &serde_json::Value) -> Option<u32> {
    json.as_u64().and_then(|number| u32::try_from(number).ok())
}

fn sorted_sparse(mut pairs: Vec<(u32, f32)>) -> Vector {
    pairs.sort_by_key(|(index, _)| *index);
    Vector::Sparse(pairs)
}

fn numbers_from(json: &serde_json::Value) -> Option<Vec<f32>> {
    json.as_array()?.iter().map(|number| number.as_f64().map(|number| number as f32)).collect()
}

/// Names of the parts of a record in JSON.
pub const RECORD_PARTS: [&str; 6] = ["key", "version", "payload", "vectors", "expires_at_ms", DERIVED_FROM];
/// The part of an exported record that identifies the text of each derived vector.
const DERIVED_FROM: &str = "derived_from";

/// The fields from which a model has computed a vector, and the hash of their text.
#[derive(Deserialize, PartialEq, Serialize)]
struct VectorSource {
    fields: Vec<String>,
    hash: String,
}

impl VectorSource {
    fn of(payload: &Payload, fields: &[String]) -> VectorSource {
        let hash = text_hash(&joined_text(payload, fields).unwrap_or_default());
        VectorSource { fields: fields.to_vec(), hash: format!("{hash:016x}") }
    }
}

/// Like [`record_to`], with the sources of the derived vectors. So an import detects an edited text.
pub fn exported_record_to(record: &Record, spec: &CollectionSpec) -> serde_json::Value {
    let mut json = record_to(record);
    if let Some(sources) = vector_sources(record, spec) {
        json[DERIVED_FROM] = sources;
    }
    json
}

/// Identifies the text of each derived vector of a record. Returns `None` if it has none.
pub fn vector_sources(record: &Record, spec: &CollectionSpec) -> Option<serde_json::Value> {
    let derived = spec.embeddings.iter().filter(|(name, _)| record.vectors.contains_key(*name));
    let sources: BTreeMap<_, _> = derived
        .map(|(name, embedding)| (name, VectorSource::of(&record.payload, &embedding.fields)))
        .collect();
    (!sources.is_empty()).then(|| serde_json::json!(sources))
}

/// Removes the vectors of texts that have changed since [`vector_sources`]. That result can be a JSON text.
pub fn without_edited_vectors(mut record: Record, sources: serde_json::Value) -> Result<Record, String> {
    let sources: Result<Option<BTreeMap<String, VectorSource>>, _> = match sources {
        serde_json::Value::String(text) => serde_json::from_str(&text),
        other => serde_json::from_value(other),
    };
    for (name, source) in sources.map_err(|error| format!("`{DERIVED_FROM}`: {error}"))?.unwrap_or_default() {
        if source != VectorSource::of(&record.payload, &source.fields) {
            record.vectors.remove(&name);
        }
    }
    Ok(record)
}

/// Converts a record to JSON: key, version, payload and, if present, vectors and expiry time.
pub fn record_to(record: &Record) -> serde_json::Value {
    let mut json = serde_json::json!({
        "key": key_to(&record.key), "version": record.version, "payload": payload_to(&record.payload),
    });
    if let Some(expires_at_ms) = record.expires_at_ms {
        json["expires_at_ms"] = expires_at_ms.into();
    }
    if !record.vectors.is_empty() {
        let vectors = record.vectors.iter().map(|(name, vector)| (name.clone(), vector_to(vector)));
        json["vectors"] = serde_json::Value::Object(vectors.collect());
    }
    json
}

/// Parses a record from JSON. Ignores its version, since each write assigns a new one, and the derived
/// vectors of texts that were edited after the export.
pub fn record_from(mut fields: Map<String, serde_json::Value>) -> Result<Record, String> {
    let key = fields.remove("key").ok_or("`key` is missing")?;
    let key = key_from(&key).ok_or_else(|| format!("`key` is {key}; {KEY_FORMAT}"))?;
    let mut record = Record::new(key);
    let sources = fields.remove(DERIVED_FROM).unwrap_or_default();
    for (name, value) in fields {
        match (name.as_str(), value) {
            ("payload", serde_json::Value::Object(fields)) => record.payload = payload_from(fields),
            ("vectors", serde_json::Value::Object(vectors)) => {
                for (name, vector) in vectors {
                    let parsed = vector_from(&vector).map_err(|error| format!("vector `{name}`: {error}"))?;
                    record.vectors.insert(name, parsed);
                }
            }
            ("payload" | "vectors", _) => return Err(format!("`{name}` is not a JSON object")),
            ("expires_at_ms", serde_json::Value::Number(expires_at_ms)) if expires_at_ms.is_u64() => {
                record.expires_at_ms = expires_at_ms.as_u64();
            }
            ("expires_at_ms", value) => {
                return Err(format!(
                    "`expires_at_ms` is {value}; it must be a number of milliseconds since 1970"
                ));
            }
            ("version", _) => {}
            _ => {
                return Err(format!(
                    "unknown `{name}`: a record has key, payload, vectors, expires_at_ms and version"
                ));
            }
        }
    }
    without_edited_vectors(record, sources)
}

/// Returns the value at a dotted path. Paths lead only through maps, not through lists. The name of a field
/// can contain dots.
pub fn field<'a>(payload: &'a Payload, path: &str) -> Option<&'a Value> {
    payload.get(path).or_else(|| {
        path.match_indices('.').find_map(|(dot, _)| match payload.get(path.get(..dot)?)? {
            Value::Map(fields) => field(fields, path.get(dot + 1..)?),
            _ => None,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        let text =
            r#"{"a":[1,2.5,null,"x",true],"b":{"c":-9223372036854775808},"d":1.0,"e":18446744073709551615}"#;
        let json: serde_json::Value = serde_json::from_str(text).unwrap();
        let value = value_from(json.clone());
        let Value::Map(fields) = &value else { panic!("an object is a map") };
        assert_eq!(fields["d"], Value::Float(1.0));
        assert_eq!(value_to(&value), json);
        assert_eq!(fields["e"], Value::Unsigned(u64::MAX));
        let huge = value_from(serde_json::from_str("18446744073709551616").unwrap());
        assert_eq!(huge, Value::Float(18_446_744_073_709_551_616.0));
    }

    #[test]
    fn vectors_round_trip() {
        let sparse = vec![(3, 0.5), (9, -1.0)];
        for vector in [vec![0.5, 1.0].into(), sparse.into(), vec![vec![0.5, 1.0], vec![2.0, 3.0]].into()] {
            assert_eq!(vector_from(&vector_to(&vector)), Ok(vector));
        }
        let unsorted = serde_json::json!({"indices": [9, 3, 5], "values": [-1.0, 0.5, 2.0]});
        assert_eq!(vector_from(&unsorted), Ok(vec![(3, 0.5), (5, 2.0), (9, -1.0)].into()));
        for invalid in [
            "1",
            "[1, null]",
            "[[1], 2]",
            r#"{"indices": [1]}"#,
            r#"{"indices": [-1], "values": [1]}"#,
            r#"{"indices": [1, 2], "values": [1]}"#,
            r#"{"indices": [4294967296], "values": [1]}"#,
        ] {
            vector_from(&serde_json::from_str(invalid).unwrap()).unwrap_err();
        }
    }

    fn record(text: &str) -> Result<Record, String> {
        let serde_json::Value::Object(fields) = serde_json::from_str(text).unwrap() else { panic!("{text}") };
        record_from(fields)
    }

    #[test]
    fn records_round_trip() {
        let full = Record::new(u64::MAX).field("a", 0.1).field("b", i64::MIN).field("c", 1e300);
        for written in [
            full.vector("default", vec![0.1, -0.0, 3e38]).vector("words", vec![(7, 0.3)]),
            Record::new("18446744073709551615").field("ä.b", "\u{0}\n\u{fffe}"),
            Record::new(1).expires_at(4_102_444_800_000),
        ] {
            let text = record_to(&written).to_string();
            assert_eq!(record(&text), Ok(written), "{text}");
        }
        for (invalid, error) in [
            ("{}", "`key` is missing"),
            (r#"{"key": 1.5}"#, "`key` is 1.5; a key must be text or an integer"),
            (r#"{"key": ""}"#, "`key` is \"\"; a key must be text or an integer"),
            (r#"{"key": 1, "payload": 2}"#, "`payload` is not a JSON object"),
            (
                r#"{"key": 1, "cpu": 2}"#,
                "unknown `cpu`: a record has key, payload, vectors, expires_at_ms and version",
            ),
            (
                r#"{"key": 1, "expires_at_ms": -1}"#,
                "`expires_at_ms` is -1; it must be a number of milliseconds since 1970",
            ),
        ] {
            assert_eq!(record(invalid), Err(error.to_owned()));
        }
        let error = record(r#"{"key": 1, "vectors": {"v": 2}}"#).unwrap_err();
        assert!(error.starts_with("vector `v`: a vector is"), "{error}");
    }

    #[test]
    fn floats_round_trip() {
        for bits in (0..2_000u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15)) {
            let float = f64::from_bits(bits);
            if float.is_finite() {
                let text = value_to(&Value::Float(float)).to_string();
                assert_eq!(value_from(serde_json::from_str(&text).unwrap()), Value::Float(float), "{text}");
            }
        }
    }

    #[test]
    fn keys_are_parsed() {
        let key = |json: &str| key_from(&serde_json::from_str(json).unwrap());
        for json in ["42", "\"42\"", "42.0", "4.2e1"] {
            assert_eq!(key(json), Some(Key::Number(42)), "{json}");
        }
        assert_eq!(key("18446744073709551615"), Some(Key::Number(u64::MAX)));
        for (json, text) in [("\"0042\"", "0042"), ("\"42.0\"", "42.0"), ("-1", "-1")] {
            assert_eq!(key(json), Some(Key::Text(text.to_owned())), "{json}");
        }
        for json in ["1.5", "-1.0", "9007199254740992.0", "1e19", "\"\"", "null", "true", "[1]"] {
            assert_eq!(key(json), None, "{json}");
        }
        assert_eq!(key_of(&Value::Float(42.0)), key_of(&Value::Int(42)));
    }

    #[test]
    fn edited_text_loses_its_exported_vector() {
        let embedding = flotilla_model::schema::Embedding { fields: vec!["t".into()], ..Default::default() };
        let spec = CollectionSpec { embeddings: [("v".into(), embedding)].into(), ..Default::default() };
        let record =
            Record::new(1).field("t", "old").field("n", 1).vector("v", vec![1.0]).vector("w", vec![2.0]);
        let vectors_after = |field: &str| {
            let mut json = exported_record_to(&record, &spec);
            json["payload"][field] = "new".into();
            let read = record_from(serde_json::from_value(json).unwrap()).unwrap();
            read.vectors.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(vectors_after("n"), ["v", "w"]);
        assert_eq!(vectors_after("t"), ["w"]);
    }
}
