//! Translates a request from JSON to the binary form, in one pass.
//!
//! Three consumers call each other: a [`Message`] consists of fields, a [`WholeField`] of any number of
//! elements, and an [`Element`] is a scalar or a message. Only the types are checked here. The services check
//! everything else.

mod columns;
mod encoder;
mod long_integer;
mod token;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::similar_names::most_similar;
use flotilla_port::budget::Reservation;
use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::api_error::invalid;
use prost::encoding::WireType;
use serde::de::{DeserializeSeed as _, Error, MapAccess, SeqAccess};
use tonic::Status;

use self::encoder::Encoder;
use self::token::{Consumer, Name, Seed, Token};
use crate::schema::{
    Cardinality, ENTRY_KEY, ENTRY_VALUE, Field, Kind, MessageType, Notation, SCHEMA, VECTOR_MEMBERS,
    VECTOR_VALUES,
};

/// Returns the message with its gRPC prefix. An empty text is an empty message. Errors count the records from
/// `first_record` on.
///
/// # Errors
/// `INVALID_ARGUMENT` with the path of the invalid value, `OUT_OF_RANGE` if the message is too large, or an
/// error of the memory budget.
pub fn translate(
    json: &[u8],
    message_type: &'static MessageType,
    first_record: usize,
) -> Result<Bytes, Status> {
    // The parser copies texts with escapes.
    let mut parser_memory = Reservation::empty();
    if memchr::memchr(b'\\', json).is_some() {
        parser_memory.grow(json.len())?;
    }
    let mut encoder = Encoder::new(first_record);
    encoder.buffer.append(&[0; PREFIX_BYTES])?;
    if !json.trim_ascii().is_empty() {
        let mut parser = serde_json::Deserializer::from_slice(json);
        let parsed = Seed(Message(&mut encoder, message_type)).deserialize(&mut parser);
        if let Err(error) = parsed.and_then(|()| parser.end()) {
            return Err(encoder.into_status(&error));
        }
    }
    if encoder.has_large_float
        && let Some(integer) = long_integer::find_rounded(json)
    {
        let problem = format!(
            "the integer {integer:.64} needs more than 64 bits and would be rounded; write it as text"
        );
        return Err(invalid(Violation::new("message", problem)));
    }
    let len = (encoder.len() - PREFIX_BYTES) as u32;
    encoder.buffer.as_mut()[1..PREFIX_BYTES].copy_from_slice(&len.to_be_bytes());
    Ok(Bytes::from_owner(encoder.buffer))
}

/// Writes the fields of a message.
struct Message<'a>(&'a mut Encoder, &'static MessageType);

impl<'a> Message<'a> {
    /// Selects the field of a union that stores values of this type.
    fn variant<E: Error>(self, token: Token) -> Result<Element<'a>, E> {
        let field = self.1.fields.iter().find(|field| match token {
            Token::Integer(number) => field.kind.contains(number),
            Token::Float(_) => field.kind == Kind::Double,
            Token::Text(_) => field.kind == Kind::Text,
            Token::Null => field.name == "null",
            Token::Bool(_) => field.name == "boolean",
            Token::List => field.name == "list",
            Token::Object => field.name == "map",
        });
        let field = field.ok_or_else(|| self.mismatch(token))?;
        self.0.has_large_float |=
            matches!(token, Token::Float(number) if number.abs() >= long_integer::START);
        Ok(Element(self.0, field))
    }
}

impl Consumer for Message<'_> {
    type Output = ();

    fn expected(&self) -> String {
        match self.1.notation {
            // `Value` accepts everything, so this is a key.
            Notation::Union => format!("a text or an integer from 0 to {}", u64::MAX),
            Notation::Filter => "a text or an object".to_owned(),
            Notation::Vector => "a list, base64 or an object".to_owned(),
            Notation::Unwrapped if self.1.fields[0].cardinality == Cardinality::List => "a list".to_owned(),
            _ => "an object".to_owned(),
        }
    }

    fn scalar<E: Error>(self, token: Token) -> Result<(), E> {
        match (self.1.notation, token) {
            (Notation::Union, Token::Null) => self.variant(token)?.scalar(Token::Bool(true)),
            (Notation::Union, _) | (Notation::Filter, Token::Text(_)) => self.variant(token)?.scalar(token),
            (Notation::Vector, Token::Text(text)) => {
                let len =
                    self.0.delimited(self.1.fields[VECTOR_VALUES].number, |encoder| encoder.base64(text))?;
                if len % size_of::<f32>() != 0 {
                    return Err(E::custom(format_args!(
                        "must have 4 bytes for each component, got {len} bytes"
                    )));
                }
                Ok(())
            }
            _ => Err(self.mismatch(token)),
        }
    }

    fn list<'de, A: SeqAccess<'de>>(self, list: A) -> Result<(), A::Error> {
        match self.1.notation {
            Notation::Union => self.variant(Token::List)?.list(list),
            Notation::Unwrapped => WholeField(self.0, &self.1.fields[0]).list(list),
            Notation::Vector => write_vector(self.0, self.1, list),
            _ => Err(self.mismatch(Token::List)),
        }
    }

    fn object<'de, A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        match self.1.notation {
            Notation::Union => self.variant(Token::Object)?.object(object),
            Notation::Unwrapped => WholeField(self.0, &self.1.fields[0]).object(object),
            _ => write_fields(self.0, self.1, object, |encoder, field, object| {
                object.next_value_seed(Seed(WholeField(encoder, field)))
            }),
        }
    }
}

/// Calls `write_value` for each field of an object. Rejects unknown fields, and fields that exclude each
/// other.
fn write_fields<'de, A: MapAccess<'de>>(
    encoder: &mut Encoder,
    message_type: &'static MessageType,
    mut object: A,
    mut write_value: impl FnMut(&mut Encoder, &'static Field, &mut A) -> Result<(), A::Error>,
) -> Result<(), A::Error> {
    let mut set_fields = FieldSet { fields: &message_type.fields, bits: 0 };
    while let Some(Name(name)) = object.next_key()? {
        let Some(index) = message_type.fields.iter().position(|field| field.name == name) else {
            encoder.fail_in(&name);
            return Err(unknown_field(message_type, &name));
        };
        let start = encoder.len();
        let mut result = write_value(encoder, &message_type.fields[index], &mut object);
        if result.is_ok() && encoder.len() > start {
            result = set_fields.insert(index);
        }
        result.inspect_err(|_| encoder.fail_in(&name))?;
    }
    Ok(())
}

fn unknown_field<E: Error>(message_type: &MessageType, name: &str) -> E {
    let names: Vec<&str> = message_type.fields.iter().map(|field| field.name.as_str()).collect();
    let advice = match most_similar(&format!("{name:.64}"), names.iter().copied()) {
        Some(similar) => format!("did you mean `{similar}`?"),
        None if names.is_empty() => "it has no fields".to_owned(),
        None => format!("its fields are {}", names.join(", ")),
    };
    E::custom(format_args!("is not a field of {}; {advice}", message_type.name))
}

/// The fields of a message that have a value. The binary form would silently keep only the last of two
/// conflicting ones.
struct FieldSet {
    fields: &'static [Field],
    bits: u64,
}

impl FieldSet {
    fn contains(&self, index: usize) -> bool {
        self.bits & (1 << index) != 0
    }

    fn insert<E: Error>(&mut self, index: usize) -> Result<(), E> {
        if self.contains(index) {
            return Err(E::custom("occurs twice"));
        }
        if let oneof @ Cardinality::Oneof(_) = self.fields[index].cardinality
            && let Some(other) = (0..self.fields.len())
                .find(|other| self.contains(*other) && self.fields[*other].cardinality == oneof)
        {
            return Err(E::custom(format_args!("cannot be combined with `{}`", self.fields[other].name)));
        }
        self.bits |= 1 << index;
        Ok(())
    }
}

/// Writes all elements of a field. `null` has none.
struct WholeField<'a>(&'a mut Encoder, &'static Field);

impl Consumer for WholeField<'_> {
    type Output = ();

    fn expected(&self) -> String {
        if self.1.cardinality == Cardinality::List { "a list" } else { "an object" }.to_owned()
    }

    fn scalar<E: Error>(self, token: Token) -> Result<(), E> {
        match self.1.cardinality {
            _ if token == Token::Null => Ok(()),
            Cardinality::List | Cardinality::Map(_) => Err(self.mismatch(token)),
            _ => Element(self.0, self.1).scalar(token),
        }
    }

    fn list<'de, A: SeqAccess<'de>>(self, list: A) -> Result<(), A::Error> {
        let field = self.1;
        match field.cardinality {
            _ if field.is_packed() => {
                self.0.delimited(field.number, |encoder| write_elements(encoder, field, list, 0))
            }
            Cardinality::List if field.notation() == Some(Notation::Record) => {
                let first_record = self.0.first_record;
                write_elements(self.0, field, list, first_record)
            }
            Cardinality::List => write_elements(self.0, field, list, 0),
            Cardinality::Map(_) => Err(self.mismatch(Token::List)),
            _ => Element(self.0, field).list(list),
        }
    }

    fn object<'de, A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let field = self.1;
        match (field.cardinality, field.kind) {
            (Cardinality::Map(entry), _) => {
                while let Some(Name(name)) = object.next_key()? {
                    let entry = MapEntry { number: field.number, entry_type: entry.get(), name: &name };
                    let written = entry.write(self.0, |value| object.next_value_seed(Seed(value)));
                    written.inspect_err(|_| self.0.fail_in(&name))?;
                }
                Ok(())
            }
            (Cardinality::List, Kind::Message(id)) if id.get().notation == Notation::Record => {
                columns::write_records(self.0, field.number, id.get(), object)
            }
            (Cardinality::List, _) => Err(self.mismatch(Token::Object)),
            _ => Element(self.0, field).object(object),
        }
    }
}

/// Writes the rest of a list, whose next element has the position `index`.
fn write_elements<'de, A: SeqAccess<'de>>(
    encoder: &mut Encoder,
    field: &'static Field,
    mut list: A,
    mut index: usize,
) -> Result<(), A::Error> {
    while list
        .next_element_seed(Seed(Element(encoder, field)))
        .inspect_err(|_| encoder.fail_at(index))?
        .is_some()
    {
        index += 1;
    }
    Ok(())
}

/// An entry of the map with the field number `number`.
#[derive(Clone, Copy)]
struct MapEntry<'a> {
    number: u32,
    entry_type: &'static MessageType,
    name: &'a str,
}

impl MapEntry<'_> {
    fn write<E: Error>(
        self,
        encoder: &mut Encoder,
        value: impl FnOnce(Element) -> Result<(), E>,
    ) -> Result<(), E> {
        encoder.delimited(self.number, |encoder| {
            Element(encoder, &self.entry_type.fields[ENTRY_KEY]).scalar(Token::Text(self.name))?;
            value(Element(encoder, &self.entry_type.fields[ENTRY_VALUE]))
        })
    }
}

/// Writes one value of a field.
struct Element<'a>(&'a mut Encoder, &'static Field);

impl Element<'_> {
    fn message<E: Error>(
        self,
        token: Token,
        content: impl FnOnce(Message) -> Result<(), E>,
    ) -> Result<(), E> {
        let Kind::Message(id) = self.1.kind else { return Err(self.mismatch(token)) };
        self.0.delimited(self.1.number, |encoder| content(Message(encoder, id.get())))
    }

    fn any_scalar<E: Error>(self, token: Token) -> Result<(), E> {
        let field = self.1;
        match (field.kind, token) {
            (Kind::Message(_), _) => self.message(token, |message| message.scalar(token)),
            (Kind::Text, Token::Text(text)) => {
                self.0.delimited(field.number, |encoder| encoder.bytes(text.as_bytes()))
            }
            (Kind::Bytes, Token::Text(text)) => {
                self.0.delimited(field.number, |encoder| encoder.base64(text)).map(drop)
            }
            (kind, _) => {
                let bits = self.bits(token).ok_or_else(|| self.mismatch(token))?;
                if !field.is_packed() {
                    self.0.tag(field.number, kind.wire_type())?;
                }
                match kind.wire_type() {
                    WireType::ThirtyTwoBit => self.0.bytes(&(bits as u32).to_le_bytes()),
                    WireType::SixtyFourBit => self.0.bytes(&bits.to_le_bytes()),
                    _ => self.0.varint(bits),
                }
            }
        }
    }

    /// Returns the bits of a value without a length.
    fn bits(&self, token: Token) -> Option<u64> {
        match (self.1.kind, token) {
            (Kind::Float, _) => token.to_f32().map(|number| number.to_bits().into()),
            (Kind::Double, _) => token.to_f64().map(f64::to_bits),
            (Kind::Bool, Token::Bool(flag)) => Some(flag.into()),
            (Kind::Enum(index), Token::Text(name)) => SCHEMA.enums[index]
                .values
                .iter()
                .find(|value| value.name == name)
                .map(|value| value.number as u64),
            (kind, _) => {
                token.to_integer().filter(|number| kind.contains(*number)).map(|number| number as u64)
            }
        }
    }
}

impl Consumer for Element<'_> {
    type Output = ();

    fn expected(&self) -> String {
        match (self.1.kind, self.1.kind.bounds()) {
            (_, Some((min, max))) => format!("an integer from {min} to {max}"),
            (Kind::Bool, _) => "true or false".to_owned(),
            (Kind::Float, _) => format!("a number from {:e} to {:e}", f32::MIN, f32::MAX),
            (Kind::Double, _) => "a number".to_owned(),
            (Kind::Bytes, _) => "base64".to_owned(),
            (Kind::Enum(index), _) => format!("one of {}", SCHEMA.enums[index].names().join(", ")),
            _ => "a text".to_owned(),
        }
    }

    /// Inlined, so that the components of a vector skip the other cases.
    #[inline(always)]
    fn scalar<E: Error>(self, token: Token) -> Result<(), E> {
        match token.to_f32().filter(|_| self.1.kind == Kind::Float && self.1.is_packed()) {
            Some(component) => self.0.bytes(&component.to_le_bytes()),
            None => self.any_scalar(token),
        }
    }

    fn list<'de, A: SeqAccess<'de>>(self, list: A) -> Result<(), A::Error> {
        self.message(Token::List, |message| message.list(list))
    }

    fn object<'de, A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        self.message(Token::Object, |message| message.object(object))
    }
}

/// Writes a dense vector or a multivector, depending on the first element.
fn write_vector<'de, A: SeqAccess<'de>>(
    encoder: &mut Encoder,
    vector_type: &'static MessageType,
    mut list: A,
) -> Result<(), A::Error> {
    let values = &vector_type.fields[VECTOR_VALUES];
    let members = &vector_type.fields[VECTOR_MEMBERS];
    let first = list.next_element_seed(Seed(VectorStart(Element(encoder, members))));
    match first.inspect_err(|_| encoder.fail_at(0))? {
        None => Ok(()),
        Some(None) => write_elements(encoder, members, list, 1),
        Some(Some(component)) => encoder.delimited(values.number, |encoder| {
            encoder.bytes(&component.to_le_bytes())?;
            write_elements(encoder, values, list, 1)
        }),
    }
}

/// Returns the first component of a dense vector, or writes the first member of a multivector.
struct VectorStart<'a>(Element<'a>);

impl Consumer for VectorStart<'_> {
    type Output = Option<f32>;

    fn expected(&self) -> String {
        format!("a list or a number from {:e} to {:e}", f32::MIN, f32::MAX)
    }

    fn scalar<E: Error>(self, token: Token) -> Result<Option<f32>, E> {
        token.to_f32().map(Some).ok_or_else(|| self.mismatch(token))
    }

    fn list<'de, A: SeqAccess<'de>>(self, list: A) -> Result<Option<f32>, A::Error> {
        self.0.list(list).map(|()| None)
    }
}
