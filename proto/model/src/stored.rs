//! Encodes stored metadata in the wire format of Protobuf: manifests, the state of partitions, and the
//! catalogue with its log.
//!
//! A table next to each type assigns a number to each field: see [`message!`], [`oneof!`] and [`closed!`].
//! A missing field is zero, empty, `None` or the first variant, and an unknown one is ignored. So a new field
//! needs only a new number. Never use the number of a removed field again.
//!
//! The derive macro of prost accepts no sets, tuples or ids, so each type would need a twin and two
//! conversions. The tables call the encoders of prost for the types themselves. Each list, set, map and
//! option is a message with the repeated field 1, and an entry of a map is a pair.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use imbl::OrdMap;
use prost::encoding::{self, DecodeContext, WireType};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::{closed, message, oneof};

/// The reason why bytes are not the encoding of a value.
#[derive(Debug, PartialEq, Eq, derive_more::Display)]
pub struct InvalidMessage(pub String);

impl<E: std::error::Error> From<E> for InvalidMessage {
    fn from(error: E) -> InvalidMessage {
        InvalidMessage(error.to_string())
    }
}

/// A type that can be a field of stored metadata.
pub trait Stored: Sized {
    /// Appends the value as the field with this number.
    fn write(&self, number: u32, out: &mut Vec<u8>);

    /// Decodes a field, which can be missing.
    fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage>;

    /// Appends the values as the repeated field 1.
    fn write_list(values: &[Self], out: &mut Vec<u8>) {
        values.iter().for_each(|value| value.write(1, out));
    }

    /// Decodes the result of [`Stored::write_list`].
    fn read_list(list: Message<'_>) -> Result<Vec<Self>, InvalidMessage> {
        list.0.into_iter().map(|(_, field)| Self::read(field)).collect()
    }
}

/// Appends a message with the value as its field 1 to `header`.
pub fn encode(value: &impl Stored, mut header: Vec<u8>) -> Vec<u8> {
    value.write(1, &mut header);
    header
}

/// Decodes the result of [`encode`], without the header.
pub fn decode<T: Stored>(bytes: &[u8]) -> Result<T, InvalidMessage> {
    match Message::parse(bytes)?.0[..] {
        [(1, field)] => T::read(field),
        _ => Err(InvalidMessage("the message does not contain exactly one value".to_owned())),
    }
}

/// The encoded value of a field. The default is a missing one.
#[derive(Clone, Copy, Default)]
pub struct EncodedField<'a>(Option<(WireType, &'a [u8])>);

type Merge<T> = fn(WireType, &mut T, &mut &[u8], DecodeContext) -> Result<(), prost::DecodeError>;

impl<'a> EncodedField<'a> {
    fn merge_into<T>(self, mut value: T, merge: Merge<T>) -> Result<T, InvalidMessage> {
        if let Some((wire_type, mut bytes)) = self.0 {
            merge(wire_type, &mut value, &mut bytes, DecodeContext::default())?;
        }
        Ok(value)
    }

    fn bytes(self) -> Result<&'a [u8], InvalidMessage> {
        let Some((wire_type, mut bytes)) = self.0 else { return Ok(&[]) };
        encoding::check_wire_type(WireType::LengthDelimited, wire_type)?;
        encoding::decode_varint(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns the fields of a nested message.
    pub fn message(self) -> Result<Message<'a>, InvalidMessage> {
        Message::parse(self.bytes()?)
    }

    /// Decodes the result of [`write_closed`].
    pub fn closed<T: DeserializeOwned>(self) -> Result<T, InvalidMessage> {
        Ok(postcard::from_bytes_exact(self.bytes()?)?)
    }
}

/// The fields of a message, each with its number.
pub struct Message<'a>(Vec<(u32, EncodedField<'a>)>);

impl<'a> Message<'a> {
    fn parse(mut bytes: &'a [u8]) -> Result<Message<'a>, InvalidMessage> {
        let mut fields = Vec::new();
        while !bytes.is_empty() {
            let (number, wire_type) = encoding::decode_key(&mut bytes)?;
            let start = bytes;
            encoding::skip_field(wire_type, number, &mut bytes, DecodeContext::default())?;
            fields.push((number, EncodedField(Some((wire_type, &start[..start.len() - bytes.len()])))));
        }
        Ok(Message(fields))
    }

    /// Decodes the field with this number.
    pub fn get<T: Stored>(&self, number: u32) -> Result<T, InvalidMessage> {
        T::read(self.find(number))
    }

    fn find(&self, number: u32) -> EncodedField<'a> {
        self.0.iter().rfind(|(other, _)| *other == number).map(|(_, field)| *field).unwrap_or_default()
    }

    /// Returns the number and the value of the variant in a [`oneof!`].
    pub fn variant(&self) -> (u32, EncodedField<'a>) {
        self.0.last().copied().unwrap_or((1, EncodedField::default()))
    }
}

/// Appends a field whose content, such as a nested message, `write` appends.
pub fn write_nested(number: u32, out: &mut Vec<u8>, write: &dyn Fn(&mut Vec<u8>)) {
    encoding::encode_key(number, WireType::LengthDelimited, out);
    let start = out.len();
    write(out);
    let end = out.len();
    encoding::encode_varint((end - start) as u64, out);
    let len_bytes = out.len() - end;
    out[start..].rotate_right(len_bytes);
}

/// Appends a value of [`closed!`].
pub fn write_closed(value: &impl Serialize, number: u32, out: &mut Vec<u8>) {
    write_nested(number, out, &|out| {
        let encoded = postcard::serialize_with_flavor(value, std::mem::take(out));
        assert!(encoded.is_ok(), "postcard fails only for sequences of unknown length");
        *out = encoded.unwrap_or_default();
    });
}

/// Stores a struct as a message: `message!(Node { id = 1, address = 2 })`. Fields after a `;` are not
/// stored, and start with their default.
#[macro_export]
macro_rules! message {
    ($name:ident { $($field:tt = $number:literal),* $(,)? $(; $($transient:ident),*)? }) => {
        impl $crate::stored::Stored for $name {
            fn write(&self, number: u32, out: &mut Vec<u8>) {
                $crate::stored::write_nested(number, out, &|out| {
                    $($crate::stored::Stored::write(&self.$field, $number, out);)*
                });
            }

            fn read(field: $crate::stored::EncodedField<'_>) -> Result<Self, $crate::stored::InvalidMessage> {
                let message = field.message()?;
                Ok($name { $($field: message.get($number)?,)* $($($transient: Default::default(),)*)? })
            }
        }
    };
}

/// Stores an enum as a message with one field, which is a message with the values of the variant:
/// `oneof!(Change { Read = 1, Leave = 2 (node = 1), Delete = 3 { name = 1 } })`.
#[macro_export]
macro_rules! oneof {
    ($name:ident { $(
        $variant:ident = $number:literal
        $(($($value:ident = $value_number:literal),*))?
        $({ $($field:ident = $field_number:literal),* })?
    ),* $(,)? }) => {
        impl $crate::stored::Stored for $name {
            #[allow(unused_variables, reason = "a variant can lack values")]
            fn write(&self, number: u32, out: &mut Vec<u8>) {
                $crate::stored::write_nested(number, out, &|out| match self {$(
                    $name::$variant $(($($value),*))? $({ $($field),* })? => {
                        $crate::stored::write_nested($number, out, &|out| {
                            $($($crate::stored::Stored::write($value, $value_number, out);)*)?
                            $($($crate::stored::Stored::write($field, $field_number, out);)*)?
                        })
                    }
                )*});
            }

            fn read(field: $crate::stored::EncodedField<'_>) -> Result<Self, $crate::stored::InvalidMessage> {
                let (number, variant) = field.message()?.variant();
                let values = variant.message()?;
                match number {
                    $($number => Ok($name::$variant
                        $(($(values.get($value_number)?),*))? $({ $($field: values.get($field_number)?),* })?),)*
                    _ => Err($crate::stored::InvalidMessage(format!(
                        "{} has no variant {number}",
                        stringify!($name)
                    ))),
                }
            }
        }
    };
}

/// Stores values in postcard, as the logs of partitions and the headers of segments contain them. Their
/// layout never changes, except that an enum can gain variants at its end. Such a field must not be missing,
/// so a new one is an `Option`.
#[macro_export]
macro_rules! closed {
    ($($name:ty),* $(,)?) => {$(
        impl $crate::stored::Stored for $name {
            fn write(&self, number: u32, out: &mut Vec<u8>) {
                $crate::stored::write_closed(self, number, out);
            }

            fn read(field: $crate::stored::EncodedField<'_>) -> Result<Self, $crate::stored::InvalidMessage> {
                field.closed()
            }
        }
    )*};
}

macro_rules! scalars {
    ($($name:ty: $module:ident { $($list:item)* }),*) => {$(
        impl Stored for $name {
            fn write(&self, number: u32, out: &mut Vec<u8>) {
                encoding::$module::encode(number, self, out);
            }

            fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage> {
                field.merge_into(Self::default(), |kind, value, bytes, context| {
                    encoding::$module::merge(kind, value, bytes, context)
                })
            }

            $($list)*
        }
    )*};
}

scalars!(bool: bool {}, f64: double {}, String: string {}, Vec<u8>: bytes {}, Bytes: bytes {}, u64: uint64 {
    fn write_list(values: &[u64], out: &mut Vec<u8>) {
        encoding::uint64::encode_packed(1, values, out);
    }

    fn read_list(list: Message<'_>) -> Result<Vec<u64>, InvalidMessage> {
        list.find(1).merge_into(Vec::new(), |kind, values, bytes, context| {
            encoding::uint64::merge_repeated(kind, values, bytes, context)
        })
    }
});

macro_rules! converted {
    ($($name:ty as $stored:ty: $write:expr, $read:expr;)*) => {$(
        impl Stored for $name {
            fn write(&self, number: u32, out: &mut Vec<u8>) {
                <$stored>::write(&$write(self), number, out);
            }

            fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage> {
                $read(<$stored>::read(field)?).map_err(InvalidMessage::from)
            }
        }
    )*};
}

converted! {
    u16 as u64: |value: &u16| u64::from(*value), u16::try_from;
    u32 as u64: |value: &u32| u64::from(*value), u32::try_from;
    usize as u64: |value: &usize| *value as u64, usize::try_from;
    uuid::Uuid as (u64, u64): uuid::Uuid::as_u64_pair, |(high, low)| Ok::<_, !>(Self::from_u64_pair(high, low));
}

impl<T: Stored> Stored for Vec<T> {
    fn write(&self, number: u32, out: &mut Vec<u8>) {
        write_nested(number, out, &|out| T::write_list(self, out));
    }

    fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage> {
        T::read_list(field.message()?)
    }
}

fn write_pair(first: &impl Stored, second: &impl Stored, number: u32, out: &mut Vec<u8>) {
    write_nested(number, out, &|out| {
        first.write(1, out);
        second.write(2, out);
    });
}

impl<A: Stored, B: Stored> Stored for (A, B) {
    fn write(&self, number: u32, out: &mut Vec<u8>) {
        write_pair(&self.0, &self.1, number, out);
    }

    fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage> {
        let pair = field.message()?;
        Ok((pair.get(1)?, pair.get(2)?))
    }
}

impl<T: Stored, E: Stored> Stored for Result<T, E> {
    fn write(&self, number: u32, out: &mut Vec<u8>) {
        write_nested(number, out, &|out| match self {
            Ok(value) => value.write(1, out),
            Err(error) => error.write(2, out),
        });
    }

    fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage> {
        match field.message()?.variant() {
            (1, value) => T::read(value).map(Ok),
            (_, error) => E::read(error).map(Err),
        }
    }
}

impl<T: Stored> Stored for Option<T> {
    fn write(&self, number: u32, out: &mut Vec<u8>) {
        write_nested(number, out, &|out| self.iter().for_each(|value| value.write(1, out)));
    }

    fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage> {
        field.message()?.0.last().map(|(_, value)| T::read(*value)).transpose()
    }
}

fn read_items<T: Stored, C: FromIterator<T>>(field: EncodedField<'_>) -> Result<C, InvalidMessage> {
    field.message()?.0.into_iter().map(|(_, item)| T::read(item)).collect()
}

macro_rules! lists {
    ($($name:ident),*) => {$(
        impl<T: Stored> Stored for $name<T> where Self: FromIterator<T> {
            fn write(&self, number: u32, out: &mut Vec<u8>) {
                write_nested(number, out, &|out| self.iter().for_each(|item| item.write(1, out)));
            }

            fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage> {
                read_items::<T, Self>(field)
            }
        }
    )*};
}

lists!(BTreeSet, VecDeque);

macro_rules! maps {
    ($($name:ident),*) => {$(
        impl<K: Stored + Ord, V: Stored> Stored for $name<K, V> where Self: FromIterator<(K, V)> {
            fn write(&self, number: u32, out: &mut Vec<u8>) {
                write_nested(number, out, &|out| self.iter().for_each(|(key, value)| write_pair(key, value, 1, out)));
            }

            fn read(field: EncodedField<'_>) -> Result<Self, InvalidMessage> {
                read_items::<(K, V), Self>(field)
            }
        }
    )*};
}

maps!(BTreeMap, HashMap, OrdMap);

#[cfg(test)]
mod tests;
