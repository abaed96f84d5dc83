//! Payloads in JSON.

use std::cell::Cell;
use std::fmt;

use flotilla_meter as meter;
use flotilla_model::limits::PAYLOAD_BYTES_MAX;
use flotilla_model::parse_memory::with_payload_exemption;
use flotilla_model::record::{Payload, Value};
use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::visitor::impl_deserialize;

/// A payload in a request. Its size is limited while it is read, because a short JSON text can take much
/// memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PayloadJson(pub(crate) Payload);

impl_deserialize! {
    PayloadJson by deserialize_map, "a payload, which is a JSON object";

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<PayloadJson, A::Error> {
        read_fields(map, &RemainingBytes(Cell::new(PAYLOAD_BYTES_MAX))).map(PayloadJson)
    }
}

/// Reads the [`PayloadJson`] of a write, which is exempt from the limit on decoding.
pub(crate) fn written_payload<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    with_payload_exemption(|| T::deserialize(deserializer))
}

/// How many bytes the stored form of a payload may still take.
struct RemainingBytes(Cell<usize>);

impl RemainingBytes {
    fn take<E: Error>(&self, bytes: usize) -> Result<(), E> {
        meter::charge(20);
        let rest = self.0.get().checked_sub(bytes);
        let rest =
            rest.ok_or_else(|| E::custom(format!("a payload has more than {PAYLOAD_BYTES_MAX} bytes")))?;
        self.0.set(rest);
        Ok(())
    }
}

fn read_fields<'de, A: MapAccess<'de>>(mut map: A, remaining: &RemainingBytes) -> Result<Payload, A::Error> {
    let mut fields = Payload::new();
    while let Some(name) = map.next_key::<String>()? {
        remaining.take::<A::Error>(name.len() + 1)?;
        fields.insert(name, map.next_value_seed(ValueSeed(remaining))?);
    }
    Ok(fields)
}

/// Reads one value.
struct ValueSeed<'a>(&'a RemainingBytes);

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        let remaining = self.0;
        let value = deserializer.deserialize_any(self)?;
        // The sizes of `CollectionSpec::check_payload`, without the nested values.
        remaining.take::<D::Error>(match &value {
            Value::Map(_) => 1,
            Value::Null | Value::Bool(_) | Value::List(_) => 2,
            Value::Int(_) | Value::Unsigned(_) | Value::Float(_) => 9,
            Value::Text(text) => text.len() + 2,
        })?;
        Ok(value)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, boolean: bool) -> Result<Value, E> {
        Ok(Value::Bool(boolean))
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
        self.visit_string(text.to_owned())
    }

    fn visit_string<E: Error>(self, text: String) -> Result<Value, E> {
        Ok(Value::Text(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(ValueSeed(self.0))? {
            items.push(item);
        }
        Ok(Value::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Value, A::Error> {
        read_fields(map, self.0).map(Value::Map)
    }
}

/// A payload in a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShownPayload<'a>(pub(crate) &'a Payload);

impl Serialize for ShownPayload<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, ShownValue(value))))
    }
}

/// A value in a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShownValue<'a>(pub(crate) &'a Value);

impl Serialize for ShownValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        meter::charge(20);
        match self.0 {
            Value::Null => serializer.serialize_unit(),
            Value::Bool(boolean) => serializer.serialize_bool(*boolean),
            Value::Int(integer) => serializer.serialize_i64(*integer),
            Value::Unsigned(integer) => serializer.serialize_u64(*integer),
            Value::Float(float) => serializer.serialize_f64(*float),
            Value::Text(text) => serializer.serialize_str(text),
            Value::List(items) => serializer.collect_seq(items.iter().map(ShownValue)),
            Value::Map(fields) => ShownPayload(fields).serialize(serializer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_returns_unchanged() {
        let json = r#"{"a":[1,-2,2.0,"x",null,true,{"b":{}}],"big":18446744073709551615,"ü":"\n"}"#;
        let payload: PayloadJson = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&ShownPayload(&payload.0)).unwrap(), json);
    }

    #[test]
    fn invalid_payloads_are_rejected() {
        let nested = format!("{{\"a\":{}", "[".repeat(1_000));
        let many = format!("{{\"a\":[{}0]}}", "0,".repeat(PAYLOAD_BYTES_MAX / 2));
        for (json, expected) in [
            ("[1]", "expected a payload"),
            ("{\"a\":1e999}", "out of range"),
            (nested.as_str(), "recursion limit"),
            (many.as_str(), "more than 1048576 bytes"),
        ] {
            let error = serde_json::from_str::<PayloadJson>(json).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
