//! Ids of points. A number is a number key, and a text is a text key. Qdrant only allows texts that are
//! UUIDs.
//!
//! An id keeps the notation of the request. The router converts it to the key of the stored record, as in
//! Flotilla's own API.

use std::collections::BTreeMap;

use flotilla_model::record::Key;
use flotilla_model::schema::check_key;
use flotilla_proto::convert::key_to_wire;
use flotilla_proto::v1;
use serde::de::Error;
use serde::{Serialize, Serializer};

use crate::visitor::impl_deserialize;

/// The id of a point.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::From)]
#[from(u64, &str)]
pub(crate) struct PointId(pub(crate) Key);

impl PointId {
    /// Returns the key for a request.
    pub(crate) fn to_wire(&self) -> v1::Key {
        key_to_wire(&self.0)
    }

    /// Returns the entry of this point among records by their stored keys.
    pub(crate) fn find_in<'a, T>(&self, records: &'a BTreeMap<Key, T>) -> Option<&'a T> {
        self.0.notations().iter().find_map(|key| records.get(key))
    }
}

impl_deserialize! {
    PointId by deserialize_any, "a point ID: an unsigned integer, a UUID or another text";

    fn visit_u64<E: Error>(self, number: u64) -> Result<PointId, E> {
        Ok(number.into())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<PointId, E> {
        let id = PointId::from(text);
        check_key("point ID", &id.0).map_err(E::custom)?;
        Ok(id)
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
        serde_json::from_str::<PointId>(json).map_err(|error| error.to_string())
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
            assert_eq!(id(json).map(|id| id.0.canonical()), Ok(key), "{json}");
        }
        assert_eq!(serde_json::to_value(ShownId(&UUID.into())).unwrap(), UUID);
        assert_eq!(serde_json::to_value(ShownId(&Key::Number(5))).unwrap(), 5);
    }

    #[test]
    fn records_are_found_by_any_notation() {
        const PLAIN: &str = "3cfb3c22acc7468ca6bcef9bcbaaa19b";
        const CANONICAL: &str = "3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b";
        let upper = PointId::from(CANONICAL.to_uppercase().as_str());
        let mut records = BTreeMap::from([(Key::from(PLAIN), 1)]);
        assert_eq!(upper.find_in(&records), Some(&1));
        records.insert(CANONICAL.into(), 2);
        assert_eq!(upper.find_in(&records), Some(&2));
        assert_eq!(PointId::from(PLAIN).find_in(&records), Some(&1));
    }

    #[test]
    fn other_values_are_no_ids() {
        for json in ["-1", "1.5", "null", "[1]", "true", "\"\"", &format!("{:?}", "x".repeat(1_025))] {
            assert!(id(json).is_err(), "{json}");
        }
    }
}
