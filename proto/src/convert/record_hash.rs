//! Hashes encoded records without decoding them.
//!
//! Encoders write the entries of a map in any order. Therefore the hash of a map is the sum of the hashes of
//! its entries.

use flotilla_model::Violation;
use flotilla_model::limits::PAYLOAD_DEPTH_MAX;
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::encoded::decode_record;
use super::fast_decoder::{next, read_bytes, tag, varint};

/// Returns a hash of the whole record. It is the same in every process, and does not depend on the order of
/// map entries. `field` is the path of the record in error messages.
pub fn record_hash(field: &str, record: &[u8]) -> Result<u64, Violation> {
    if let Some(hash) = hash_fields(record) {
        return Ok(hash);
    }
    let usual_encoding = decode_record(field, record)?.encode_to_vec();
    hash_fields(&usual_encoding).ok_or_else(|| Violation::new(field, "is not a valid record"))
}

/// Returns the hash of a record, or `None` if the encoding is unusual or invalid.
fn hash_fields(mut input: &[u8]) -> Option<u64> {
    let mut sum: u64 = 0;
    while let Some(field) = next(&mut input) {
        let hash = match field {
            tag::KEY | tag::VECTORS => xxh3_64_with_seed(read_bytes(&mut input)?, field.into()),
            tag::PAYLOAD => hash_entry(read_bytes(&mut input)?, 0)?,
            tag::VERSION | tag::EXPIRES => hash_number(varint(&mut input)?, field.into()),
            _ => return None,
        };
        sum = sum.wrapping_add(hash);
    }
    Some(hash_number(sum, 0))
}

fn hash_number(number: u64, seed: u64) -> u64 {
    xxh3_64_with_seed(&number.to_le_bytes(), seed)
}

/// Hashes a map entry. Encoders can omit an empty name or an empty value.
fn hash_entry(mut entry: &[u8], depth: usize) -> Option<u64> {
    let mut name: &[u8] = &[];
    let mut value: &[u8] = &[];
    while let Some(field) = next(&mut entry) {
        match field {
            tag::NAME => name = read_bytes(&mut entry)?,
            tag::ENTRY_VALUE => value = read_bytes(&mut entry)?,
            _ => return None,
        }
    }
    Some(xxh3_64_with_seed(name, hash_value(value, depth)?))
}

fn hash_value(value: &[u8], depth: usize) -> Option<u64> {
    let mut input = value;
    let kind = next(&mut input);
    if !matches!(kind, Some(tag::LIST | tag::MAP)) {
        return Some(xxh3_64_with_seed(value, 0));
    }
    let mut items = read_bytes(&mut input)?;
    if depth > PAYLOAD_DEPTH_MAX || !input.is_empty() {
        return None;
    }
    let is_map = kind == Some(tag::MAP);
    let mut hash = u64::from(is_map);
    while let Some(field) = next(&mut items) {
        let item = (field == tag::ITEM).then(|| read_bytes(&mut items))??;
        hash = if is_map {
            hash.wrapping_add(hash_entry(item, depth + 1)?)
        } else {
            hash_number(hash_value(item, depth + 1)?, hash)
        };
    }
    Some(hash_number(hash, 0))
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::{Payload, Record, Value};

    use super::*;
    use crate::convert::record_to_encoded;

    fn hash(record: &Record) -> u64 {
        record_hash("record", &record_to_encoded(record)).unwrap()
    }

    fn map(fields: &[(&str, Value)]) -> Value {
        Value::Map(
            fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect::<Payload>(),
        )
    }

    #[test]
    fn every_part_of_a_record_changes_the_hash() {
        let list = |items: &[i64]| Value::List(items.iter().map(|item| (*item).into()).collect());
        let values = [
            Value::Null,
            1.into(),
            2.into(),
            "12".into(),
            "21".into(),
            list(&[]),
            list(&[1, 2]),
            list(&[2, 1]),
            Value::List(vec![list(&[1, 2])]),
            map(&[]),
            map(&[("a", 1.into()), ("b", 2.into())]),
            map(&[("a", 2.into()), ("b", 1.into())]),
            map(&[("a", map(&[("b", 1.into())]))]),
        ];
        let mut records: Vec<Record> = values.map(|value| Record::new(1).field("f", value)).into();
        records.extend([
            Record::new(1),
            Record::new(2),
            Record::new("a"),
            Record::new(1).field("g", 1),
            Record::new(1).field("f", 1).field("g", 2),
            Record::new(1).field("f", 2).field("g", 1),
            Record::new(1).vector("v", vec![1.0, 2.0]),
            Record::new(1).vector("v", vec![2.0, 1.0]),
            Record::new(1).vector("w", vec![1.0, 2.0]),
            Record { version: 1, ..Record::new(1) },
            Record { expires_at_ms: Some(1), ..Record::new(1) },
        ]);
        let hashes: std::collections::BTreeSet<u64> = records.iter().map(hash).collect();
        assert_eq!(hashes.len(), records.len());
    }

    /// Encodes a message with these map entries in this order.
    fn encoded_map(entries: &[(&str, &[u8])]) -> Vec<u8> {
        let field = |number: u8, bytes: &[u8]| [&[(number << 3) | 2, bytes.len() as u8][..], bytes].concat();
        let entry =
            |(name, value): &(&str, &[u8])| field(1, &[field(1, name.as_bytes()), field(2, value)].concat());
        entries.iter().flat_map(entry).collect()
    }

    #[test]
    fn hash_ignores_the_order_of_map_entries() {
        let field = |name: &str, n: i64| record_to_encoded(&Record::new(7).field(name, n));
        let key = record_to_encoded(&Record::new(7));
        let a = field("a", 1);
        let b = field("b", 2);
        let entries = |first: &[u8], second: &[u8]| {
            let record = [&key[..], &first[key.len()..], &second[key.len()..]].concat();
            record_hash("record", &record).unwrap()
        };
        assert_eq!(entries(&a, &b), entries(&b, &a));
        assert_eq!(entries(&a, &b), hash(&Record::new(7).field("a", 1).field("b", 2)));
        assert_ne!(entries(&a, &b), entries(&a, &a));

        // The integers 1 and 2, in a map within the payload.
        let one = [tag::INT, 1];
        let two = [tag::INT, 2];
        let nested = |entries: &[(&str, &[u8])]| {
            let map = encoded_map(entries);
            hash_value(&[&[tag::MAP, map.len() as u8][..], &map[..]].concat(), 0)
        };
        assert!(nested(&[("a", &one), ("b", &two)]).is_some());
        assert_eq!(nested(&[("a", &one), ("b", &two)]), nested(&[("b", &two), ("a", &one)]));
        assert_ne!(nested(&[("a", &one), ("b", &two)]), nested(&[("a", &two), ("b", &one)]));
    }

    #[test]
    fn unusual_encodings_are_hashed_and_invalid_ones_rejected() {
        let record = Record::new(1).field("f", 1);
        // An unknown field, which decoders ignore.
        let extended = [&record_to_encoded(&record)[..], &[15 << 3, 1][..]].concat();
        assert_eq!(record_hash("record", &extended).unwrap(), hash(&record));
        let error = record_hash("records[3]", &[0x0a, 0x05, 0x01]).unwrap_err();
        assert_eq!(error.field, "records[3]");
    }
}
