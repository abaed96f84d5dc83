//! Completes a query with the counts of all partitions, and with the words that match by a prefix or by edits.
//!
//! Words with a prefix join the typed word. Words with edits form one variant for each distance, so the typed word keeps its own
//! weight.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::TextQuery;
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

/// The further words for a clause in one field, each with its edit distance. The nearest are first, then the most frequent.
struct ExpandedWords {
    clause: usize,
    field: usize,
    words: Vec<(u8, Word)>,
}

impl TextQuery {
    /// Iterates over the words to look up in the dictionary of the field at this position.
    pub fn expansions(&self, field: usize) -> impl Iterator<Item = &TermExpansion> {
        (0..self.sources.len()).flat_map(move |clause| self.clause_expansions(clause, field))
    }

    fn clause_expansions(&self, clause: usize, field: usize) -> impl Iterator<Item = &TermExpansion> {
        let expansions = self.sources[clause].expansions.iter();
        expansions.filter(move |(other, _)| *other == field).map(|(_, expansion)| expansion)
    }

    /// Returns the query with the counts of each field, and whether it omits words because of [`TEXT_EXPANSIONS_MAX`].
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
        // Short lists leave their share of the limit to longer ones.
        expanded.sort_by_key(|list| list.words.len());
        let mut room = TEXT_EXPANSIONS_MAX;
        let mut is_cut = false;
        for (lists_left, ExpandedWords { clause, field, mut words }) in
            (1..=expanded.len()).rev().zip(expanded)
        {
            is_cut |= words.len() > room / lists_left;
            words.truncate(room / lists_left);
            room -= words.len();
            let first_added = self.terms.clauses[clause].variants.len();
            for (edits, word) in words {
                add_word(variant_for(&mut query.clauses[clause], first_added, edits), field, word);
            }
        }
        (query, is_cut)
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
        let is_known =
            patterns.iter().flat_map(|pattern| &pattern.slots).flatten().any(|word| word.records > 0);
        let mut term_edits = BTreeMap::from([(typed.text.clone(), 0)]);
        let mut words = Vec::new();
        for (expansion, list) in self.clause_expansions(clause, field).zip(lists) {
            let is_form = expansion.matches_forms();
            for (text, records) in list {
                let Some(edits) = expansion.edits_to(&text) else { continue };
                let term =
                    if is_form { query.fields[field].analyzer.term_of_form(&text) } else { text.clone() };
                let is_covered = term_edits.get(&term).is_some_and(|other| *other <= edits);
                // `form` would otherwise find each record with `from`.
                if is_covered || edits > 0 && is_known && self.stop_words[field].contains(&text) {
                    continue;
                }
                term_edits.extend((!is_form).then_some((term, edits)));
                words.push((edits, Word { text, is_form, records }));
            }
        }
        // The sort is stable, so equally frequent words remain in alphabetical order.
        words.sort_by_key(|(edits, word)| (*edits, Reverse(word.records)));
        Some(ExpandedWords { clause, field, words })
    }
}

/// Returns the variant for words with this edit distance. The variants before `first_added` are the typed one and synonyms.
fn variant_for(clause: &mut Clause, first_added: usize, edits: u8) -> &mut Variant {
    let factor = edit_factor(edits);
    let variants = &mut clause.variants;
    let known =
        std::iter::once(0).chain(first_added..variants.len()).find(|known| variants[*known].factor == factor);
    let position = known.unwrap_or_else(|| {
        variants.push(Variant { factor, is_synonym: false, patterns: Vec::new() });
        variants.len() - 1
    });
    &mut variants[position]
}

fn add_word(variant: &mut Variant, field: usize, word: Word) {
    let pattern = variant.patterns.iter_mut().find(|pattern| pattern.field == field);
    match pattern.and_then(|pattern| pattern.slots.last_mut()) {
        Some(slot) => slot.push(word),
        None => variant.patterns.push(Pattern { field, slots: vec![vec![word]] }),
    }
}
