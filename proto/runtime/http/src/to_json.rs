//! Translates a response from the binary form to JSON. The messages come from this process, so they are
//! valid.

use std::io::{self, Write};

use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderWriter;
use flotilla_meter as meter;
use flotilla_port::json_error;
use flotilla_proto::v1;
use prost::Message as _;
use prost::encoding::{WireType, decode_varint};
use serde::Serialize;
use tonic::Status;

use crate::schema::{
    Cardinality, ENTRY_KEY, ENTRY_VALUE, Field, Kind, MessageType, Notation, SCHEMA, VECTOR_INDICES,
    VECTOR_MEMBERS, VECTOR_SPANS, VECTOR_VALUES,
};

/// The form of dense vectors in a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VectorFormat {
    #[default]
    List,
    Base64,
}

/// Writes a message as one line.
pub fn translate(
    message: &[u8],
    message_type: &MessageType,
    vector_format: VectorFormat,
    out: impl Write,
) -> io::Result<()> {
    let mut writer = JsonWriter { out, vector_format };
    writer.message(message, message_type)?;
    writer.out.write_all(b"\n")
}

/// An encoded value: the bits of a number, or the content of a field with a length. The default is that of
/// each type.
#[derive(Clone, Copy, Default)]
struct WireValue<'a> {
    bits: u64,
    bytes: &'a [u8],
}

/// Most tags and lengths have one byte.
#[inline(always)]
fn varint(input: &mut &[u8]) -> Option<u64> {
    match input.split_first()? {
        (&byte @ ..0x80, rest) => {
            *input = rest;
            Some(byte.into())
        }
        _ => decode_varint(input).ok(),
    }
}

/// Returns the number, the wire type and the value of the next field of a message.
#[inline(always)]
fn next_field<'a>(input: &mut &'a [u8]) -> Option<(u32, WireType, WireValue<'a>)> {
    let tag = varint(input)?;
    let wire_type = match tag & 7 {
        0 => WireType::Varint,
        1 => WireType::SixtyFourBit,
        2 => WireType::LengthDelimited,
        _ => WireType::ThirtyTwoBit,
    };
    Some(((tag >> 3) as u32, wire_type, WireValue::read(input, wire_type)?))
}

impl<'a> WireValue<'a> {
    #[inline(always)]
    fn read(input: &mut &'a [u8], wire_type: WireType) -> Option<WireValue<'a>> {
        let bits = match wire_type {
            WireType::ThirtyTwoBit => u32::from_le_bytes(*input.split_off(..4)?.first_chunk()?).into(),
            WireType::SixtyFourBit => u64::from_le_bytes(*input.split_off(..8)?.first_chunk()?),
            _ => varint(input)?,
        };
        let bytes =
            if wire_type == WireType::LengthDelimited { input.split_off(..bits as usize)? } else { &[] };
        Some(WireValue { bits, bytes })
    }
}

/// The values of one field of an encoded message.
struct FieldValues<'a> {
    unread: &'a [u8],
    field: &'a Field,
    /// The rest of a packed list of numbers.
    packed: &'a [u8],
}

fn values<'a>(message: &'a [u8], field: &'a Field) -> FieldValues<'a> {
    FieldValues { unread: message, field, packed: &[] }
}

impl<'a> Iterator for FieldValues<'a> {
    type Item = WireValue<'a>;

    fn next(&mut self) -> Option<WireValue<'a>> {
        while self.packed.is_empty() {
            let (number, wire_type, value) = next_field(&mut self.unread)?;
            if number == self.field.number {
                if wire_type == self.field.kind.wire_type() {
                    return Some(value);
                }
                self.packed = value.bytes;
            }
        }
        WireValue::read(&mut self.packed, self.field.kind.wire_type())
    }
}

/// Returns the length of the list of records in an encoded message.
pub fn record_count(message: &[u8], message_type: &MessageType) -> usize {
    let records = message_type.fields.iter().find(|field| field.notation() == Some(Notation::Record));
    records.map_or(0, |field| values(message, field).count())
}

/// An encoder writes a field that is not a list only once.
fn value<'a>(message: &'a [u8], field: &'a Field) -> Option<WireValue<'a>> {
    values(message, field).next()
}

struct JsonWriter<W> {
    out: W,
    vector_format: VectorFormat,
}

impl<W: Write> JsonWriter<W> {
    fn plain(&mut self, value: impl Serialize) -> io::Result<()> {
        Ok(serde_json::to_writer(&mut self.out, &value)?)
    }

    /// Writes items with commas between them, within a pair of brackets.
    fn sequence<T>(
        &mut self,
        brackets: &[u8; 2],
        items: impl Iterator<Item = T>,
        mut write_item: impl FnMut(&mut Self, T) -> io::Result<()>,
    ) -> io::Result<()> {
        self.out.write_all(&brackets[..1])?;
        for (index, item) in items.enumerate() {
            if index > 0 {
                self.out.write_all(b",")?;
            }
            write_item(self, item)?;
        }
        self.out.write_all(&brackets[1..])
    }

    fn message(&mut self, message: &[u8], message_type: &MessageType) -> io::Result<()> {
        let fields = &message_type.fields;
        match message_type.notation {
            Notation::Object | Notation::Record | Notation::Filter => self.object(message, fields),
            Notation::Unwrapped => self.field(message, &fields[0]),
            Notation::Vector => self.vector(message, fields),
            Notation::Union => {
                meter::charge(10 + message.len() / 16);
                let (number, _, value) =
                    next_field(&mut &*message).unwrap_or((0, WireType::Varint, WireValue::default()));
                match fields.iter().find(|field| field.number == number && field.name != "null") {
                    Some(field) => self.element(value, field.kind),
                    None => self.out.write_all(b"null"),
                }
            }
            Notation::Failure => {
                let v1::Failure { code, message, details } = v1::Failure::decode(message)?;
                self.plain(json_error::fields(&Status::with_details(code.into(), message, details.into())))
            }
        }
    }

    fn object(&mut self, message: &[u8], fields: &[Field]) -> io::Result<()> {
        let present = fields.iter().filter(|field| match field.cardinality {
            Cardinality::Optional | Cardinality::Oneof(_) => value(message, field).is_some(),
            _ => true,
        });
        self.sequence(b"{}", present, |writer, field| {
            // The names in a `.proto` file need no escapes.
            writer.out.write_all(b"\"")?;
            writer.out.write_all(field.name.as_bytes())?;
            writer.out.write_all(b"\":")?;
            writer.field(message, field)
        })
    }

    fn vector(&mut self, message: &[u8], fields: &[Field]) -> io::Result<()> {
        let components = &fields[VECTOR_VALUES];
        if value(message, &fields[VECTOR_MEMBERS]).is_some() {
            if value(message, &fields[VECTOR_SPANS]).is_some() {
                return self.object(message, &fields[VECTOR_MEMBERS..]);
            }
            return self.field(message, &fields[VECTOR_MEMBERS]);
        }
        // Only a sparse vector can be empty.
        if value(message, &fields[VECTOR_INDICES]).is_some() || value(message, components).is_none() {
            return self.object(message, &fields[..=VECTOR_INDICES]);
        }
        match self.vector_format {
            VectorFormat::List => self.field(message, components),
            VectorFormat::Base64 => {
                let floats = v1::Vector::decode(message)?.values;
                self.base64(floats.into_iter().map(f32::to_le_bytes).collect::<Vec<_>>().as_flattened())
            }
        }
    }

    fn field(&mut self, message: &[u8], field: &Field) -> io::Result<()> {
        // The search for the field passes all others.
        meter::charge(10 + message.len() / 16);
        match field.cardinality {
            Cardinality::List => self
                .sequence(b"[]", values(message, field), |writer, value| writer.element(value, field.kind)),
            Cardinality::Map(id) => self
                .sequence(b"{}", values(message, field), |writer, entry| writer.entry(entry.bytes, id.get())),
            _ => self.element(value(message, field).unwrap_or_default(), field.kind),
        }
    }

    fn entry(&mut self, entry: &[u8], entry_type: &MessageType) -> io::Result<()> {
        let key = &entry_type.fields[ENTRY_KEY];
        if key.kind == Kind::Text {
            self.field(entry, key)?;
        } else {
            self.out.write_all(b"\"")?;
            self.field(entry, key)?;
            self.out.write_all(b"\"")?;
        }
        self.out.write_all(b":")?;
        self.field(entry, &entry_type.fields[ENTRY_VALUE])
    }

    fn element(&mut self, WireValue { bits, bytes }: WireValue, kind: Kind) -> io::Result<()> {
        match kind {
            Kind::Bool => self.plain(bits != 0),
            Kind::Int32 | Kind::Int64 => self.plain(bits as i64),
            Kind::Uint32 | Kind::Uint64 | Kind::Fixed64 => self.plain(bits),
            Kind::Float => self.float(f32::from_bits(bits as u32)),
            Kind::Double => self.float(f64::from_bits(bits)),
            Kind::Text => self.text(bytes),
            Kind::Bytes => self.base64(bytes),
            Kind::Message(id) => self.message(bytes, id.get()),
            Kind::Enum(index) => {
                match SCHEMA.enums[index].values.iter().find(|value| value.number == bits as i32) {
                    Some(value) => self.plain(&value.name),
                    // A node with a newer version can send further values.
                    None => self.plain(bits as i32),
                }
            }
        }
    }

    fn text(&mut self, bytes: &[u8]) -> io::Result<()> {
        // One pass without branches is faster than a check of the UTF-8 and a search for escapes.
        let is_plain = |byte: &u8| matches!(byte, b' '..0x80) & (*byte != b'"') & (*byte != b'\\');
        if !bytes.iter().fold(true, |all, byte| all & is_plain(byte)) {
            return self.plain(str::from_utf8(bytes).map_err(io::Error::other)?);
        }
        self.out.write_all(b"\"")?;
        self.out.write_all(bytes)?;
        self.out.write_all(b"\"")
    }

    fn float(&mut self, number: impl Serialize + Into<f64> + Copy) -> io::Result<()> {
        match number.into() {
            f64::INFINITY => self.plain("Infinity"),
            f64::NEG_INFINITY => self.plain("-Infinity"),
            wide if wide.is_nan() => self.plain("NaN"),
            _ => self.plain(number),
        }
    }

    fn base64(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(b"\"")?;
        let mut encoder = EncoderWriter::new(&mut self.out, &STANDARD);
        encoder.write_all(bytes)?;
        encoder.finish()?.write_all(b"\"")
    }
}
