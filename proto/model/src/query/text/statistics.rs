//! Completes a query with the counts of all partitions, and with the words that match by a prefix or by
//! edits.
//!
//! The words of a clause form one variant for each edit distance, and [`VariantOrder`] ranks these variants.
//! A typed word that is probably an error shares the variant, and so the rarity, of the intended word, like
//! Lucene's blended terms. Other words keep their own: `wine` must not become as common as `nine`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;

use super::clauses::SUBSTITUTE_FACTOR;
use super::{FieldExpansion, TextQuery};
use crate::charged_sort;
use crate::fulltext::{
    Analyzer, Clause, FieldTotals, Pattern, TermExpansion, TermQuery, Variant, Word, WordSet, edit_factor,
};
use crate::limits::TEXT_EXPANSIONS_MAX;

/// A similar word is the intended one if it is more than this many times as frequent, for each edit.
const ODDS_AGAINST_EDIT: f64 = 50.0;

/// The statistics of a field, added up over the partitions.
#[derive(Clone, Debug, Default)]
pub struct FieldCounts {
    /// The size of the field.
    pub totals: FieldTotals,
    /// For each of [`TermQuery::words`], the number of records with it.
    pub containing: Vec<u64>,
    /// For each of [`TextQuery::expansions`], the matching words and their numbers of records.
    pub expansions: Vec<BTreeMap<String, u64>>,
    /// The positions of those lists of which a partition has omitted the rarest words.
    pub cut_lists: BTreeSet<usize>,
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
    /// The stop words that it omits.
    except: Vec<String>,
    is_cut: bool,
}

/// How the further words of a clause rank against the typed word.
#[derive(Clone, Copy)]
enum VariantOrder {
    /// The typed prefix is a word of some records. All other words are substitutes, so these records are
    /// first.
    Below,
    /// The words with up to this number of edits join the typed word, and each further edit halves the score.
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

    /// Returns the query with the counts of each field, and whether words remain [unscored](Clause::unscored)
    /// because of [`TEXT_EXPANSIONS_MAX`].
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
            let lists = counts.expansions.into_iter().enumerate();
            let mut lists = lists.map(|(number, list)| (list, counts.cut_lists.contains(&number)));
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
        for (lists_left, list) in (1..=expanded.len()).rev().zip(expanded) {
            let ExpandedWords { clause, field, mut words, except, .. } = list;
            orders[clause].remove_covered_forms(&mut words, &query.fields[field].analyzer);
            if list.is_cut || words.len() > room / lists_left {
                is_cut = true;
                let typed = &self.terms.clauses[clause].variants[0].patterns;
                let start =
                    typed.iter().find(|pattern| pattern.field == field).map_or_default(Pattern::start);
                let expansions = self.clause_expansions(clause, field).map(|one| one.words.clone()).collect();
                query.clauses[clause]
                    .unscored
                    .push((field, WordSet { start, words: vec![], expansions, except }));
            }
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

    /// Returns `input`, the text of this query, with the words that the user has probably intended. Returns
    /// `None` if these are the typed ones.
    pub fn corrected(&self, input: &str, counts: &[FieldCounts]) -> Option<String> {
        let mut intended: BTreeMap<&str, (f64, &str)> = BTreeMap::new();
        for (field, counts) in counts.iter().enumerate() {
            let mut lists = counts.expansions.iter();
            for (number, clause) in self.terms.clauses.iter().enumerate() {
                let typed = self.sources[number].spellings[0][0].as_str();
                let has_synonym = clause.variants.iter().any(|variant| variant.factor == SUBSTITUTE_FACTOR);
                for (FieldExpansion { words, .. }, list) in
                    self.clause_expansions(number, field).zip(&mut lists)
                {
                    let lists_stems = self.terms.fields[field].analyzer.has_forms() && !words.matches_forms();
                    for (word, records) in list.iter().filter(|_| !has_synonym) {
                        meter::charge(200 + 20 * word.len());
                        let found = match words.edits_to(word) {
                            Some(0) => (likelihood(0, *records), typed),
                            Some(edits) if !lists_stems && !self.stop_words[field].contains(word) => {
                                (likelihood(edits, *records), word.as_str())
                            }
                            _ => continue,
                        };
                        let best = intended.entry(typed).or_insert((0.0, typed));
                        if found.0 > best.0 || found.0 == best.0 && found.1 == typed {
                            *best = found;
                        }
                    }
                }
            }
        }
        let is_separator = |char: char| !char.is_alphanumeric();
        let pieces = input.split_inclusive(is_separator).flat_map(|piece| {
            let word = piece.trim_end_matches(is_separator);
            [intended.get(word).map_or(word, |(_, word)| word), &piece[word.len()..]]
        });
        Some(pieces.collect::<String>()).filter(|corrected| corrected != input)
    }

    /// Chooses the order for a clause with counts.
    fn order(&self, query: &TermQuery, clause: usize, expanded: &[ExpandedWords]) -> VariantOrder {
        let lists = expanded.iter().filter(|list| list.clause == clause);
        let variants = &query.clauses[clause].variants;
        if has_records(&variants[0]) || lists.clone().any(|list| list.has_typed_word) {
            let expansions = &self.sources[clause].expansions;
            let typed = variants[0].patterns.iter().filter_map(|pattern| pattern.slots.last()).flatten();
            let typed = typed.map(|word| (0, word.records.max(1)));
            let similar = lists.flat_map(|list| &list.words).map(|(edits, word)| (*edits, word.records));
            let odds = typed.chain(similar).map(|(edits, records)| (-likelihood(edits, records), edits));
            let edits = odds.reduce(|a, b| if b < a { b } else { a }).map_or(0, |(_, edits)| edits);
            let is_error = edits > 0 && expansions.iter().all(|expansion| expansion.penalty == 0);
            if !is_error && expansions.iter().any(|expansion| expansion.words.is_prefix()) {
                return VariantOrder::Below;
            }
            return VariantOrder::Beside { edits };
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
        lists: &mut impl Iterator<Item = (BTreeMap<String, u64>, bool)>,
    ) -> Option<ExpandedWords> {
        self.clause_expansions(clause, field).next()?;
        let patterns = &query.clauses[clause].variants[0].patterns;
        let typed = patterns.iter().find(|pattern| pattern.field == field)?.slots.last()?.first()?;
        let is_known = has_records(&query.clauses[clause].variants[0]);
        let mut has_typed_word = false;
        let mut forms = BTreeSet::new();
        let mut term_edits = BTreeMap::from([(typed.text.clone(), 0)]);
        let mut words = Vec::new();
        let mut except = Vec::new();
        let mut is_cut = false;
        for (FieldExpansion { words: expansion, penalty, .. }, (list, is_list_cut)) in
            self.clause_expansions(clause, field).zip(lists)
        {
            is_cut |= is_list_cut;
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
                let is_omitted = edits > 0 && is_known && self.stop_words[field].contains(&text);
                except.extend(is_omitted.then(|| text.clone()));
                if is_covered || is_omitted {
                    continue;
                }
                term_edits.extend((!is_form).then_some((term, edits)));
                let languages = expansion.languages_of(&text);
                words.push((edits + penalty, Word { text, is_form, records, languages }));
            }
        }
        // The sort is stable, so equally frequent words remain in alphabetical order.
        charged_sort::stable(&mut words, |a, b| {
            (a.0, Reverse(a.1.records)).cmp(&(b.0, Reverse(b.1.records)))
        });
        Some(ExpandedWords { clause, field, words, has_typed_word, except, is_cut })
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

    /// Removes the forms that would share a variant with their terms.
    fn remove_covered_forms(self, words: &mut Vec<(u8, Word)>, analyzer: &Analyzer) {
        let VariantOrder::Beside { edits: joined @ 1.. } = self else { return };
        let terms = words.iter().filter(|(edits, word)| *edits <= joined && !word.is_form);
        let terms: BTreeSet<String> = terms.map(|(_, word)| word.text.clone()).collect();
        words.retain(|(_, word)| !word.is_form || !terms.contains(&analyzer.term_of_form(&word.text)));
    }

    /// Returns the position of the variant for words with this edit distance. The variants before
    /// `first_added` are the typed one and synonyms.
    fn variant_for(self, clause: &mut Clause, first_added: usize, edits: u8) -> usize {
        let (factor, is_substitute) = match self {
            VariantOrder::Below => (SUBSTITUTE_FACTOR * edit_factor(edits), true),
            VariantOrder::Beside { edits: nearest } => (edit_factor(edits.saturating_sub(nearest)), false),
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

/// Returns a number that is highest for the intended word.
fn likelihood(edits: u8, records: u64) -> f64 {
    (0..edits).fold(records as f64, |records, _| records / ODDS_AGAINST_EDIT)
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
