//! Completes a query with the counts of all partitions, and with the words that match by a prefix or by
//! edits.
//!
//! The words of a clause form one variant for each edit distance, so the typed word keeps its own weight.
//! [`VariantOrder`] ranks these variants.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;

use super::clauses::SUBSTITUTE_FACTOR;
use super::{FieldExpansion, TextQuery};
use crate::charged_sort;
use crate::fulltext::{Clause, FieldTotals, Pattern, TermExpansion, TermQuery, Variant, Word, edit_factor};
use crate::limits::TEXT_EXPANSIONS_MAX;

/// The statistics of a field, added up over the partitions.
#[derive(Clone, Debug, Default)]
pub struct FieldCounts {
    /// The size of the field.
    pub totals: FieldTotals,
    /// For each of [`TermQuery::words`], the number of records with it.
    pub containing: Vec<u64>,
    /// For each of [`TextQuery::expansions`], the matching words and their numbers of records.
    pub expansions: Vec<BTreeMap<String, u64>>,
}

impl FieldCounts {
    /// Keeps the expansions that `selected` counts in at least one record. They keep their own counts, for
    /// the weights.
    pub fn narrow_expansions(&mut self, selected: FieldCounts) {
        for (list, selected) in self.expansions.iter_mut().zip(selected.expansions) {
            let found =
                selected.into_iter().inspect(|_| meter::charge(200)).filter(|(_, records)| *records > 0);
            *list =
                found.map(|(word, records)| list.remove_entry(&word).unwrap_or((word, records))).collect();
        }
    }
}

/// The further words for a clause in one field, each with its edit distance. The nearest are first, then the
/// most frequent.
struct ExpandedWords {
    clause: usize,
    field: usize,
    words: Vec<(u8, Word)>,
    /// Whether the dictionary has the typed word. With a filter for the statistics, its count can be 0
    /// anyway.
    has_typed_word: bool,
}

/// How the further words of a clause rank against the typed word.
#[derive(Clone, Copy)]
enum VariantOrder {
    /// The typed prefix is a word of some records. All other words are substitutes, so these records are
    /// first.
    Below,
    /// The words with this number of edits join the typed word, and each further edit halves the score.
    Beside { edits: u8 },
}

impl TextQuery {
    /// Iterates over the words to look up in the dictionary of the field at this position.
    pub fn expansions(&self, field: usize) -> impl Iterator<Item = &TermExpansion> {
        (0..self.sources.len())
            .flat_map(move |clause| self.clause_expansions(clause, field))
            .map(|expansion| &expansion.words)
    }

    fn clause_expansions(&self, clause: usize, field: usize) -> impl Iterator<Item = &FieldExpansion> {
        self.sources[clause].expansions.iter().filter(move |expansion| expansion.field == field)
    }

    /// Returns the query with the counts of each field, and whether it omits words because of
    /// [`TEXT_EXPANSIONS_MAX`].
    pub fn with_counts(&self, counts: Vec<FieldCounts>) -> (TermQuery, bool) {
        assert_eq!(counts.len(), self.terms.fields.len(), "each field has counts");
        let mut query = TermQuery::clone(&self.terms);
        for (field, counts) in counts.iter().enumerate() {
            query.fields[field].totals = counts.totals;
            query
                .words_mut(field)
                .zip(&counts.containing)
                .for_each(|(word, records)| word.records = *records);
        }
        let mut expanded = Vec::new();
        for (field, counts) in counts.into_iter().enumerate() {
            let mut lists = counts.expansions.into_iter();
            expanded.extend(
                (0..query.clauses.len()).filter_map(|clause| self.expand(&query, clause, field, &mut lists)),
            );
        }
        let orders: Vec<_> =
            (0..query.clauses.len()).map(|clause| self.order(&query, clause, &expanded)).collect();
        query.clauses.iter_mut().zip(&orders).for_each(|(clause, order)| order.scale(clause));
        // Short lists leave their share of the limit to longer ones.
        expanded.sort_by_key(|list| list.words.len());
        let mut room = TEXT_EXPANSIONS_MAX;
        let mut is_cut = false;
        for (lists_left, ExpandedWords { clause, field, mut words, .. }) in
            (1..=expanded.len()).rev().zip(expanded)
        {
            is_cut |= words.len() > room / lists_left;
            words.truncate(room / lists_left);
            room -= words.len();
            let first_added = self.terms.clauses[clause].variants.len();
            for (edits, word) in words {
                let variant = orders[clause].variant_for(&mut query.clauses[clause], first_added, edits);
                add_word(&mut query.clauses[clause], variant, field, word);
            }
        }
        (query, is_cut)
    }

    /// Chooses the order for a clause with counts.
    fn order(&self, query: &TermQuery, clause: usize, expanded: &[ExpandedWords]) -> VariantOrder {
        let lists = expanded.iter().filter(|list| list.clause == clause);
        let variants = &query.clauses[clause].variants;
        if has_records(&variants[0]) || lists.clone().any(|list| list.has_typed_word) {
            let is_prefix =
                self.sources[clause].expansions.iter().any(|expansion| expansion.words.is_prefix());
            return if is_prefix { VariantOrder::Below } else { VariantOrder::Beside { edits: 0 } };
        }
        // Substitutes rank below the first variant. If they are only the synonyms of a corrected word, that
        // word must be in it.
        let factors = variants.iter().filter(|variant| variant.is_substitute).map(|variant| variant.factor);
        let is_corrected = factors.reduce(f64::max).is_some_and(|factor| factor < SUBSTITUTE_FACTOR);
        let nearest = lists.filter_map(|list| list.words.first()).map(|(edits, _)| *edits).min();
        VariantOrder::Beside { edits: nearest.filter(|_| is_corrected).unwrap_or(0) }
    }

    /// Consumes one of `lists` for each expansion of the clause in the field.
    fn expand(
        &self,
        query: &TermQuery,
        clause: usize,
        field: usize,
        lists: &mut impl Iterator<Item = BTreeMap<String, u64>>,
    ) -> Option<ExpandedWords> {
        self.clause_expansions(clause, field).next()?;
        let patterns = &query.clauses[clause].variants[0].patterns;
        let typed = patterns.iter().find(|pattern| pattern.field == field)?.slots.last()?.first()?;
        let is_known = has_records(&query.clauses[clause].variants[0]);
        let mut has_typed_word = false;
        let mut forms = BTreeSet::new();
        let mut term_edits = BTreeMap::from([(typed.text.clone(), 0)]);
        let mut words = Vec::new();
        for (FieldExpansion { words: expansion, penalty, .. }, list) in
            self.clause_expansions(clause, field).zip(lists)
        {
            let is_form = expansion.matches_forms();
            for (text, records) in list {
                meter::charge(200 + 20 * text.len());
                let Some(edits) = expansion.edits_to(&text) else { continue };
                let term =
                    if is_form { query.fields[field].analyzer.term_of_form(&text) } else { text.clone() };
                has_typed_word |= term == typed.text;
                let is_covered = term_edits.get(&term).is_some_and(|other| *other <= edits + penalty)
                    || is_form && !forms.insert(text.clone());
                // `form` would otherwise find each record with `from`.
                if is_covered || edits > 0 && is_known && self.stop_words[field].contains(&text) {
                    continue;
                }
                term_edits.extend((!is_form).then_some((term, edits)));
                words.push((edits + penalty, Word { text, is_form, records }));
            }
        }
        // The sort is stable, so equally frequent words remain in alphabetical order.
        charged_sort::stable(&mut words, |a, b| {
            (a.0, Reverse(a.1.records)).cmp(&(b.0, Reverse(b.1.records)))
        });
        Some(ExpandedWords { clause, field, words, has_typed_word })
    }
}

impl VariantOrder {
    /// Moves the factor of the words that join the typed one to the whole clause, so that they keep their
    /// weight.
    fn scale(self, clause: &mut Clause) {
        let VariantOrder::Beside { edits } = self else { return };
        clause.boost *= edit_factor(edits);
        for variant in &mut clause.variants[1..] {
            variant.factor = (variant.factor / edit_factor(edits)).min(SUBSTITUTE_FACTOR);
        }
    }

    /// Returns the position of the variant for words with this edit distance. The variants before
    /// `first_added` are the typed one and synonyms.
    fn variant_for(self, clause: &mut Clause, first_added: usize, edits: u8) -> usize {
        let (factor, is_substitute) = match self {
            VariantOrder::Below => (SUBSTITUTE_FACTOR * edit_factor(edits), true),
            VariantOrder::Beside { edits: nearest } => (edit_factor(edits - nearest), false),
        };
        let variants = &mut clause.variants;
        let known = std::iter::once(0)
            .chain(first_added..variants.len())
            .find(|known| variants[*known].factor == factor);
        known.unwrap_or_else(|| {
            variants.push(Variant { factor, is_substitute, patterns: Vec::new() });
            variants.len() - 1
        })
    }
}

/// Whether a counted record contains the last word of the variant.
fn has_records(variant: &Variant) -> bool {
    variant.patterns.iter().filter_map(|pattern| pattern.slots.last()).flatten().any(|word| word.records > 0)
}

/// Adds a word to the last slot of a variant. In a phrase, the other slots are those of the typed variant.
fn add_word(clause: &mut Clause, variant: usize, field: usize, word: Word) {
    let pattern = clause.variants[variant].patterns.iter_mut().find(|pattern| pattern.field == field);
    if let Some(slot) = pattern.and_then(|pattern| pattern.slots.last_mut()) {
        return slot.push(word);
    }
    let typed = clause.variants[0].patterns.iter().find(|pattern| pattern.field == field);
    let mut slots = typed.map(|pattern| pattern.slots.clone()).unwrap_or_default();
    slots.pop();
    slots.push(vec![word]);
    clause.variants[variant].patterns.push(Pattern { field, slots });
}
