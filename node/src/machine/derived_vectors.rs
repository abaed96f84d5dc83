//! Keeps derived vectors consistent with their texts when a patch applies.

use std::collections::BTreeMap;

use flotilla_model::record::Payload;
use flotilla_model::schema::{CollectionSpec, joined_text, text_hash};
use flotilla_storage::row::StoredVector;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

/// The derived vectors that the leader knew when it proposed a patch. Empty for most collections.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, SmartDefault)]
pub struct DerivedVectors {
    /// The text fields of each derived vector, by ordinal.
    pub fields: BTreeMap<u16, Vec<String>>,
    /// Number of all vectors, including dropped ones. The maximum if the command does not contain it.
    #[default(usize::MAX)]
    pub slots: usize,
    /// The [`text_hash`] of each vector that a router has computed, by the position of its patch and its
    /// ordinal.
    pub text_hashes: BTreeMap<(usize, u16), u64>,
}

impl DerivedVectors {
    /// Copies the derived vectors of the collection.
    pub fn update(&mut self, spec: &CollectionSpec) {
        let embeddings = spec.embeddings.iter().filter_map(|(name, embedding)| {
            Some((u16::try_from(spec.vector_ordinal(name)?).ok()?, embedding.fields.clone()))
        });
        self.fields = embeddings.collect();
        self.slots = spec.vector_slots.len().max(spec.vectors.len());
    }

    /// Returns the text of each derived vector, in the order of the ordinals.
    pub(super) fn texts(&self, payload: &Payload) -> Vec<Option<String>> {
        self.fields.values().map(|fields| joined_text(payload, fields)).collect()
    }

    /// Removes the vectors for which two results of [`DerivedVectors::texts`] differ.
    pub(super) fn remove_stale(
        &self,
        vectors: &mut Vec<StoredVector>,
        old: &[Option<String>],
        new: &[Option<String>],
    ) {
        for (ordinal, (old, new)) in self.fields.keys().zip(old.iter().zip(new)) {
            if old != new {
                vectors.retain(|vector| vector.ordinal != *ordinal);
            }
        }
    }

    /// Whether a vector of the patch at `position` applies to a record with these texts. A concurrent write
    /// can have changed a text since the router read it. The vectors of callers always apply.
    pub(super) fn applies(&self, position: usize, ordinal: u16, texts: &[Option<String>]) -> bool {
        self.text_hashes.get(&(position, ordinal)).is_none_or(|hash| {
            let mut texts = self.fields.keys().zip(texts);
            texts.any(|(other, text)| *other == ordinal && text.as_deref().map(text_hash) == Some(*hash))
        })
    }
}
