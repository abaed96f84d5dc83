//! The target recall of a vector: the share of the nearest records that searches without options must return.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{CollectionSpec, IndexKind};
use crate::Violation;
use crate::stored::closed;

/// Largest number of records for which the default is [`SMALL_COLLECTION_TARGET`].
const SMALL_COLLECTION_RECORDS_MAX: u64 = 200_000;
const SMALL_COLLECTION_TARGET: f32 = 0.98;
const LARGE_COLLECTION_TARGET: f32 = 0.95;

/// A share of the nearest records, above 0 and at most 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "f32", into = "f32")]
pub struct TargetRecall(f32);
closed!(TargetRecall);

// The value is never NaN.
impl Eq for TargetRecall {}

impl TargetRecall {
    /// Validates the value of the request field `field`.
    pub fn from_field(field: impl Into<String>, share: f32) -> Result<TargetRecall, Violation> {
        TargetRecall::try_from(share).map_err(|reason| Violation::new(field.into(), reason))
    }
}

impl TryFrom<f32> for TargetRecall {
    type Error = String;

    fn try_from(share: f32) -> Result<TargetRecall, String> {
        // The comparison is false for NaN.
        if share > 0.0 && share <= 1.0 {
            Ok(TargetRecall(share))
        } else {
            Err(format!("must be above 0 and at most 1, got {share}"))
        }
    }
}

impl From<TargetRecall> for f32 {
    fn from(target: TargetRecall) -> f32 {
        target.0
    }
}

impl FromStr for TargetRecall {
    type Err = String;

    fn from_str(text: &str) -> Result<TargetRecall, String> {
        let share: f32 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
        TargetRecall::try_from(share)
    }
}

impl CollectionSpec {
    /// Returns the recall that searches of `vector` must reach if they set no effort of their own. `records`
    /// is the number of live records of the whole collection; a partition estimates it as its own number
    /// times the number of partitions.
    ///
    /// Without an entry in [`CollectionSpec::target_recalls`], the target is 0.98 for up to 200,000 records,
    /// and 0.95 for more.
    pub fn target_recall(&self, vector: &str, records: u64) -> f32 {
        match self.target_recalls.get(vector) {
            Some(target) => target.0,
            None if records <= SMALL_COLLECTION_RECORDS_MAX => SMALL_COLLECTION_TARGET,
            None => LARGE_COLLECTION_TARGET,
        }
    }

    /// Returns the names of the vectors with an index that can miss nearest records.
    pub fn approximate_vectors(&self) -> impl Iterator<Item = &String> {
        self.vectors.iter().filter(|(_, vector)| vector.index != IndexKind::Flat).map(|(name, _)| name)
    }

    /// Sets the target recall of a vector. `None` restores the default. An empty name selects all vectors
    /// with an approximate index.
    ///
    /// # Errors
    /// The collection has no such vector with an approximate index.
    pub fn set_target_recall(&mut self, vector: &str, target: Option<TargetRecall>) -> Result<(), Violation> {
        let selected = self.approximate_vectors().filter(|name| vector.is_empty() || *name == vector);
        let names: Vec<String> = selected.cloned().collect();
        if names.is_empty() {
            let (field, subject) = match vector {
                "" => ("target_recall".to_owned(), "vector"),
                name => (format!("target_recall[{name}]"), "vector of this name"),
            };
            let reason = format!("collection `{}` has no {subject} with an approximate index", self.name);
            return Err(Violation::new(field, reason));
        }
        for name in names {
            match target {
                Some(target) => self.target_recalls.insert(name, target),
                None => self.target_recalls.remove(&name),
            };
        }
        Ok(())
    }

    pub(super) fn check_target_recalls(&self) -> Result<(), Violation> {
        let mut names = self.target_recalls.keys();
        match names.find(|name| !self.approximate_vectors().any(|approximate| approximate == *name)) {
            Some(name) => Err(Violation::new(
                format!("spec.vectors[{name}].target_recall"),
                "requires an approximate index: searches of flat and sparse vectors are exact",
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CollectionChange, Distance, VectorSpec};
    use super::*;

    fn spec() -> CollectionSpec {
        let indexes = [("a", IndexKind::default()), ("b", IndexKind::default()), ("flat", IndexKind::Flat)];
        let vectors =
            indexes.map(|(name, index)| (name.to_owned(), VectorSpec::new(2, Distance::Dot, index)));
        CollectionSpec { name: "c".into(), partitions: 1, vectors: vectors.into(), ..Default::default() }
    }

    fn change(vector: &str, target: Option<f32>) -> CollectionChange {
        let target_recalls = [(vector.to_owned(), target.map(TargetRecall))].into();
        CollectionChange { target_recalls, ..Default::default() }
    }

    #[test]
    fn default_depends_on_the_number_of_records() {
        let spec = spec().changed(change("a", Some(0.9))).unwrap();
        assert_eq!([0, 200_000, 200_001].map(|records| spec.target_recall("b", records)), [0.98, 0.98, 0.95]);
        assert_eq!([0, 200_001].map(|records| spec.target_recall("a", records)), [0.9, 0.9]);
    }

    #[test]
    fn targets_are_set_reset_and_dropped() {
        let all = spec().changed(change("", Some(0.9))).unwrap();
        assert_eq!(all.target_recalls.keys().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(all.changed(change("a", None)).unwrap().target_recalls.keys().collect::<Vec<_>>(), ["b"]);
        let dropped = all.changed(CollectionChange { drop_vectors: vec!["b".into()], ..Default::default() });
        assert_eq!(dropped.unwrap().target_recalls.keys().collect::<Vec<_>>(), ["a"]);
        for vector in ["flat", "other"] {
            let error = spec().changed(change(vector, Some(0.9))).unwrap_err();
            assert_eq!(error.field, format!("target_recall[{vector}]"));
        }
    }
}
