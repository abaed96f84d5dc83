//! A deserializer that counts the memory of the values that it creates ([`flotilla_model::parse_memory`]).
//!
//! It wraps any other deserializer. Serde passes the type of each element to it, so it sees the sizes of the
//! elements of all lists and maps, and a new type of request needs no limit of its own.

use std::fmt;

use flotilla_meter as meter;
use flotilla_model::parse_memory::take_memory;
use flotilla_port::budget::RequestAccount;
use flotilla_port::decoded_size::{list_capacity, map_entry_bytes, text_bytes};
use serde::de::{DeserializeSeed, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// The name of a member that a visitor reads and drops. Keys of this size or less do not count as entries of
/// a map.
pub(crate) type MemberName = Box<str>;

/// Approximate size of the message for a condition, in bytes. It is smaller than the parsed condition.
const MESSAGE_BYTES: usize = 256;
/// The work to parse a number, and the number of elements of a list that share one charge.
const NUMBER_WORK: usize = 30;
const ELEMENTS_PER_CHARGE: usize = 256;

/// Reserves memory until the request ends, or stops the request.
pub(crate) fn reserve(bytes: usize) {
    RequestAccount::reserve_for_request(bytes).unwrap_or_else(meter::stop);
}

/// Returns the memory of the later forms of a condition, value or query: a message for the router, and the
/// router's copy of it.
pub(crate) fn converted_bytes<T>() -> usize {
    2 * size_of::<T>().min(MESSAGE_BYTES)
}

/// Reads a list of conditions, values or queries.
pub(crate) fn read_elements<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(
    mut list: A,
) -> Result<Vec<T>, A::Error> {
    // Only a list that serde has buffered, for a flattened or untagged type, has a known length. The parser
    // has then counted the buffer, but not the elements.
    let buffered = list.size_hint().unwrap_or(0);
    take_memory(buffered.saturating_mul(size_of::<T>()));
    let mut elements = Vec::with_capacity(buffered);
    while let Some(element) = list.next_element()? {
        take_memory(converted_bytes::<T>());
        elements.push(element);
    }
    Ok(elements)
}

/// A large optional member, which takes memory only if it is present. The deserializer does not see the size
/// of a plain box.
#[derive(Debug)]
pub(crate) struct MeteredBox<T>(Box<T>);

impl<T> MeteredBox<T> {
    pub(crate) fn into_inner(self) -> T {
        *self.0
    }
}

impl<T> std::ops::Deref for MeteredBox<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for MeteredBox<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<MeteredBox<T>, D::Error> {
        take_memory(size_of::<T>());
        Box::deserialize(deserializer).map(MeteredBox)
    }
}

/// Wraps a deserializer, or one of the values that it exchanges with a visitor.
pub(crate) struct Metered<T>(pub(crate) T);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Metered<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Metered(deserializer))
    }
}

/// Implements methods of a deserializer that pass on their arguments and the wrapped visitor.
macro_rules! wrap_visitor {
    ($($method:ident($($name:ident: $type:ty),*))*) => {
        $(fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, Self::Error> {
            self.0.$method($($name,)* Metered(visitor))
        })*
    };
}

/// Implements methods of a deserializer for values without allocations.
macro_rules! pass_visitor {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
            self.0.$method(visitor)
        })*
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Metered<D> {
    type Error = D::Error;

    wrap_visitor! {
        deserialize_any() deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_option() deserialize_seq() deserialize_map() deserialize_tuple(len: usize)
        deserialize_unit_struct(name: &'static str) deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    pass_visitor! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_u8 deserialize_u16
        deserialize_u32 deserialize_u64 deserialize_f32 deserialize_f64 deserialize_char deserialize_unit
        deserialize_identifier deserialize_ignored_any
    }
}

/// Implements methods of a visitor for values without allocations.
macro_rules! pass_value {
    ($($method:ident($($value:ident: $type:ty)?))*) => {
        $(fn $method<E: Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.0.$method($($value)?)
        })*
    };
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Metered<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    pass_value! {
        visit_bool(value: bool) visit_i64(value: i64) visit_u64(value: u64) visit_f32(value: f32) visit_f64(value: f64)
        visit_unit() visit_none()
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        take_memory(text_bytes(text.len()));
        self.0.visit_str(text)
    }

    /// The text already exists, and only moves.
    fn visit_string<E: Error>(self, text: String) -> Result<V::Value, E> {
        self.0.visit_string(text)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Metered(deserializer))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(Metered(deserializer))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(MeteredList { list, size: ListSize::default() })
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(MeteredMap { map, size: MapSize::default() })
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variants: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(Metered(variants))
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for Metered<A> {
    type Error = A::Error;
    type Variant = Metered<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        self.0.variant_seed(seed).map(|(name, variant)| (name, Metered(variant)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Metered<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(Metered(seed))
    }

    wrap_visitor! { tuple_variant(len: usize) struct_variant(fields: &'static [&'static str]) }
}

/// Counts the capacity of a `Vec` of the elements. Has no size hint, so that the visitor's list grows in the
/// same steps.
struct MeteredList<A> {
    list: A,
    size: ListSize,
}

/// Not generic, because the list has an instance for each type of element.
#[derive(Default)]
struct ListSize {
    len: usize,
    capacity: usize,
}

impl ListSize {
    #[inline]
    fn add(&mut self, is_present: bool, element_bytes: usize) {
        self.len += 1;
        if self.len.is_multiple_of(ELEMENTS_PER_CHARGE) {
            meter::charge(ELEMENTS_PER_CHARGE * NUMBER_WORK);
        }
        if self.len > self.capacity && is_present {
            let before = std::mem::replace(&mut self.capacity, list_capacity(self.len));
            take_memory((self.capacity - before) * element_bytes);
        }
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for MeteredList<A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let element = self.list.next_element_seed(Metered(seed))?;
        self.size.add(element.is_some(), size_of::<S::Value>());
        Ok(element)
    }
}

/// Counts the nodes of a `BTreeMap` of the entries. The members of a struct take no further memory.
struct MeteredMap<A> {
    map: A,
    size: MapSize,
}

#[derive(Default)]
struct MapSize {
    len: usize,
    key_bytes: usize,
}

impl MapSize {
    fn add(&mut self, value_bytes: usize) {
        self.len += 1;
        let bytes = map_entry_bytes(self.len, self.key_bytes + value_bytes);
        // Larger keys belong to serde's buffer for an untagged or flattened type. The buffer and the
        // final map exist at once.
        let is_buffer = self.key_bytes > size_of::<String>();
        take_memory(if is_buffer { bytes + bytes / 2 } else { bytes });
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for MeteredMap<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        meter::charge(NUMBER_WORK);
        self.size.key_bytes = size_of::<S::Value>();
        self.map.next_key_seed(Metered(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        if self.size.key_bytes > size_of::<MemberName>() {
            self.size.add(size_of::<S::Value>());
        }
        self.map.next_value_seed(Metered(seed))
    }
}
