//! Encodes changes, outcomes and states of the catalogue, so that data of version 0.1.0 remains readable.
//!
//! postcard stores no field names, so a new field inside a value would make existing logs and files unreadable. Newer settings
//! therefore follow the value as an extension. A value without such settings has no extension, and the same bytes as in 0.1.0.
//! Older nodes would ignore an extension, so the leader proposes one only if all nodes are upgraded.

use std::collections::BTreeMap;

use flotilla_model::ids::CollectionId;
use flotilla_model::schema::TargetRecall;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::restore::RestoredCollection;
use super::{Catalogue, Change, ChangeError, Outcome};

/// A value with settings that its own serialization omits.
pub trait Extended: Serialize + DeserializeOwned {
    /// The omitted settings. The default means that there are none.
    type Extension: Default + PartialEq + Serialize + DeserializeOwned;

    /// Returns a copy of the omitted settings.
    fn extension(&self) -> Self::Extension;

    /// Restores the omitted settings.
    fn set_extension(&mut self, extension: Self::Extension);
}

/// Appends `value` and its extension to `bytes`.
pub fn encode<T: Extended>(value: &T, bytes: Vec<u8>) -> Result<Vec<u8>, postcard::Error> {
    let bytes = postcard::to_extend(value, bytes)?;
    let extension = value.extension();
    if extension == T::Extension::default() { Ok(bytes) } else { postcard::to_extend(&extension, bytes) }
}

/// Decodes a value with or without an extension.
pub fn decode<T: Extended>(bytes: &[u8]) -> Result<T, postcard::Error> {
    let (mut value, rest) = postcard::take_from_bytes::<T>(bytes)?;
    if !rest.is_empty() {
        value.set_extension(postcard::from_bytes(rest)?);
    }
    Ok(value)
}

impl Extended for Change {
    type Extension = BTreeMap<String, Option<TargetRecall>>;

    fn extension(&self) -> Self::Extension {
        match self {
            Change::Create { spec, .. } | Change::Restore(RestoredCollection { spec, .. }) => {
                spec.target_recalls.iter().map(|(vector, target)| (vector.clone(), Some(*target))).collect()
            }
            Change::Update { change, .. } => change.target_recalls.clone(),
            _ => BTreeMap::new(),
        }
    }

    fn set_extension(&mut self, targets: Self::Extension) {
        match self {
            Change::Create { spec, .. } | Change::Restore(RestoredCollection { spec, .. }) => {
                spec.target_recalls =
                    targets.into_iter().filter_map(|(vector, target)| Some((vector, target?))).collect();
            }
            Change::Update { change, .. } => change.target_recalls = targets,
            _ => {}
        }
    }
}

impl Extended for Result<Outcome, ChangeError> {
    type Extension = BTreeMap<String, TargetRecall>;

    fn extension(&self) -> Self::Extension {
        match self {
            Ok(Outcome::Placement(placement)) => placement.spec.target_recalls.clone(),
            _ => BTreeMap::new(),
        }
    }

    fn set_extension(&mut self, targets: Self::Extension) {
        if let Ok(Outcome::Placement(placement)) = self {
            placement.spec.target_recalls = targets;
        }
    }
}

impl Extended for Catalogue {
    type Extension = BTreeMap<CollectionId, BTreeMap<String, TargetRecall>>;

    fn extension(&self) -> Self::Extension {
        let collections = self.map.collections.iter();
        collections
            .filter(|collection| !collection.spec.target_recalls.is_empty())
            .map(|collection| (collection.id, collection.spec.target_recalls.clone()))
            .collect()
    }

    fn set_extension(&mut self, mut targets: Self::Extension) {
        for collection in &mut self.map.collections {
            if let Some(targets) = targets.remove(&collection.id) {
                collection.spec.target_recalls = targets;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::NodeId;
    use flotilla_model::placement::Node;
    use flotilla_model::schema::{CollectionChange, CollectionSpec, Distance, IndexKind, VectorSpec};
    use uuid::Uuid;

    use super::super::decode_outcome;
    use super::*;

    fn create(target_recalls: BTreeMap<String, TargetRecall>) -> Change {
        let vectors = [("v".to_owned(), VectorSpec::new(2, Distance::Dot, IndexKind::default()))].into();
        let spec =
            CollectionSpec { name: "c".into(), partitions: 1, vectors, target_recalls, ..Default::default() };
        Change::Create { id: Uuid::nil(), spec, alive: vec![NodeId(1)], owner: None }
    }

    #[test]
    fn change_without_extension_has_the_first_layout() {
        let head = [&[6, 1, 16][..], &[0; 16]].concat();
        let spec = [1, b'c', 1, 1, b'v', 2, 1, 2, 16, 200, 1, 100, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        let change = create(BTreeMap::new());
        assert_eq!(change.encode().unwrap(), [&head[..], &spec, &[1, 1, 0]].concat());
        assert_eq!(change.command_set(), 0);
    }

    #[test]
    fn targets_survive_the_log_the_reply_and_the_file() {
        let mut catalogue = Catalogue::default();
        catalogue.add_node(Node::new(NodeId(0), Uuid::nil(), "h:1")).unwrap();
        let update = |target: &str| {
            let target_recalls = [("v".to_owned(), target.parse().ok())].into();
            Change::Update {
                name: "c".into(),
                change: CollectionChange { target_recalls, ..Default::default() },
            }
        };
        let created = create([("v".to_owned(), "0.9".parse().unwrap())].into());
        for (change, expected) in [(created, 0.9), (update("0.5"), 0.5), (update("default"), 0.98)] {
            assert_eq!(change.command_set(), 2, "the leader waits until all nodes are upgraded");
            let reply = catalogue.apply(&change.encode().unwrap()).unwrap();
            let Ok(Ok(Outcome::Placement(placement))) = decode_outcome(&reply) else { panic!("{reply:?}") };
            assert_eq!(placement.spec.target_recall("v", 0), expected);
            assert_eq!(decode(&encode(&catalogue, Vec::new()).unwrap()), Ok(catalogue.clone()));
        }
    }
}
