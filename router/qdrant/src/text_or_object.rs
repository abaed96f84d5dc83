//! Members that have a text as their short form. An untagged enum would copy the object, and hide the reason
//! why it is invalid.

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess};

use crate::visitor::impl_deserialize;

#[derive(Debug)]
pub(crate) enum TextOrObject<T> {
    Text(String),
    Object(T),
}

impl_deserialize! {
    TextOrObject<T> by deserialize_any, "a text or an object";

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(TextOrObject::Text(text.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map)).map(TextOrObject::Object)
    }
}
