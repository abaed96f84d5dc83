//! Encodes and decodes records without the intermediate message.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::record::{Key, Record, Value, Vector};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message as _};

use super::encoder::{
    FieldEncoder, ValueEncoder, begin_field, encode_bytes, encode_length, encode_name, encode_number,
    end_field, number,
};
use super::fast_decoder;
use super::record::{record_from_wire, vector_to_wire};
use crate::v1;
use crate::vector_message::encode_floats;

/// Initial capacity of an encoded record, in bytes.
const RECORD_BYTES: usize = 256;

/// The parts of a record except its payload.
#[derive(Debug)]
pub struct RecordWithoutPayload<'a> {
    /// The key.
    pub key: &'a Key,
    /// The vectors; `None` to omit them.
    pub vectors: Option<BTreeMap<String, Vector>>,
    /// Log index of the last write.
    pub version: u64,
    /// The expiry time, in milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
}

/// Appends an encoded record to `out`. `payload` encodes the payload.
///
/// # Errors
/// The errors of `payload`.
pub fn encode_record<E>(
    parts: RecordWithoutPayload<'_>,
    payload: impl FnOnce(&mut FieldEncoder<'_>) -> Result<(), E>,
    out: &mut Vec<u8>,
) -> Result<(), E> {
    encode_key(parts.key, out);
    if let Some(vectors) = &parts.vectors {
        encode_vectors(vectors, out);
    }
    payload(&mut FieldEncoder::of_payload(out))?;
    encode_numbers(parts.version, parts.expires_at_ms, out);
    Ok(())
}

/// Encodes a record. The result equals the encoded message.
pub fn record_to_encoded(record: &Record) -> Vec<u8> {
    let Record { key, vectors, payload, version, expires_at_ms } = record;
    let mut out = Vec::with_capacity(RECORD_BYTES);
    encode_key(key, &mut out);
    encode_vectors(vectors, &mut out);
    let mut fields = FieldEncoder::of_payload(&mut out);
    for (name, value) in payload {
        if !matches!(value, Value::Text(text) if fields.add_short_text(name, text.as_bytes())) {
            fields.add(name, |out| encode_value(value, out));
        }
    }
    encode_numbers(*version, *expires_at_ms, &mut out);
    out
}

fn encode_key(key: &Key, out: &mut Vec<u8>) {
    let start = begin_field(number::KEY, out);
    match key {
        Key::Text(text) => encode_bytes(number::KEY_TEXT, text.as_bytes(), out),
        Key::Number(n) => encode_number(number::KEY_NUMBER, *n, out),
    }
    end_field(start, out);
}

fn encode_vectors(vectors: &BTreeMap<String, Vector>, out: &mut Vec<u8>) {
    for (name, vector) in vectors {
        match vector {
            Vector::Dense(values) => {
                // With the lengths in advance, the components need not move afterwards.
                let vector_len = encoding::float::encoded_len_packed(number::VALUES, values);
                let name_len =
                    if name.is_empty() { 0 } else { encoding::string::encoded_len(number::NAME, name) };
                let entry_len = name_len + 1 + encoding::encoded_len_varint(vector_len as u64) + vector_len;
                out.reserve(entry_len + RECORD_BYTES);
                encode_length(number::VECTORS, entry_len, out);
                encode_name(name, out);
                encode_length(number::VALUE, vector_len, out);
                encode_floats(number::VALUES, values, out);
            }
            Vector::Sparse(_) | Vector::Multi(_) | Vector::Passages(_) => {
                let entry = begin_field(number::VECTORS, out);
                encode_name(name, out);
                encoding::message::encode(number::VALUE, &vector_to_wire(vector.clone()), out);
                end_field(entry, out);
            }
        }
    }
}

fn encode_numbers(version: u64, expires_at_ms: Option<u64>, out: &mut Vec<u8>) {
    if version != 0 {
        encode_number(number::VERSION, version, out);
    }
    if let Some(expires_at) = expires_at_ms {
        encode_number(number::EXPIRES, expires_at, out);
    }
}

fn encode_value(value: &Value, out: ValueEncoder<'_>) {
    match value {
        Value::Null => out.null(),
        Value::Bool(boolean) => out.bool(*boolean),
        Value::Int(int) => out.int(*int),
        Value::Unsigned(int) => out.unsigned(*int),
        Value::Float(float) => out.float(*float),
        Value::Text(text) => out.text(text),
        Value::List(items) => {
            out.list(|list| items.iter().for_each(|item| list.add(|out| encode_value(item, out))));
        }
        Value::Map(fields) => out.map(|map| {
            fields.iter().for_each(|(name, value)| map.add(name, |out| encode_value(value, out)));
        }),
    }
}

/// Decodes a record to a message. `field` is its path in error messages.
pub fn decode_record(field: &str, record: &[u8]) -> Result<v1::Record, Violation> {
    meter::charge(2 * record.len());
    v1::Record::decode(record).map_err(|_| Violation::new(field, "is not a valid record"))
}

/// Decodes a record to the domain type. `field` is its path in the request, for example `records[3]`.
pub fn record_from_encoded(field: impl FnOnce() -> String, record: &[u8]) -> Result<Record, Violation> {
    meter::charge(record.len() / 4);
    if let Some(record) = fast_decoder::read_record(record) {
        return Ok(record);
    }
    let field = field();
    record_from_wire(&field, decode_record(&field, record)?)
}

/// Decodes only the key of a record. `field` is its path in error messages.
pub fn decode_key(field: &str, record: &[u8]) -> Result<Key, Violation> {
    if let Some(key) = fast_decoder::key(record) {
        return Ok(key);
    }
    let Some((kind, mut rest)) = find_field(number::KEY, record).map_err(|_| invalid_record(field))? else {
        return super::key_from_wire(field, None);
    };
    let mut key = v1::Key::default();
    encoding::message::merge(kind, &mut key, &mut rest, DecodeContext::default())
        .map_err(|_| invalid_record(field))?;
    super::key_from_wire(field, Some(key))
}

/// Returns the record with another key. `field` is its path in error messages.
pub fn with_key(field: &str, mut record: &[u8], key: &Key) -> Result<Vec<u8>, Violation> {
    let mut out = Vec::with_capacity(record.len() + key.encoded_len());
    encode_key(key, &mut out);
    while !record.is_empty() {
        let start = record;
        let (found, kind) = encoding::decode_key(&mut record).map_err(|_| invalid_record(field))?;
        encoding::skip_field(kind, found, &mut record, DecodeContext::default())
            .map_err(|_| invalid_record(field))?;
        if found != number::KEY {
            out.extend_from_slice(&start[..start.len() - record.len()]);
        }
    }
    Ok(out)
}

/// Decodes only the version of a record. `field` is its path in error messages.
pub fn decode_version(field: &str, record: &[u8]) -> Result<u64, Violation> {
    let mut version = 0;
    if let Some((kind, mut rest)) = find_field(number::VERSION, record).map_err(|_| invalid_record(field))? {
        encoding::uint64::merge(kind, &mut version, &mut rest, DecodeContext::default())
            .map_err(|_| invalid_record(field))?;
    }
    Ok(version)
}

fn invalid_record(field: &str) -> Violation {
    Violation::new(field, "is not a valid record")
}

/// Returns the wire type of the first field with this number, and the bytes that start with its value.
fn find_field(number: u32, mut record: &[u8]) -> Result<Option<(WireType, &[u8])>, DecodeError> {
    while !record.is_empty() {
        let (found, kind) = encoding::decode_key(&mut record)?;
        if found == number {
            return Ok(Some((kind, record)));
        }
        encoding::skip_field(kind, found, &mut record, DecodeContext::default())?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Payload;

    use super::*;
    use crate::convert::{key_to_wire, record_to_wire};

    /// Encodes the record after some other bytes, and uses the shortcut for short texts.
    fn encoded(record: &Record) -> Vec<u8> {
        let key = &record.key;
        let vectors = record.vectors.clone();
        let version = record.version;
        let parts = RecordWithoutPayload {
            key,
            vectors: Some(vectors),
            version,
            expires_at_ms: record.expires_at_ms,
        };
        let payload = |fields: &mut FieldEncoder<'_>| {
            for (name, value) in &record.payload {
                if !matches!(value, Value::Text(text) if fields.add_short_text(name, text.as_bytes())) {
                    fields.add(name, |out| encode_value(value, out));
                }
            }
            Ok::<_, ()>(())
        };
        let mut out = vec![7; 3];
        encode_record(parts, payload, &mut out).unwrap();
        out.split_off(3)
    }

    fn deep(levels: usize) -> Value {
        (0..levels).fold(Value::Null, |inner, level| match level % 2 {
            0 => Value::List(vec![inner, level.to_string().into()]),
            _ => Value::Map(Payload::from([("é".repeat(level), inner), (String::new(), 1.into())])),
        })
    }

    fn records() -> Vec<Record> {
        let values = [
            Value::Null,
            true.into(),
            false.into(),
            0.into(),
            (-1).into(),
            i64::MIN.into(),
            i64::MAX.into(),
            Value::unsigned(1 << 63),
            Value::unsigned(u64::MAX),
            (-0.0).into(),
            f64::MIN_POSITIVE.into(),
            "".into(),
            "x".repeat(127).as_str().into(),
            "x".repeat(128).as_str().into(),
            "ü".repeat(20_000).as_str().into(),
            Value::List(vec![]),
            Value::Map(Payload::new()),
            deep(flotilla_model::limits::PAYLOAD_DEPTH_MAX),
        ];
        let all: Payload =
            values.iter().enumerate().map(|(n, value)| (n.to_string(), value.clone())).collect();
        let mut records: Vec<Record> = values.map(|value| Record::new(0).field("", value)).into();
        // Around the maximum length that is encoded in one byte.
        records.extend((112..=128).map(|len| Record::new(1).field("name", "x".repeat(len).as_str())));
        records.push(Record { payload: all, version: 300, expires_at_ms: Some(0), ..Record::new("κ") });
        records.push(Record {
            vectors: BTreeMap::from([
                ("a".to_owned(), Vector::Dense(vec![1.5; 40])),
                ("b".to_owned(), Vector::Sparse(vec![(3, 1.0), (9, -2.0)])),
                (String::new(), Vector::Multi(vec![vec![1.0], vec![2.0]])),
            ]),
            expires_at_ms: Some(u64::MAX),
            version: u64::MAX,
            ..Record::new(u64::MAX)
        });
        records
    }

    #[test]
    fn direct_encoding_matches_prost() {
        for record in records() {
            let expected = record_to_wire(record.clone()).encode_to_vec();
            assert_eq!(encoded(&record), expected, "{record:?}");
            assert_eq!(record_to_encoded(&record), expected, "{record:?}");
            assert_eq!(fast_decoder::read_record(&expected).as_ref(), Some(&record));
            assert_eq!(decode_key("record", &expected).unwrap(), record.key);
            assert_eq!(decode_version("record", &expected), Ok(record.version));
            assert_eq!(decode_record("record", &expected).unwrap(), record_to_wire(record.clone()));
        }
    }

    #[test]
    fn invalid_records_have_no_key() {
        let keyless = v1::Record { version: 3, ..Default::default() }.encode_to_vec();
        for bytes in [&keyless[..], &[], &[0x0a, 0x05, 0x01], &[0xff]] {
            assert!(decode_key("record", bytes).is_err(), "{bytes:?}");
        }
        assert!(decode_version("record", &[0xff]).is_err());
        assert!(decode_record("record", &[0x0a, 0x05, 0x01]).is_err());
        // A future encoder could write other fields before the key.
        let mut reordered = keyless.clone();
        reordered.extend(
            v1::Record { key: Some(key_to_wire(&Key::Number(7))), ..Default::default() }.encode_to_vec(),
        );
        assert_eq!(decode_key("record", &reordered).unwrap(), Key::Number(7));
    }
}
