//! The payloads of a sealed segment, with the fields that folds of its patches have written again.
//!
//! A [`FieldGroup`] is a payload index with all rows of the segment, but only some of their fields. The
//! newest group with the root of a field has its values and its index. The segment's own index has all other
//! fields.
//!
//! Texts are expensive to index, so a *partial* group has one root for only some rows. It is the file of a
//! [layer](crate::layers).

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_index::Bitset;
use flotilla_meter as meter;
use flotilla_model::filter::{CompiledFilter, FieldCondition};
use flotilla_model::projection::Projection;
use flotilla_model::record::Payload;

use super::PayloadIndex;
use crate::evaluate::{self, FilterIndex, PartialMatch};
use crate::field_changes::{FieldChanges, root_of};
use crate::payload_filter::{PayloadFilter, decode_into};
use crate::payload_reader::{FieldCallback, skip_value};
use crate::{Fault, TextField, WordIndexPart, WordLayer};

/// See the module.
#[derive(Debug)]
pub(crate) struct FieldGroup {
    /// The first steps of the names of its fields.
    pub roots: BTreeSet<String>,
    /// The rows of a partial group. Its other rows are empty.
    pub rows: Option<Arc<Bitset>>,
    pub index: PayloadIndex,
}

impl FieldGroup {
    fn contains(&self, name: &str) -> bool {
        self.roots.contains(root_of(name))
    }
}

/// See the module.
#[derive(Clone, Copy)]
pub(crate) struct Payloads<'a> {
    pub stored: &'a PayloadIndex,
    /// The oldest is first.
    pub groups: &'a [Arc<FieldGroup>],
}

impl<'a> Payloads<'a> {
    /// Returns the index with the values of all rows at a dotted path. Partial groups can replace some.
    pub fn index_of(self, path: &str) -> &'a PayloadIndex {
        let newest = self.groups.iter().rfind(|group| group.rows.is_none() && group.contains(path));
        newest.map_or(self.stored, |group| &group.index)
    }

    /// Like [`Payloads::index_of`]; `None` if there are such groups.
    pub fn only_index_of(self, path: &str) -> Option<&'a PayloadIndex> {
        self.layers_of(path).next().is_none().then(|| self.index_of(path))
    }

    /// Iterates over those groups, the oldest first. A fold that writes a complete group removes them.
    fn layers_of(self, path: &str) -> impl Iterator<Item = (&'a Arc<Bitset>, &'a PayloadIndex)> {
        let groups = self.groups.iter().filter(move |group| group.contains(path));
        groups.filter_map(|group| Some((group.rows.as_ref()?, &group.index)))
    }

    /// Returns the words of a field in all rows.
    pub fn words(self, field: &TextField) -> Result<WordIndexPart, Fault> {
        let layers = self
            .layers_of(&field.name)
            .map(|(rows, index)| Ok(WordLayer { rows: rows.clone(), index: index.words(field)? }));
        let layers = layers.collect::<Result<_, Fault>>()?;
        Ok(WordIndexPart { base: 0, index: self.index_of(&field.name).words(field)?, layers })
    }

    /// Whether the files contain all indexes of [`Payloads::words`].
    pub fn has_words(self, field: &TextField) -> bool {
        let layers = self.layers_of(&field.name).map(|(_, index)| index);
        layers.chain([self.index_of(&field.name)]).all(|index| index.stored_words(field).is_some())
    }

    /// Passes the wanted fields of a row to `each`. Reads only the indexes that can contain one.
    pub fn fields(
        self,
        row: u32,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
    ) -> Result<(), Fault> {
        let Some((group, groups)) = self.groups.split_last() else {
            return self.stored.file.fields(row, wanted, each);
        };
        let older = Payloads { groups, ..self };
        if group.rows.as_ref().is_some_and(|rows| !rows.contains(row)) {
            return older.fields(row, wanted, each);
        }
        if let Some(names) = wanted.map(Projection::names) {
            match names.iter().filter(|name| group.contains(name)).count() {
                0 => return older.fields(row, wanted, each),
                count if count == names.len() => return group.index.file.fields(row, wanted, each),
                _ => {}
            }
        }
        let mut newer = Vec::new();
        group.index.file.fields(row, wanted, &mut FieldChanges::collect_into(&mut newer))?;
        let read_older = |each: &mut FieldCallback<'_>| {
            older.fields(row, wanted, &mut |name, input| {
                if group.contains(name) { skip_value(input) } else { each(name, input) }
            })
        };
        FieldChanges(&newer).overlay(None, each, read_older, |_| group.index.payload_fault(row))
    }

    /// Decodes the wanted fields of a row.
    pub fn decode(self, row: u32, wanted: Option<&Projection>) -> Result<Payload, Fault> {
        if self.groups.is_empty() && wanted.is_none() {
            return self.stored.payload(row);
        }
        let mut payload = Payload::new();
        self.fields(row, wanted, &mut decode_into(&mut payload))?;
        Ok(payload)
    }

    /// Whether indexes can decide every row, except unindexed ones.
    pub fn evaluates_cheaply(self, filter: &CompiledFilter) -> bool {
        meter::charge(30);
        match filter {
            // One part without an index would require reading all rows that pass the other parts, even to
            // return a small page.
            CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
                parts.iter().all(|part| self.evaluates_cheaply(part))
            }
            CompiledFilter::Not(_) | CompiledFilter::Slice(_) | CompiledFilter::Structure(_) => false,
            CompiledFilter::Leaf(leaf) => self.index_of(&leaf.field).leaves.evaluates_cheaply(leaf),
            CompiledFilter::Keys(_) | CompiledFilter::HasVector(_) => true,
        }
    }

    /// Estimates the cost of evaluating the filter, in index values read; an upper bound.
    pub fn cost(self, filter: &CompiledFilter) -> u64 {
        meter::charge(30);
        match filter {
            // The cost of finding the rows of the cheapest part, and of looking up each of them in the
            // others.
            CompiledFilter::All(parts) => {
                let mut costs: Vec<u64> = parts.iter().map(|part| self.cost(part)).collect();
                costs.sort_unstable();
                let Some((lowest, others)) = costs.split_first() else { return u64::from(self.stored.rows) };
                let is_few = evaluate::is_few(*lowest, self.stored.rows as usize);
                let lookups = others.iter().map(|cost| if is_few { *lowest } else { *cost });
                lookups.fold(*lowest, u64::saturating_add)
            }
            CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
                parts.iter().map(|part| self.cost(part)).fold(0, u64::saturating_add)
            }
            CompiledFilter::Not(part) => self.cost(part).saturating_add(u64::from(self.stored.rows)),
            CompiledFilter::Leaf(leaf) => FilterIndex::cost(&self, leaf).unwrap_or(u64::MAX),
            CompiledFilter::Keys(keys) => keys.len() as u64,
            CompiledFilter::Slice(_) | CompiledFilter::Structure(_) => u64::MAX,
            CompiledFilter::HasVector(_) => u64::from(self.stored.rows),
        }
    }

    /// Returns the rows that pass, including deleted ones.
    pub fn matching_rows(
        self,
        filter: &CompiledFilter,
        lookup: evaluate::RowLookup<'_>,
    ) -> Result<Bitset, Fault> {
        let node = evaluate::FilterNode::of(filter, lookup)?;
        let partial = node.known(&self)?;
        let stored_filter = PayloadFilter::of(filter);
        partial
            .resolve_undecided(|row| Ok(node.matches(row, &self.decode(row, Some(stored_filter.fields()))?)))
    }
}

impl FilterIndex for Payloads<'_> {
    fn rows(&self) -> usize {
        self.stored.rows()
    }

    fn evaluate(&self, leaf: &FieldCondition) -> Result<PartialMatch, Fault> {
        let mut result = self.index_of(&leaf.field).evaluate(leaf)?;
        for (rows, index) in self.layers_of(&leaf.field) {
            result.replace(rows, index.evaluate(leaf)?);
        }
        Ok(result)
    }

    fn cost(&self, leaf: &FieldCondition) -> Result<u64, Fault> {
        let patched: usize = self.layers_of(&leaf.field).map(|(rows, _)| rows.count()).sum();
        Ok(self.index_of(&leaf.field).cost(leaf)?.saturating_add(patched as u64))
    }

    fn evaluate_among(&self, leaf: &FieldCondition, rows: &Bitset) -> Result<Option<PartialMatch>, Fault> {
        self.only_index_of(&leaf.field).map_or(Ok(None), |index| index.evaluate_among(leaf, rows))
    }
}
