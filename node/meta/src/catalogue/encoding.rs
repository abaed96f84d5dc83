//! Encodes changes, outcomes and states of the catalogue, so that data of version 0.1.0 remains readable.
//!
//! postcard stores no field names, so a new field inside a value would make existing logs and files
//! unreadable. Newer settings therefore follow the value as an extension. A value without such settings has
//! no extension.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::CollectionId;
use flotilla_model::placement::MapEntries;
use flotilla_model::schema::{Annotations, CollectionSpec, Embedding, TargetRecall, TextSettings};
use flotilla_model::{DecodeError, EncodeError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::bulk_change::BulkChange;
use super::restore::RestoredCollection;
use super::{Catalogue, Change, ChangeError, Outcome};

/// A value with settings that its own serialization omits.
pub trait Extended: Serialize + DeserializeOwned {
    /// The omitted settings: maps with target recalls, text settings, annotations and derived vectors. The
    /// default is empty.
    type Extension: Default + PartialEq + Serialize + DeserializeOwned;

    /// Returns a copy of the omitted settings.
    fn extension(&self) -> Self::Extension;

    /// Restores the omitted settings.
    fn set_extension(&mut self, extension: Self::Extension);
}

/// Appends `value` and its extension to `bytes`.
pub fn encode<T: Extended>(value: &T, bytes: Vec<u8>) -> Result<Vec<u8>, EncodeError> {
    let bytes = postcard::serialize_with_flavor(value, bytes)?;
    let extension = value.extension();
    if extension == T::Extension::default() {
        Ok(bytes)
    } else {
        postcard::serialize_with_flavor(&extension, bytes)
    }
}

/// Decodes a value with or without an extension.
pub fn decode<T: Extended>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (mut value, rest) = postcard::take_from_bytes::<T>(bytes)?;
    if !rest.is_empty() {
        // Older extensions have fewer parts. Each byte 0 is an empty further part, and is ignored otherwise.
        value.set_extension(postcard::from_bytes(&[rest, &[0; 8]].concat())?);
    }
    Ok(value)
}

type TargetRecalls = BTreeMap<String, TargetRecall>;
type Embeddings = BTreeMap<String, Embedding>;
type FieldSettings = BTreeMap<String, TextSettings>;

impl Extended for Change {
    type Extension = (BTreeMap<String, Option<TargetRecall>>, FieldSettings, Annotations, Embeddings);

    fn extension(&self) -> Self::Extension {
        match self {
            Change::Create { spec, .. }
            | Change::Restore(RestoredCollection { spec, .. })
            | Change::RestoreOver(RestoredCollection { spec, .. }, _)
            | Change::Branch(RestoredCollection { spec, .. }, _) => {
                let targets =
                    spec.target_recalls.iter().map(|(vector, target)| (vector.clone(), Some(*target)));
                (
                    targets.collect(),
                    spec.text_settings.clone(),
                    spec.annotations.clone(),
                    spec.embeddings.clone(),
                )
            }
            Change::Update { change, .. } => (
                change.target_recalls.clone(),
                change.text_settings.clone(),
                change.annotations.clone(),
                change.embeddings.clone(),
            ),
            _ => Default::default(),
        }
    }

    fn set_extension(&mut self, (targets, text_settings, annotations, embeddings): Self::Extension) {
        match self {
            Change::Create { spec, .. }
            | Change::Restore(RestoredCollection { spec, .. })
            | Change::RestoreOver(RestoredCollection { spec, .. }, _)
            | Change::Branch(RestoredCollection { spec, .. }, _) => {
                spec.target_recalls =
                    targets.into_iter().filter_map(|(vector, target)| Some((vector, target?))).collect();
                spec.text_settings = text_settings;
                spec.annotations = annotations;
                spec.embeddings = embeddings;
            }
            Change::Update { change, .. } => {
                change.target_recalls = targets;
                change.text_settings = text_settings;
                change.annotations = annotations;
                change.embeddings = embeddings;
            }
            _ => {}
        }
    }
}

impl Extended for Result<Outcome, ChangeError> {
    type Extension = (TargetRecalls, FieldSettings, Annotations, Embeddings);

    fn extension(&self) -> Self::Extension {
        match self {
            Ok(Outcome::Placement(placement)) => {
                let spec = &placement.spec;
                (
                    spec.target_recalls.clone(),
                    spec.text_settings.clone(),
                    spec.annotations.clone(),
                    spec.embeddings.clone(),
                )
            }
            _ => Default::default(),
        }
    }

    fn set_extension(&mut self, (targets, text_settings, annotations, embeddings): Self::Extension) {
        if let Ok(Outcome::Placement(placement)) = self {
            placement.spec.target_recalls = targets;
            placement.spec.text_settings = text_settings;
            placement.spec.annotations = annotations;
            placement.spec.embeddings = embeddings;
        }
    }
}

impl Extended for Catalogue {
    type Extension = (
        BTreeMap<CollectionId, TargetRecalls>,
        BTreeMap<CollectionId, FieldSettings>,
        BTreeMap<CollectionId, Annotations>,
        BTreeMap<CollectionId, Embeddings>,
        u32,
        Option<BulkChange>,
        MapEntries,
    );

    fn extension(&self) -> Self::Extension {
        (
            by_collection(self, |spec| &spec.target_recalls),
            by_collection(self, |spec| &spec.text_settings),
            by_collection(self, |spec| &spec.annotations),
            by_collection(self, |spec| &spec.embeddings),
            self.command_set,
            self.bulk_change.clone(),
            self.map.entries.clone(),
        )
    }

    fn set_extension(
        &mut self,
        (mut targets, mut text_settings, mut annotations, mut embeddings, command_set, bulk_change, entries): Self::Extension,
    ) {
        self.command_set = command_set;
        self.bulk_change = bulk_change;
        self.map.entries = entries;
        let ids =
            targets.keys().chain(text_settings.keys()).chain(annotations.keys()).chain(embeddings.keys());
        for id in ids.copied().collect::<BTreeSet<_>>() {
            let Some(mut collection) = self.map.collections.by_id_mut(id) else { continue };
            collection.spec.target_recalls = targets.remove(&id).unwrap_or_default();
            collection.spec.text_settings = text_settings.remove(&id).unwrap_or_default();
            collection.spec.annotations = annotations.remove(&id).unwrap_or_default();
            collection.spec.embeddings = embeddings.remove(&id).unwrap_or_default();
        }
    }
}

/// Returns the settings of the collections that have any.
fn by_collection<T: Clone>(
    catalogue: &Catalogue,
    settings_of: fn(&CollectionSpec) -> &BTreeMap<String, T>,
) -> BTreeMap<CollectionId, BTreeMap<String, T>> {
    let all = catalogue
        .map
        .collections
        .iter()
        .map(|collection| (collection.id, settings_of(&collection.spec).clone()));
    all.filter(|(_, settings)| !settings.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::NodeId;
    use flotilla_model::placement::Node;
    use flotilla_model::schema::{CollectionChange, Distance, FieldType, IndexKind, VectorSpec, WordList};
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
    }

    #[test]
    fn extension_without_text_settings_is_readable() {
        let change = create([("v".to_owned(), "0.5".parse().unwrap())].into());
        let older = [postcard::to_vec(&change).unwrap(), vec![1, 1, b'v', 1, 0, 0, 0, 63]].concat();
        assert!(encode(&change, Vec::new()).unwrap().starts_with(&older));
        assert_eq!(decode(&older), Ok(change));
    }

    #[test]
    fn text_options_survive_encoding() {
        let mut catalogue = Catalogue::default();
        catalogue.add_node(Node::new(NodeId(0), Uuid::nil(), "h:1")).unwrap();
        catalogue.apply_change(create(BTreeMap::new())).unwrap();
        let synonyms = TextSettings { synonyms: Some(WordList::new("a, b")), ..Default::default() };
        for (is_legacy, settings) in [(true, None), (false, None), (true, Some(synonyms))] {
            let text_settings = FieldSettings::from_iter(settings.map(|settings| ("t".to_owned(), settings)));
            let add_fields = [("t".to_owned(), FieldType::TEXT.with_legacy_rules(is_legacy))].into();
            let change =
                CollectionChange { add_fields, text_settings: text_settings.clone(), ..Default::default() };
            let change = Change::Update { name: "c".into(), change };
            let reply = catalogue.apply(&change.encode().unwrap()).unwrap();
            let Ok(Ok(Outcome::Placement(placement))) = decode_outcome(&reply) else { panic!("{reply:?}") };
            assert_eq!(placement.spec.text_settings, text_settings);
            assert_eq!(decode(&encode(&catalogue, Vec::new()).unwrap()), Ok(catalogue.clone()));
        }
    }

    #[test]
    fn annotations_survive_encoding() {
        let mut catalogue = Catalogue::default();
        catalogue.add_node(Node::new(NodeId(0), Uuid::nil(), "h:1")).unwrap();
        catalogue.apply_change(create(BTreeMap::new())).unwrap();
        let annotations = Annotations::from([("vector:model:v".into(), "small".into())]);
        let change = CollectionChange { annotations: annotations.clone(), ..Default::default() };
        let change = Change::Update { name: "c".into(), change };
        let reply = catalogue.apply(&change.encode().unwrap()).unwrap();
        let Ok(Ok(Outcome::Placement(placement))) = decode_outcome(&reply) else { panic!("{reply:?}") };
        assert_eq!(placement.spec.annotations, annotations);
        assert_eq!(decode(&encode(&catalogue, Vec::new()).unwrap()), Ok(catalogue));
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
            let reply = catalogue.apply(&change.encode().unwrap()).unwrap();
            let Ok(Ok(Outcome::Placement(placement))) = decode_outcome(&reply) else { panic!("{reply:?}") };
            assert_eq!(placement.spec.target_recall("v", 0), expected);
            assert_eq!(decode(&encode(&catalogue, Vec::new()).unwrap()), Ok(catalogue.clone()));
        }
    }
}
