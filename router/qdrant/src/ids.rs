//! Ids of points. A number is a number key. Any notation of a UUID is the text key with the canonical notation, as in Qdrant. Any other
//! text is the text key itself, which Qdrant does not allow.
//!
//! Flotilla's own API stores each notation unchanged. So a record can have the key in the notation of the request ([`GivenId`]).

use std::fmt;

use flotilla_proto::convert::key_to_wire;
use flotilla_proto::record::Key;
use flotilla_proto::schema::check_key;
use flotilla_proto::v1;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

/// The id of a point.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PointId(pub(crate) Key);

impl PointId {
    /// Returns the key for a request.
    pub(crate) fn to_wire(&self) -> v1::Key {
        key_to_wire(&self.0)
    }
}

/// The id of a point in a request, with its notation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GivenId {
    pub(crate) id: PointId,
    /// The text in the request, if it is another notation of the UUID.
    pub(crate) literal: Option<Key>,
}

impl GivenId {
    /// Returns the id with this text, for example in a path.
    pub(crate) fn from_text(text: &str) -> GivenId {
        let literal = Key::from(text);
        // The shortest notation of a UUID has 32 bytes.
        let uuid = if text.len() >= 32 { Uuid::try_parse(text).ok() } else { None };
        match uuid.map(|uuid| Key::Text(uuid.hyphenated().to_string())) {
            Some(canonical) if canonical != literal => {
                GivenId { id: PointId(canonical), literal: Some(literal) }
            }
            _ => GivenId { id: PointId(literal), literal: None },
        }
    }

    /// Returns the keys that the record of this point can have. The notation of the request is the first one.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.literal.iter().chain([&self.id.0])
    }
}

impl From<u64> for GivenId {
    fn from(number: u64) -> GivenId {
        GivenId { id: PointId(Key::Number(number)), literal: None }
    }
}

impl<'de> Deserialize<'de> for GivenId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<GivenId, D::Error> {
        struct IdVisitor;
        impl Visitor<'_> for IdVisitor {
            type Value = GivenId;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a point ID: an unsigned integer, a UUID or another text")
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<GivenId, E> {
                Ok(number.into())
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<GivenId, E> {
                let given = GivenId::from_text(text);
                check_key("point ID", &given.id.0).map_err(E::custom)?;
                Ok(given)
            }
        }
        deserializer.deserialize_any(IdVisitor)
    }
}

/// The id of a point in a response.
pub(crate) struct ShownId<'a>(pub(crate) &'a Key);

impl Serialize for ShownId<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Key::Number(number) => serializer.serialize_u64(*number),
            Key::Text(text) => serializer.serialize_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(json: &str) -> Result<PointId, String> {
        let given = serde_json::from_str::<GivenId>(json);
        given.map(|given| given.id).map_err(|error| error.to_string())
    }

    #[test]
    fn numbers_uuids_and_texts_are_ids() {
        const UUID: &str = "3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b";
        for (json, key) in [
            ("7", Key::Number(7)),
            ("18446744073709551615", Key::Number(u64::MAX)),
            ("\"7\"", Key::Number(7)),
            ("\"3CFB3C22ACC7468Ca6bcef9bcbaaa19b\"", Key::Text(UUID.to_owned())),
            ("\"urn:uuid:3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b\"", Key::Text(UUID.to_owned())),
            ("\"file-17/000003\"", Key::Text("file-17/000003".to_owned())),
        ] {
            assert_eq!(id(json), Ok(PointId(key)), "{json}");
        }
        assert_eq!(serde_json::to_value(ShownId(&UUID.into())).unwrap(), UUID);
        assert_eq!(serde_json::to_value(ShownId(&Key::Number(5))).unwrap(), 5);
    }

    #[test]
    fn other_notations_of_a_uuid_are_kept() {
        const UUID: &str = "3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b";
        for (text, literal) in [
            (UUID, None),
            ("3CFB3C22-ACC7-468C-A6BC-EF9BCBAAA19B", Some("3CFB3C22-ACC7-468C-A6BC-EF9BCBAAA19B")),
            ("3cfb3c22acc7468ca6bcef9bcbaaa19b", Some("3cfb3c22acc7468ca6bcef9bcbaaa19b")),
        ] {
            let given: GivenId = serde_json::from_value(text.into()).unwrap();
            assert_eq!(given, GivenId { id: PointId(UUID.into()), literal: literal.map(Key::from) });
            assert_eq!(given.keys().count(), 1 + usize::from(literal.is_some()));
        }
        assert_eq!(GivenId::from_text("7"), GivenId::from(7_u64));
    }

    #[test]
    fn other_values_are_no_ids() {
        for json in ["-1", "1.5", "null", "[1]", "true", "\"\"", &format!("{:?}", "x".repeat(1_025))] {
            assert!(id(json).is_err(), "{json}");
        }
    }
}
