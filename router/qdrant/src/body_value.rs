//! Bodies that are not in JSON. They have the same structure, so the types for JSON bodies also read them.

use std::borrow::Cow;
use std::iter::FromFn;

use serde::Deserializer;
use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{Error, Expected, IntoDeserializer, Unexpected, Visitor};

/// A value in the structure of the REST API.
pub(crate) enum BodyValue {
    Null,
    Bool(bool),
    Integer(i64),
    Unsigned(u64),
    Float(f64),
    Text(String),
    /// A list of numbers. Takes less memory than the other kind of list.
    Numbers(Vec<f32>),
    /// The elements are created when they are read.
    List(FromFn<Box<dyn FnMut() -> Option<BodyValue> + Send>>),
    Object(Members),
}

type Members = Vec<(Cow<'static, str>, BodyValue)>;

/// A member of an object, if it has a value.
pub(crate) type Member = (&'static str, Option<BodyValue>);

impl BodyValue {
    pub(crate) const EMPTY_OBJECT: BodyValue = BodyValue::Object(Vec::new());

    /// Creates an object with the members that have a value.
    pub(crate) fn object<const N: usize>(mut members: [Member; N]) -> BodyValue {
        BodyValue::take_members(&mut members)
    }

    pub(crate) fn take_members(members: &mut [Member]) -> BodyValue {
        let present =
            members.iter_mut().filter_map(|(name, value)| Some((Cow::Borrowed(*name), value.take()?)));
        BodyValue::Object(present.collect())
    }

    /// Creates an object with one member.
    pub(crate) fn member(name: &'static str, value: impl Into<BodyValue>) -> BodyValue {
        BodyValue::Object(vec![(Cow::Borrowed(name), value.into())])
    }

    /// Creates an object with any names.
    pub(crate) fn map<T>(
        members: impl IntoIterator<Item = (String, T)>,
        convert: impl Fn(T) -> BodyValue,
    ) -> BodyValue {
        let members = members.into_iter().map(|(name, value)| (Cow::Owned(name), convert(value)));
        BodyValue::Object(members.collect())
    }

    pub(crate) fn list<T: Send + 'static>(items: Vec<T>, convert: fn(T) -> BodyValue) -> BodyValue {
        BodyValue::lazy_list(items.into_iter().map(convert))
    }

    /// Boxes only the method `next`. A boxed iterator would compile several others for each type.
    pub(crate) fn lazy_list(mut items: impl Iterator<Item = BodyValue> + Send + 'static) -> BodyValue {
        BodyValue::List(std::iter::from_fn(Box::new(move || items.next())))
    }

    /// Returns the members of an object. As in JSON, a list can contain the `fields` of a struct in order.
    fn into_members(self, fields: &[&'static str], expected: &dyn Expected) -> Result<Members, BodyError> {
        let found = match self {
            BodyValue::Object(members) => return Ok(members),
            BodyValue::List(items) if !fields.is_empty() => {
                let members: Members = fields.iter().copied().map(Cow::Borrowed).zip(items).collect();
                let expected = match fields.len() {
                    len if len == members.len() => return Ok(members),
                    1 => format!("{expected} with 1 element"),
                    len => format!("{expected} with {len} elements"),
                };
                return Err(BodyError::invalid_length(members.len(), &expected.as_str()));
            }
            BodyValue::Null => Unexpected::Unit,
            BodyValue::Bool(boolean) => Unexpected::Bool(boolean),
            BodyValue::Integer(integer) => Unexpected::Signed(integer),
            BodyValue::Unsigned(integer) => Unexpected::Unsigned(integer),
            BodyValue::Float(float) => Unexpected::Float(float),
            BodyValue::Text(ref text) => Unexpected::Str(text),
            BodyValue::Numbers(_) | BodyValue::List(_) => Unexpected::Seq,
        };
        Err(BodyError::invalid_type(found, expected))
    }
}

/// Implements the conversion from types that one kind of value contains.
macro_rules! impl_from {
    ($($type:ty => $kind:ident,)*) => {
        $(impl From<$type> for BodyValue {
            fn from(value: $type) -> BodyValue {
                BodyValue::$kind(value.into())
            }
        })*
    };
}

impl_from! {
    bool => Bool,
    i64 => Integer,
    u32 => Unsigned,
    u64 => Unsigned,
    f32 => Float,
    f64 => Float,
    &str => Text,
    String => Text,
    Vec<f32> => Numbers,
}

impl From<serde_json::Value> for BodyValue {
    fn from(json: serde_json::Value) -> BodyValue {
        use serde_json::Value;
        match json {
            Value::Null => BodyValue::Null,
            Value::Bool(boolean) => boolean.into(),
            Value::Number(number) => {
                let integer = number.as_i64().map(BodyValue::from).or(number.as_u64().map(BodyValue::from));
                integer.unwrap_or(number.as_f64().unwrap_or(f64::NAN).into())
            }
            Value::String(text) => text.into(),
            Value::Array(items) => BodyValue::list(items, BodyValue::from),
            Value::Object(members) => BodyValue::map(members, BodyValue::from),
        }
    }
}

/// The error type is that of the JSON parser, so that both kinds of bodies have the same errors.
type BodyError = serde_json::Error;

impl<'de> Deserializer<'de> for BodyValue {
    type Error = BodyError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, BodyError> {
        match self {
            BodyValue::Null => visitor.visit_unit(),
            BodyValue::Bool(boolean) => visitor.visit_bool(boolean),
            // As the JSON parser, which only calls `visit_i64` for negative integers.
            BodyValue::Integer(integer) => match u64::try_from(integer) {
                Ok(integer) => visitor.visit_u64(integer),
                Err(_) => visitor.visit_i64(integer),
            },
            BodyValue::Unsigned(integer) => visitor.visit_u64(integer),
            BodyValue::Float(float) => visitor.visit_f64(float),
            BodyValue::Text(text) => visitor.visit_string(text),
            BodyValue::Numbers(numbers) => visitor.visit_seq(SeqDeserializer::new(numbers.into_iter())),
            BodyValue::List(items) => visitor.visit_seq(SeqDeserializer::new(items)),
            BodyValue::Object(members) => visitor.visit_map(MapDeserializer::new(members.into_iter())),
        }
    }

    /// Calls only `visit_map`. With `deserialize_any`, each struct would also compile two readers of lists.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, BodyError> {
        let members = self.into_members(fields, &visitor)?;
        visitor.visit_map(MapDeserializer::new(members.into_iter()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, BodyError> {
        self.deserialize_struct("", &[], visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, BodyError> {
        match self {
            BodyValue::Null => visitor.visit_none(),
            value => visitor.visit_some(value),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, BodyError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, BodyError> {
        match self {
            BodyValue::Text(name) => visitor.visit_enum(name.into_deserializer()),
            BodyValue::Object(members) => {
                visitor.visit_enum(MapAccessDeserializer::new(MapDeserializer::new(members.into_iter())))
            }
            _ => Err(BodyError::invalid_type(Unexpected::Other("another value"), &"a text or an object")),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct identifier ignored_any
    }
}

impl IntoDeserializer<'_, BodyError> for BodyValue {
    type Deserializer = BodyValue;

    fn into_deserializer(self) -> BodyValue {
        self
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Kind {
        Plain,
        Sized(u32),
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Sample {
        kind: Option<Kind>,
        values: Vec<f32>,
        other: Option<Value>,
    }

    #[test]
    fn values_are_read_like_json() {
        let other = BodyValue::lazy_list(
            [BodyValue::Null, true.into(), (-1_i64).into(), 2_i64.into(), u64::MAX.into(), 0.5_f64.into()]
                .into_iter()
                .chain([BodyValue::map([("ü".to_owned(), "x")], BodyValue::from)]),
        );
        let value = BodyValue::object([
            ("kind", Some("plain".into())),
            ("values", Some(vec![1.0, -0.25].into())),
            ("other", Some(other)),
            ("absent", None),
        ]);
        let other = json!([null, true, -1, 2, u64::MAX, 0.5, {"ü": "x"}]);
        let expected = Sample { kind: Some(Kind::Plain), values: vec![1.0, -0.25], other: Some(other) };
        assert_eq!(Sample::deserialize(value).unwrap(), expected);
        assert_eq!(Kind::deserialize(BodyValue::member("sized", 7_u64)).unwrap(), Kind::Sized(7));
    }

    #[test]
    fn values_of_other_types_are_rejected() {
        for (value, expected) in [
            (BodyValue::Null, "invalid type: null"),
            (json!([null]).into(), "invalid length 1, expected struct Sample with 3 elements"),
            (json!(["round", [], null]).into(), "unknown variant `round`"),
            (BodyValue::object([("values", Some(true.into()))]), "expected a sequence"),
            (BodyValue::object([("kind", Some(1_u64.into()))]), "expected a text or an object"),
            (BodyValue::object([("kind", Some("round".into()))]), "unknown variant `round`"),
            (BodyValue::object([]), "missing field `values`"),
        ] {
            let error = Sample::deserialize(value).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
