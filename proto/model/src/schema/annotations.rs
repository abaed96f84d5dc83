//! Annotations: texts that a collection stores for other APIs and for applications. Nodes do not interpret
//! the values.
//!
//! A change sets or removes single keys, so concurrent changes of different keys do not overwrite each other.

use std::collections::BTreeMap;

use super::{CollectionChange, CollectionSpec, check_max};
use crate::Violation;
use crate::language::Language;
use crate::limits::{ANNOTATION_OVERHEAD_BYTES, COLLECTION_ANNOTATIONS_BYTES_MAX};

/// Values by key. In a change, an empty value removes the key.
pub type Annotations = BTreeMap<String, String>;

/// The key of the annotation with the [`StorageClass`] of a collection.
pub const STORAGE_ANNOTATION: &str = "flotilla.storage";
/// The key of the annotation with the time for which a collection keeps its past, in seconds.
pub const HISTORY_ANNOTATION: &str = "flotilla.history_seconds";
/// The label of the annotation with the [languages](super::TextField::languages) of a text field.
pub(super) const LANGUAGES_LABEL: &str = "languages";
const HISTORY_SECONDS_MAX: u32 = 30 * 86_400;

/// Where the sealed segments of a collection are, if the cluster has an object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageClass {
    /// In the store. Reads fill the caches of the nodes.
    Cached,
    /// In the store. Each replica also loads them into its cache when it opens, and after they change.
    Warm,
    /// On the disks of all replicas.
    Local,
}

impl StorageClass {
    /// The values of the annotation, in the order of the variants.
    pub const NAMES: [&str; 3] = ["cached", "warm", "local"];

    fn from_name(name: &str) -> Option<StorageClass> {
        let classes = [StorageClass::Cached, StorageClass::Warm, StorageClass::Local];
        Some(classes[StorageClass::NAMES.iter().position(|other| *other == name)?])
    }
}

/// The part of a collection that an annotation describes. Dropping the part removes the annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnnotationSubject<'a> {
    /// Has all keys without one of the other forms.
    Collection,
    /// Has the keys `vector:LABEL:NAME`.
    Vector(&'a str),
    /// Has the keys `field:LABEL:PATH`.
    Field(&'a str),
}

impl<'a> AnnotationSubject<'a> {
    /// Splits a key into its subject and its label.
    pub fn split(key: &'a str) -> (AnnotationSubject<'a>, &'a str) {
        let mut parts = key.splitn(3, ':');
        match (parts.next(), parts.next(), parts.next()) {
            (Some("vector"), Some(label), Some(name)) => (AnnotationSubject::Vector(name), label),
            (Some("field"), Some(label), Some(path)) => (AnnotationSubject::Field(path), label),
            _ => (AnnotationSubject::Collection, key),
        }
    }

    /// Returns the key for a label. The label of a vector or a field must not contain a colon.
    pub fn key(self, label: &str) -> String {
        match self {
            AnnotationSubject::Collection => label.to_owned(),
            AnnotationSubject::Vector(name) => format!("vector:{label}:{name}"),
            AnnotationSubject::Field(path) => format!("field:{label}:{path}"),
        }
    }
}

/// Returns the size that counts against the limits.
pub fn annotation_bytes(annotations: &Annotations) -> usize {
    annotations.iter().map(|(key, value)| key.len() + value.len() + ANNOTATION_OVERHEAD_BYTES).sum()
}

/// Rejects the annotations of a collection or of a change if they exceed the limit of a collection.
pub fn check_annotation_bytes(annotations: &Annotations) -> Result<(), Violation> {
    check_max("annotations", "bytes", COLLECTION_ANNOTATIONS_BYTES_MAX, annotation_bytes(annotations))
}

impl CollectionSpec {
    /// Returns the value of [`STORAGE_ANNOTATION`], by default [`StorageClass::Cached`].
    pub fn storage_class(&self) -> StorageClass {
        let name = self.annotations.get(STORAGE_ANNOTATION);
        name.and_then(|name| StorageClass::from_name(name)).unwrap_or(StorageClass::Cached)
    }

    pub(super) fn change_annotations(&mut self, change: &CollectionChange) {
        self.annotations.retain(|key, _| match AnnotationSubject::split(key).0 {
            AnnotationSubject::Collection => true,
            AnnotationSubject::Vector(name) => !change.drop_vectors.iter().any(|dropped| dropped == name),
            AnnotationSubject::Field(path) => !change.drop_fields.iter().any(|dropped| dropped == path),
        });
        self.annotations.extend(change.annotations.clone());
        self.annotations.retain(|_, value| !value.is_empty());
    }

    pub(super) fn check_annotations(&self) -> Result<(), Violation> {
        check_annotation_bytes(&self.annotations)?;
        for (key, value) in &self.annotations {
            let reason = match AnnotationSubject::split(key).0 {
                _ if value.is_empty() => "has an empty value",
                AnnotationSubject::Field(_)
                    if AnnotationSubject::split(key).1 == LANGUAGES_LABEL
                        && Language::from_names(value).is_none() =>
                {
                    "must be `auto`, or list languages with a stemmer, such as `english,german`"
                }
                _ if key == STORAGE_ANNOTATION && StorageClass::from_name(value).is_none() => {
                    "must be `cached`, `warm` or `local`"
                }
                _ if key == HISTORY_ANNOTATION
                    && !value.parse().is_ok_and(|seconds: u32| seconds <= HISTORY_SECONDS_MAX) =>
                {
                    &format!("must be 0 to {HISTORY_SECONDS_MAX} seconds, got `{value:.100}`")
                }
                AnnotationSubject::Vector(name) if !self.vectors.contains_key(name) => {
                    "the collection has no vector of this name"
                }
                AnnotationSubject::Field(path) if !self.fields.contains_key(path) => {
                    "the collection declares no field of this name"
                }
                _ => continue,
            };
            return Err(Violation::new(format!("annotations[{key:.300}]"), reason));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Distance, FieldType, IndexKind, VectorSpec};
    use super::*;

    fn change(entries: &[(&str, &str)]) -> CollectionChange {
        let annotations = entries.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        CollectionChange { annotations, ..Default::default() }
    }

    fn spec() -> CollectionSpec {
        CollectionSpec {
            name: "c".into(),
            partitions: 1,
            vectors: [("v".into(), VectorSpec::new(2, Distance::Dot, IndexKind::Flat))].into(),
            fields: [("f".into(), FieldType::Keyword)].into(),
            annotations: change(&[("a", "1"), ("field:a:f", "2"), ("vector:a:v", "3")]).annotations,
            ..Default::default()
        }
    }

    #[test]
    fn change_keeps_other_keys() {
        let changed = spec().changed(change(&[("a", ""), ("b", "4"), ("field:a:f", "5")])).unwrap();
        assert_eq!(Vec::from_iter(changed.annotations.into_values()), ["4", "5", "3"]);
    }

    #[test]
    fn replaced_vectors_and_fields_lose_their_annotations() {
        let replacement = CollectionChange {
            drop_fields: vec!["f".into()],
            drop_vectors: vec!["v".into()],
            add_fields: spec().fields,
            add_vectors: spec().vectors,
            ..change(&[("vector:b:v", "4")])
        };
        let changed = spec().changed(replacement).unwrap();
        assert_eq!(Vec::from_iter(changed.annotations.into_keys()), ["a", "vector:b:v"]);
    }

    #[test]
    fn missing_subjects_and_large_values_are_rejected() {
        let large = "x".repeat(COLLECTION_ANNOTATIONS_BYTES_MAX);
        for entry in [("vector:a:f", "1"), ("field:a:v", "1"), ("a", large.as_str())] {
            assert!(spec().changed(change(&[entry])).unwrap_err().field.starts_with("annotations"));
        }
    }
}
