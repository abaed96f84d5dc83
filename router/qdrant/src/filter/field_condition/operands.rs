//! Reads the operands of tests that have several forms in JSON.

use std::fmt;

use flotilla_model::record::Value;
use flotilla_model::schema::datetime_text_micros;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use super::{Bound, Flag, Literal};
use crate::json_path::JsonPath;
use crate::visitor::impl_deserialize;

impl<'de> Deserialize<'de> for Literal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Literal, D::Error> {
        // Each partition also converts and compiles the value.
        flotilla_model::parse_memory::take_memory(2 * size_of::<Value>());
        match read_scalar(deserializer, true)? {
            Value::Float(_) => {
                Err(D::Error::custom("`match` needs a text, an integer or a boolean, not a float"))
            }
            value => Ok(Literal(value)),
        }
    }
}

impl<'de> Deserialize<'de> for Bound {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Bound, D::Error> {
        match read_scalar(deserializer, false)? {
            Value::Text(text) if datetime_text_micros(&text).is_none() => {
                Err(D::Error::custom(format!("{text:?} is not a datetime")))
            }
            // In Qdrant, a date means its first moment. In Flotilla, it means the whole day.
            Value::Text(date) if date.len() == "2026-01-31".len() && date.as_bytes()[4] == b'-' => {
                Ok(Bound(Value::Text(date + "T00:00:00Z")))
            }
            value => Ok(Bound(value)),
        }
    }
}

/// Reads a single value.
fn read_scalar<'de, D: Deserializer<'de>>(deserializer: D, has_booleans: bool) -> Result<Value, D::Error> {
    struct ScalarVisitor(bool);
    impl Visitor<'_> for ScalarVisitor {
        type Value = Value;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(if self.0 { "a text, an integer or a boolean" } else { "a number or a datetime" })
        }

        fn visit_bool<E: Error>(self, boolean: bool) -> Result<Value, E> {
            if self.0 {
                Ok(Value::Bool(boolean))
            } else {
                Err(E::invalid_type(Unexpected::Bool(boolean), &self))
            }
        }

        fn visit_i64<E: Error>(self, integer: i64) -> Result<Value, E> {
            Ok(Value::Int(integer))
        }

        fn visit_u64<E: Error>(self, integer: u64) -> Result<Value, E> {
            Ok(Value::unsigned(integer))
        }

        fn visit_f64<E: Error>(self, float: f64) -> Result<Value, E> {
            Ok(Value::Float(float))
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Value, E> {
            Ok(Value::Text(text.to_owned()))
        }
    }
    deserializer.deserialize_any(ScalarVisitor(has_booleans))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyOnly {
    key: JsonPath,
}

impl_deserialize! {
    Flag by deserialize_any, "a boolean or an object with the member `key`";

    fn visit_bool<E: Error>(self, is: bool) -> Result<Flag, E> {
        Ok(Flag::Is(is))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Flag, A::Error> {
        let KeyOnly { key } = KeyOnly::deserialize(MapAccessDeserializer::new(map))?;
        Ok(Flag::Of(key))
    }
}
