//! Changes of an existing collection: its fields, its vectors and its search defaults.
//!
//! Log entries and segments identify a vector by an ordinal, which must never change its meaning. The initial
//! vectors have the ordinals of their sorted names. Each added vector gets the next ordinal, and a dropped
//! vector keeps its own ([`VectorSlot`]).
//!
//! A change of the model adds a second slot for the same name. Its vector is called `NAME.next` as long as
//! the first one exists. So dropping the first slot renames the vector, and no segment changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Annotations, CollectionSpec, Embedding, FieldType, TargetRecall, TextSettings, VectorSpec};
use crate::Violation;
use crate::limits::VECTOR_SLOTS_MAX;
use crate::stored::{closed, message};

/// Separates the name of an added vector from its ordinal, in its column name. Names cannot contain it.
const ORDINAL_SEPARATOR: char = '#';
const NEXT_SUFFIX: &str = ".next";

/// A vector that a collection has or had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VectorSlot {
    /// The name in segments, unique among all slots: the name of an initial vector, or `name#ordinal`.
    pub column: String,
    /// The description at the time when the slot was created.
    pub spec: VectorSpec,
    /// Whether the vector was dropped. Segments then omit its values.
    pub is_dropped: bool,
}
closed!(VectorSlot);

impl VectorSlot {
    /// Whether the vector has this name, or receives it when a change of the model completes.
    fn is_for(&self, name: &str) -> bool {
        !self.is_dropped && self.final_name() == name
    }

    /// Returns the name of the vector, without the suffix that it has during a change of the model.
    pub fn final_name(&self) -> &str {
        self.column.split_once(ORDINAL_SEPARATOR).map_or(&self.column, |(name, _)| name)
    }

    /// Returns the present name of the vector with this ordinal; `None` if it was dropped.
    pub fn name(slots: &[VectorSlot], ordinal: usize) -> Option<String> {
        let name = slots.get(ordinal).filter(|slot| !slot.is_dropped)?.final_name();
        let is_next = slots[..ordinal].iter().any(|slot| slot.is_for(name));
        Some(if is_next { next_name(name) } else { name.to_owned() })
    }
}

/// Returns the temporary name of the vector with the next model of the vector `name`.
pub fn next_name(name: &str) -> String {
    format!("{name}{NEXT_SUFFIX}")
}

/// A change of a collection. Removals apply first. All other settings remain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CollectionChange {
    /// Fields to declare, by dotted path.
    pub add_fields: BTreeMap<String, FieldType>,
    /// Whether the new fields accept values of any type.
    pub is_lenient: bool,
    /// Declarations to remove. The values remain in the records.
    pub drop_fields: Vec<String>,
    /// New vectors, by name.
    pub add_vectors: BTreeMap<String, VectorSpec>,
    /// Vectors to remove from all records.
    pub drop_vectors: Vec<String>,
    /// Whether searches use inverse document frequencies, by the name of a sparse vector.
    pub idf: BTreeMap<String, bool>,
    /// New default `ef` of searches, by vector name.
    pub ef_search: BTreeMap<String, u32>,
    /// New target recall, by vector name: see [`CollectionSpec::set_target_recall`].
    pub target_recalls: BTreeMap<String, Option<TargetRecall>>,
    /// Settings of text fields, by dotted path. Absent parts keep their values.
    pub text_settings: BTreeMap<String, TextSettings>,
    /// Annotations to set. An empty value removes the key.
    pub annotations: Annotations,
    /// The definitions of the derived vectors among `add_vectors`, by name. A client can also name an
    /// existing vector with [`Embedding::replaces`] set to that name, which changes its model.
    pub embeddings: BTreeMap<String, Embedding>,
    /// New number of voting replicas of each partition: 1, 2, 3 or 5. The cluster adds or removes them in the
    /// background. [`CollectionSpec::changed`] ignores it.
    pub replication_factor: Option<u32>,
}
message!(CollectionChange {
    add_fields = 1, is_lenient = 2, drop_fields = 3, add_vectors = 4, drop_vectors = 5, idf = 6,
    ef_search = 7, target_recalls = 8, text_settings = 9, annotations = 10, embeddings = 11,
    replication_factor = 12,
});

impl CollectionChange {
    /// Like [`CollectionSpec::name_after_fill`], for an added vector.
    pub fn name_after_fill(&self, name: &str) -> Option<&str> {
        self.embeddings.get(name)?.replaces.as_deref().filter(|replaced| next_name(replaced) == name)
    }
}

impl CollectionSpec {
    /// Returns the slots by ordinal.
    pub fn stored_vectors(&self) -> Vec<VectorSlot> {
        if !self.vector_slots.is_empty() {
            return self.vector_slots.clone();
        }
        self.vectors
            .iter()
            .map(|(name, spec)| VectorSlot { column: name.clone(), spec: *spec, is_dropped: false })
            .collect()
    }

    /// Returns the slots that the collection had when it was created.
    pub fn initial_vectors(&self) -> Vec<VectorSlot> {
        let initial =
            self.stored_vectors().into_iter().filter(|slot| !slot.column.contains(ORDINAL_SEPARATOR));
        initial.map(|slot| VectorSlot { is_dropped: false, ..slot }).collect()
    }

    /// Returns the ordinal of the vector with this name, or `None` if it does not exist.
    pub fn vector_ordinal(&self, name: &str) -> Option<usize> {
        if self.vector_slots.is_empty() {
            self.vectors.keys().position(|other| other == name)
        } else {
            self.slots_for(name).next().or_else(|| self.slots_for(name.strip_suffix(NEXT_SUFFIX)?).nth(1))
        }
    }

    fn slots_for(&self, name: &str) -> impl Iterator<Item = usize> {
        (0..self.vector_slots.len()).filter(move |ordinal| self.vector_slots[*ordinal].is_for(name))
    }

    /// Returns the name that the vector `name` receives when it is complete, if it is a change of a model.
    pub fn name_after_fill<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_suffix(NEXT_SUFFIX).filter(|name| self.slots_for(name).count() > 1)
    }

    /// Returns the name of the vector with this column name.
    pub fn vector_of_column(&self, column: &str) -> Option<&String> {
        self.vectors.keys().find(|name| self.column_name(name) == column)
    }

    /// Returns the name that segments use for the vector with this name.
    pub fn column_name<'a>(&'a self, name: &'a str) -> &'a str {
        if self.vector_slots.is_empty() {
            return name;
        }
        self.vector_ordinal(name).map_or(name, |ordinal| &self.vector_slots[ordinal].column)
    }

    /// Checks that a vector without a name in a request may refer to the vector `name`.
    ///
    /// # Errors
    /// `name` is a derived vector that was added later. The caller may still compute its vectors with the
    /// previous model.
    pub fn check_unnamed_vector(&self, location: &str, name: &str) -> Result<(), Violation> {
        let Some(embedding) = self.embeddings.get(name).filter(|_| self.column_name(name) != name) else {
            return Ok(());
        };
        let reason = format!(
            "is missing, and the model of the collection has changed: set it to `{name}` if the vector is from model `{}`",
            embedding.model
        );
        Err(Violation::new(location, reason))
    }

    /// Returns the description after a change.
    ///
    /// # Errors
    /// The change refers to a missing field or vector, contradicts an existing one, or exceeds a limit.
    pub fn changed(&self, change: CollectionChange) -> Result<CollectionSpec, Violation> {
        let mut spec = self.clone();
        spec.change_fields(&change)?;
        spec.change_vectors(&change)?;
        spec.change_embeddings(&change)?;
        spec.change_annotations(&change);
        for (vector, ef) in change.ef_search {
            let Some(hnsw) = spec.vectors.get_mut(&vector).and_then(|vector| vector.index.hnsw_mut()) else {
                let reason =
                    format!("collection `{}` has no vector of this name with an HNSW index", self.name);
                return Err(Violation::new(format!("ef_search[{vector}]"), reason));
            };
            hnsw.ef_search = ef;
        }
        for (vector, has_idf) in change.idf {
            if !spec.vectors.contains_key(&vector) {
                return Err(self.missing_vector(format!("idf[{vector}]")));
            }
            if has_idf {
                spec.idf_vectors.insert(vector)
            } else {
                spec.idf_vectors.remove(&vector)
            };
        }
        // The empty name comes first, so the targets of single vectors override it.
        for (vector, target) in change.target_recalls {
            spec.set_target_recall(&vector, target)?;
        }
        for (path, settings) in change.text_settings {
            spec.change_text_settings(path, settings)?;
        }
        spec.check()?;
        Ok(spec)
    }

    pub(super) fn missing_vector(&self, location: String) -> Violation {
        Violation::new(location, format!("collection `{}` has no vector of this name", self.name))
    }

    fn change_fields(&mut self, change: &CollectionChange) -> Result<(), Violation> {
        for path in &change.drop_fields {
            if self.fields.remove(path).is_none() {
                let reason = format!("collection `{}` declares no field of this name", self.name);
                return Err(Violation::new(format!("drop_fields[{path}]"), reason));
            }
            self.lenient_fields.remove(path);
        }
        for (path, kind) in &change.add_fields {
            // A field that is declared again keeps the version of its text rules.
            match self.fields.entry(path.clone()).or_insert_with(|| kind.clone()) {
                declared if !declared.is_same_type(kind) => {
                    let reason = format!(
                        "is declared as {declared} and cannot become {kind}; drop the field in the same request"
                    );
                    return Err(Violation::new(format!("add_fields[{path}]"), reason));
                }
                _ if change.is_lenient => drop(self.lenient_fields.insert(path.clone())),
                _ => drop(self.lenient_fields.remove(path)),
            }
        }
        self.text_settings.retain(|path, _| self.fields.get(path).is_some_and(FieldType::is_text));
        Ok(())
    }

    fn change_vectors(&mut self, change: &CollectionChange) -> Result<(), Violation> {
        if change.drop_vectors.is_empty() && change.add_vectors.is_empty() {
            return Ok(());
        }
        let mut slots = self.stored_vectors();
        self.vector_slots.clone_from(&slots);
        for name in &change.drop_vectors {
            let next = next_name(name);
            if self.name_after_fill(&next).is_some() && !change.drop_vectors.contains(&next) {
                let reason =
                    format!("its model is being changed: wait for the switch, or also drop `{next}`");
                return Err(Violation::new(format!("drop_vectors[{name}]"), reason));
            }
            let slot =
                self.vector_ordinal(name).map(|ordinal| &mut slots[ordinal]).filter(|slot| !slot.is_dropped);
            slot.ok_or_else(|| self.missing_vector(format!("drop_vectors[{name}]")))?.is_dropped = true;
            self.vectors.remove(name);
            self.idf_vectors.remove(name);
            self.target_recalls.remove(name);
        }
        for (name, spec) in &change.add_vectors {
            if self.vectors.insert(name.clone(), *spec).is_some() {
                let reason = format!("a vector of this name already exists in collection `{}`", self.name);
                return Err(Violation::new(format!("add_vectors[{name}]"), reason));
            }
            if slots.len() >= VECTOR_SLOTS_MAX {
                let reason =
                    format!("a collection can have {VECTOR_SLOTS_MAX} vectors, including the dropped ones");
                return Err(Violation::new(format!("add_vectors[{name}]"), reason));
            }
            let final_name = change.name_after_fill(name).unwrap_or(name);
            if final_name != name && !slots.iter().any(|slot| slot.is_for(final_name)) {
                return Err(self.missing_vector(format!("add_vectors[{name}].embedding.replaces")));
            }
            let column = format!("{final_name}{ORDINAL_SEPARATOR}{}", slots.len());
            slots.push(VectorSlot { column, spec: *spec, is_dropped: false });
        }
        self.vector_slots = slots;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Distance, IndexKind};
    use super::*;

    fn vectors<const N: usize>(names: [&str; N]) -> BTreeMap<String, VectorSpec> {
        names.map(|name| (name.to_owned(), VectorSpec::new(2, Distance::Dot, IndexKind::Flat))).into()
    }

    fn spec() -> CollectionSpec {
        CollectionSpec { name: "c".into(), partitions: 1, vectors: vectors(["m", "z"]), ..Default::default() }
    }

    #[test]
    fn vectors_keep_their_ordinals() {
        let change = CollectionChange {
            add_vectors: vectors(["a", "m"]),
            drop_vectors: vec!["m".into()],
            ..Default::default()
        };
        let changed = spec().changed(change.clone()).unwrap();
        assert_eq!(
            ["a", "m", "z", "x"].map(|name| changed.vector_ordinal(name)),
            [Some(2), Some(3), Some(1), None]
        );
        assert_eq!(["a", "m", "z"].map(|name| changed.column_name(name)), ["a#2", "m#3", "z"]);
        assert_eq!(changed.initial_vectors(), spec().stored_vectors());
        assert_eq!(changed.changed(change).unwrap_err().field, "add_vectors[a]");
    }

    #[test]
    fn invalid_changes_name_their_part() {
        let none = CollectionChange::default;
        for (change, field) in [
            (CollectionChange { drop_fields: vec!["f".into()], ..none() }, "drop_fields[f]"),
            (CollectionChange { drop_vectors: vec!["x".into()], ..none() }, "drop_vectors[x]"),
            (CollectionChange { add_vectors: vectors(["a#1"]), ..none() }, "spec.vectors"),
            (CollectionChange { idf: [("m".into(), true)].into(), ..none() }, "spec.vectors[m].idf"),
            (CollectionChange { idf: [("x".into(), false)].into(), ..none() }, "idf[x]"),
        ] {
            assert_eq!(spec().changed(change).unwrap_err().field, field);
        }
    }

    #[test]
    fn dropped_field_can_get_another_type() {
        let add =
            |kind| CollectionChange { add_fields: [("f".to_owned(), kind)].into(), ..Default::default() };
        let lenient =
            spec().changed(CollectionChange { is_lenient: true, ..add(FieldType::Integer) }).unwrap();
        assert_eq!(lenient.checked_fields().count(), 0);
        assert!(lenient.changed(add(FieldType::TEXT)).is_err());
        assert_eq!(lenient.changed(add(FieldType::Integer)).unwrap().checked_fields().count(), 1);
        let checked = lenient
            .changed(CollectionChange { drop_fields: vec!["f".into()], ..add(FieldType::TEXT) })
            .unwrap();
        assert_eq!(
            checked.checked_fields().map(|(_, kind)| kind.clone()).collect::<Vec<_>>(),
            [FieldType::TEXT]
        );
    }
}
