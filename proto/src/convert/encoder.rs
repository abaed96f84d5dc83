//! Encodes payload fields and values as protobuf, without an intermediate representation.

use prost::encoding::{WireType, encode_varint, encoded_len_varint};

/// Field numbers of `Record`, `Key`, map entries, `Vector`, and the text in `Value`.
pub(super) mod number {
    pub const KEY: u32 = 1;
    pub const VECTORS: u32 = 2;
    pub const PAYLOAD: u32 = 3;
    pub const VERSION: u32 = 4;
    pub const EXPIRES: u32 = 5;
    pub const KEY_TEXT: u32 = 1;
    pub const KEY_NUMBER: u32 = 2;
    pub const NAME: u32 = 1;
    pub const VALUE: u32 = 2;
    pub const VALUES: u32 = 1;
    pub const TEXT: u32 = 5;
}

/// Encodes the fields of a payload or a map.
#[derive(Debug)]
pub struct FieldEncoder<'a> {
    number: u32,
    out: &'a mut Vec<u8>,
}

impl<'a> FieldEncoder<'a> {
    /// Creates an encoder for the payload of a record.
    pub(super) fn of_payload(out: &'a mut Vec<u8>) -> FieldEncoder<'a> {
        FieldEncoder { number: number::PAYLOAD, out }
    }

    /// Adds a field. `value` encodes its value.
    pub fn add<R>(&mut self, name: &str, value: impl FnOnce(ValueEncoder<'_>) -> R) -> R {
        let entry = begin_field(self.number, self.out);
        encode_name(name, self.out);
        let result = nested(number::VALUE, self.out, |out| value(ValueEncoder(out)));
        end_field(entry, self.out);
        result
    }

    /// Adds a short ASCII text field with a faster method. Returns false and adds nothing if a length would
    /// take more than one byte.
    pub fn add_short_text(&mut self, name: &str, text: &[u8]) -> bool {
        // Entry name, value and text each have a tag and a length.
        let entry_len = name.len() + text.len() + 6;
        if name.is_empty() || entry_len >= 0x80 || !text.is_ascii() {
            return false;
        }
        let text_len = text.len() as u8;
        let tag = |number| tag(number, WireType::LengthDelimited);
        self.out.reserve(entry_len + 2);
        self.out.extend_from_slice(&[tag(self.number), entry_len as u8, tag(number::NAME), name.len() as u8]);
        self.out.extend_from_slice(name.as_bytes());
        self.out.extend_from_slice(&[tag(number::VALUE), text_len + 2, tag(number::TEXT), text_len]);
        self.out.extend_from_slice(text);
        true
    }
}

/// Encodes the items of a list.
#[derive(Debug)]
pub struct ItemEncoder<'a>(&'a mut Vec<u8>);

impl ItemEncoder<'_> {
    /// Adds an item. `value` encodes it.
    pub fn add<R>(&mut self, value: impl FnOnce(ValueEncoder<'_>) -> R) -> R {
        nested(1, self.0, |out| value(ValueEncoder(out)))
    }
}

/// Encodes one value.
#[derive(Debug)]
pub struct ValueEncoder<'a>(&'a mut Vec<u8>);

impl ValueEncoder<'_> {
    /// Encodes a null.
    #[inline]
    pub fn null(self) {
        prost::encoding::bool::encode(1, &true, self.0);
    }

    /// Encodes a boolean.
    #[inline]
    pub fn bool(self, value: bool) {
        prost::encoding::bool::encode(2, &value, self.0);
    }

    /// Encodes an integer.
    #[inline]
    pub fn int(self, value: i64) {
        prost::encoding::int64::encode(3, &value, self.0);
    }

    /// Encodes an integer above `i64::MAX`.
    #[inline]
    pub fn unsigned(self, value: u64) {
        prost::encoding::uint64::encode(8, &value, self.0);
    }

    /// Encodes a float.
    #[inline]
    pub fn float(self, float: f64) {
        prost::encoding::double::encode(4, &float, self.0);
    }

    /// Encodes a text.
    #[inline]
    pub fn text(self, text: &str) {
        encode_bytes(number::TEXT, text.as_bytes(), self.0);
    }

    /// Encodes a list. `items` adds its items.
    pub fn list<R>(self, items: impl FnOnce(&mut ItemEncoder<'_>) -> R) -> R {
        nested(6, self.0, |out| items(&mut ItemEncoder(out)))
    }

    /// Encodes a map. `fields` adds its fields.
    pub fn map<R>(self, fields: impl FnOnce(&mut FieldEncoder<'_>) -> R) -> R {
        nested(7, self.0, |out| fields(&mut FieldEncoder { number: 1, out }))
    }
}

fn nested<R>(number: u32, out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    let start = begin_field(number, out);
    let result = body(out);
    end_field(start, out);
    result
}

/// Appends a varint. Most take one byte.
#[inline]
fn push_varint(out: &mut Vec<u8>, value: u64) {
    match u8::try_from(value) {
        Ok(short @ ..0x80) => out.push(short),
        _ => encode_varint(value, out),
    }
}

/// Encodes the name of a map entry. An empty name is omitted, as in protobuf.
#[inline]
pub(super) fn encode_name(name: &str, out: &mut Vec<u8>) {
    if !name.is_empty() {
        encode_bytes(number::NAME, name.as_bytes(), out);
    }
}

pub(super) fn encode_number(number: u32, value: u64, out: &mut Vec<u8>) {
    out.push(tag(number, WireType::Varint));
    push_varint(out, value);
}

#[inline]
pub(super) fn encode_bytes(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_length(number, bytes.len(), out);
    out.extend_from_slice(bytes);
}

/// Starts a field with a body of `len` bytes.
#[inline]
pub(super) fn encode_length(number: u32, len: usize, out: &mut Vec<u8>) {
    out.push(tag(number, WireType::LengthDelimited));
    push_varint(out, len as u64);
}

/// Starts a field before its length is known. Returns the position of the length for [`end_field`].
#[inline]
pub(super) fn begin_field(number: u32, out: &mut Vec<u8>) -> usize {
    out.extend_from_slice(&[tag(number, WireType::LengthDelimited), 0]);
    out.len() - 1
}

/// Writes the length of the field that started at `start`. Moves the body if the length takes more than one
/// byte.
#[inline]
pub(super) fn end_field(start: usize, out: &mut Vec<u8>) {
    let len = (out.len() - start - 1) as u64;
    match u8::try_from(len) {
        Ok(short) if short < 0x80 => out[start] = short,
        _ => {
            let mut head = Vec::with_capacity(encoded_len_varint(len));
            encode_varint(len, &mut head);
            out.splice(start..=start, head);
        }
    }
}

/// Returns the first byte of a field. All field numbers here are below 16, so the tag takes one byte.
const fn tag(number: u32, kind: WireType) -> u8 {
    (number << 3) as u8 | kind as u8
}
