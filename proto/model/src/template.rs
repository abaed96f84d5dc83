//! Templates: one schema for all collections under a name pattern.
//!
//! A template is an empty collection with a pattern as its name, so it is stored, listed, authorized and
//! backed up like any other. In a pattern, `*` replaces the end of the name, the whole tenant, or both:
//! `customer-*`, `*/docs`, `*/logs-*`.

use flotilla_meter as meter;

use crate::placement::{CollectionPlacement, PlacementMap};
use crate::schema::{CollectionChange, CollectionSpec, next_name};
use crate::tenant::{WILDCARD, check_collection, qualified_name, split_qualified_name};

/// The annotation of a template until its last change has reached all its collections.
pub const INCOMPLETE_ANNOTATION: &str = "template.incomplete";
/// The work of one lookup in the placement map.
const LOOKUP_WORK: usize = 300;

/// Returns whether the name is a pattern, valid or not.
pub fn is_template(name: &str) -> bool {
    name.contains('*')
}

impl PlacementMap {
    /// Returns the template for a full name. A tenant's own templates override those for all tenants, and
    /// then a longer pattern overrides a shorter one. Patterns and invalid names have none.
    pub fn template_of(&self, name: &str) -> Option<&CollectionPlacement> {
        check_collection("name", name).ok()?;
        let (tenant, local) = split_qualified_name(name);
        self.longest_pattern(name, local.len()).or_else(|| {
            let shared = tenant.map(|_| qualified_name(WILDCARD, local))?;
            self.collection(&shared).or_else(|| self.longest_pattern(&shared, local.len()))
        })
    }

    /// Tries the patterns that replace up to `variable_bytes` at the end of an ASCII name.
    fn longest_pattern(&self, name: &str, variable_bytes: usize) -> Option<&CollectionPlacement> {
        let mut pattern = name.to_owned();
        (0..=variable_bytes).find_map(|replaced| {
            meter::charge(LOOKUP_WORK);
            pattern.truncate(name.len() - replaced);
            pattern.push_str(WILDCARD);
            self.collection(&pattern)
        })
    }
}

impl CollectionSpec {
    /// Returns the description of a new collection of this template.
    pub fn instantiate(&self, name: String) -> CollectionSpec {
        let mut spec = CollectionSpec { name, ..self.clone() };
        spec.annotations.remove(INCOMPLETE_ANNOTATION);
        // A new collection has no records that lack a derived vector.
        for vector in self.embeddings.keys() {
            spec.complete_fill(self.column_name(vector));
        }
        spec
    }

    /// Removes the parts of a template's change that this collection already has, so that the change can be
    /// repeated. The catalogue applies the result, so it must be the same in all versions.
    pub fn remaining_change(&self, mut change: CollectionChange) -> CollectionChange {
        change.drop_fields.retain(|path| self.fields.contains_key(path));
        change.drop_vectors.retain(|name| self.vectors.contains_key(name));
        for (name, vector) in &self.vectors {
            let [present, added] = [&self.embeddings, &change.embeddings].map(|embeddings| {
                let embedding = embeddings.get(name)?;
                let prefixes = [&embedding.query_prefix, &embedding.passage_prefix];
                Some((&embedding.model, &embedding.identity, &embedding.fields, prefixes))
            });
            let is_present = change.add_vectors.get(name) == Some(vector) && present == added;
            if is_present && !change.drop_vectors.contains(name) {
                change.add_vectors.remove(name);
                change.embeddings.remove(name);
            }
        }
        // The empty template completes a change of the model long before its collections.
        for name in self.embeddings.keys() {
            let next = next_name(name);
            let is_obsolete = change.drop_vectors.contains(name) || change.add_vectors.contains_key(&next);
            if is_obsolete && self.name_after_fill(&next).is_some() && !change.drop_vectors.contains(&next) {
                change.drop_vectors.push(next);
            }
        }
        change
    }
}
