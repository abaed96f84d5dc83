//! A fast decoder for encoded records that avoids the intermediate message. It supports only the usual
//! encoding; the decoder of the message handles all others.
//!
//! 2026-12-18: while importing records without vectors, building the message and its maps took 12.5 % of the
//! server's time.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::limits::PAYLOAD_DEPTH_MAX;
use flotilla_model::record::{Key, Record, Value};
use prost::Message as _;
use prost::encoding::decode_varint;

use super::record::vector_from_wire;
use crate::v1;

/// The first byte of each field: field number and wire type.
pub(super) mod tag {
    pub const KEY: u8 = (1 << 3) | LENGTH;
    pub const VECTORS: u8 = (2 << 3) | LENGTH;
    pub const PAYLOAD: u8 = (3 << 3) | LENGTH;
    pub const VERSION: u8 = 4 << 3;
    pub const EXPIRES: u8 = 5 << 3;

    pub const TEXT_KEY: u8 = (1 << 3) | LENGTH;
    pub const NUMBER_KEY: u8 = 2 << 3;

    /// Fields of map entries and list elements.
    pub const NAME: u8 = (1 << 3) | LENGTH;
    pub const ENTRY_VALUE: u8 = (2 << 3) | LENGTH;
    pub const ITEM: u8 = (1 << 3) | LENGTH;

    pub const NULL: u8 = 1 << 3;
    pub const BOOL: u8 = 2 << 3;
    pub const INT: u8 = 3 << 3;
    pub const FLOAT: u8 = (4 << 3) | 1;
    pub const TEXT: u8 = (5 << 3) | LENGTH;
    pub const LIST: u8 = (6 << 3) | LENGTH;
    pub const MAP: u8 = (7 << 3) | LENGTH;
    pub const UNSIGNED: u8 = 8 << 3;

    const LENGTH: u8 = 2;
}

/// Decodes a record. Returns `None` if the encoding is unusual or invalid.
pub(super) fn read_record(mut input: &[u8]) -> Option<Record> {
    let mut key = None;
    let mut version = 0;
    let mut expires_at_ms = None;
    let mut vectors = BTreeMap::new();
    let mut payload = Vec::new();
    while let Some(tag) = next(&mut input) {
        match tag {
            tag::KEY if key.is_none() => key = Some(read_key(read_bytes(&mut input)?)?),
            tag::VECTORS => vectors.extend([read_entry(read_bytes(&mut input)?, |bytes| {
                vector_from_wire("", Some(v1::Vector::decode(bytes).ok()?)).ok()
            })?]),
            tag::PAYLOAD => payload.push(read_entry(read_bytes(&mut input)?, |bytes| read_value(bytes, 0))?),
            tag::VERSION => version = varint(&mut input)?,
            tag::EXPIRES => expires_at_ms = Some(varint(&mut input)?),
            _ => return None,
        }
    }
    Some(Record { key: key?, vectors, payload: payload.into_iter().collect(), version, expires_at_ms })
}

/// Decodes only the key of a record. Returns `None` if the record does not start with the key.
pub(super) fn key(mut input: &[u8]) -> Option<Key> {
    (next(&mut input)? == tag::KEY).then(|| read_bytes(&mut input))?.and_then(read_key)
}

/// Removes and returns the first byte.
pub(super) fn next(input: &mut &[u8]) -> Option<u8> {
    let (first, rest) = input.split_first()?;
    *input = rest;
    Some(*first)
}

/// Decodes a varint. Most take one byte.
pub(super) fn varint(input: &mut &[u8]) -> Option<u64> {
    match *input {
        [byte @ ..0x80, rest @ ..] => {
            *input = rest;
            Some(u64::from(*byte))
        }
        _ => decode_varint(input).ok(),
    }
}

/// Returns the bytes after a length prefix.
pub(super) fn read_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(varint(input)?).ok()?;
    let (part, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some(part)
}

fn text(input: &mut &[u8]) -> Option<String> {
    std::str::from_utf8(read_bytes(input)?).ok().map(str::to_owned)
}

fn read_key(mut input: &[u8]) -> Option<Key> {
    let key = match next(&mut input)? {
        tag::TEXT_KEY => text(&mut input)?.into(),
        tag::NUMBER_KEY => Key::Number(varint(&mut input)?),
        _ => return None,
    };
    input.is_empty().then_some(key)
}

/// Decodes a map entry. An empty name is omitted in the encoding.
fn read_entry<T>(mut input: &[u8], read: impl FnOnce(&[u8]) -> Option<T>) -> Option<(String, T)> {
    let mut tag = next(&mut input)?;
    let mut name = String::new();
    if tag == tag::NAME {
        name = text(&mut input)?;
        tag = next(&mut input)?;
    }
    let bytes = (tag == tag::ENTRY_VALUE).then(|| read_bytes(&mut input))??;
    input.is_empty().then(|| read(bytes)).flatten().map(|value| (name, value))
}

fn read_value(mut input: &[u8], depth: usize) -> Option<Value> {
    meter::charge(40);
    if depth > PAYLOAD_DEPTH_MAX {
        return None;
    }
    let value = match next(&mut input)? {
        tag::NULL => varint(&mut input).map(|_| Value::Null)?,
        tag::BOOL => Value::Bool(varint(&mut input)? != 0),
        tag::INT => Value::Int(varint(&mut input)? as i64),
        tag::UNSIGNED => Value::unsigned(varint(&mut input)?),
        tag::FLOAT => {
            let (float, rest) = input.split_first_chunk()?;
            input = rest;
            Value::Float(f64::from_le_bytes(*float))
        }
        tag::TEXT => Value::Text(text(&mut input)?),
        tag::LIST => Value::List(read_list(read_bytes(&mut input)?, |item| read_value(item, depth + 1))?),
        tag::MAP => {
            let fields = read_list(read_bytes(&mut input)?, |item| {
                read_entry(item, |bytes| read_value(bytes, depth + 1))
            })?;
            Value::Map(fields.into_iter().collect())
        }
        _ => return None,
    };
    input.is_empty().then_some(value)
}

fn read_list<T>(mut input: &[u8], read: impl Fn(&[u8]) -> Option<T>) -> Option<Vec<T>> {
    let mut items = Vec::new();
    while let Some(tag) = next(&mut input) {
        items.push((tag == tag::ITEM).then(|| read_bytes(&mut input))?.and_then(&read)?);
    }
    Some(items)
}
