//! A full-text query after its analysis: the words to look up in each field, and how they add up to a score.
//!
//! ```text
//! query     sum of its clauses             disk full
//! clause    maximum of its variants        disk | hard drive (synonym) | disc, dusk (one edit)
//! variant   BM25F over its patterns        in `title` + in `body`
//! pattern   a phrase of one or more slots  hard, then drive
//! slot      any of its words               disc, dusk
//! ```
//!
//! The query also contains the statistics of its fields and words. The router adds them up over all
//! partitions; a single partition counts them itself. Either way, the score of a record does not depend on
//! its partition or segment.

use serde::{Deserialize, Serialize};

use super::{Analyzer, WordSet, bm25};

/// The analyzed words of a search. A record matches if it has every required clause, no excluded one, at
/// least `matches_min` optional ones, and at least one that is not excluded.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TermQuery {
    /// The fields that the patterns refer to.
    pub fields: Vec<QueryField>,
    /// At most [`TEXT_WORDS_MAX`](crate::limits::TEXT_WORDS_MAX).
    pub clauses: Vec<Clause>,
    /// Minimum number of optional clauses in a match.
    pub matches_min: u16,
    /// How the fields contribute to a score.
    pub combination: FieldCombination,
}

/// How a query combines several fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldCombination {
    /// The fields count as one text. The weight of a field multiplies the occurrences in it.
    #[default]
    Bm25f,
    /// The query runs in each field alone, and the best score counts. The weight of a field multiplies its
    /// score.
    BestField,
}

/// A searched field.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryField {
    /// Dotted path.
    pub name: String,
    /// The analyzer of its declaration.
    pub analyzer: Analyzer,
    /// Above 0 and finite.
    pub weight: f64,
    /// Saturation of repeated words in BM25; at least 0 and finite.
    pub k1: f64,
    /// Length normalization in BM25, 0 to 1.
    pub b: f64,
    /// Over all counted records.
    pub totals: FieldTotals,
}

/// The size of a field in some records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FieldTotals {
    /// Number of records with at least one word in the field.
    pub records: u64,
    /// Sum of their lengths, in words.
    pub words: u64,
}

/// A word or phrase of the query.
#[derive(Clone, Debug, PartialEq)]
pub struct Clause {
    /// Its effect on whether a record matches.
    pub role: Role,
    /// Multiplies its score; above 0 and finite.
    pub boost: f64,
    /// Whether the query names its field, as in `title:disk`. [`FieldCombination::BestField`] then applies it
    /// beside each field.
    pub names_field: bool,
    /// The ways to write it, the typed one first.
    pub variants: Vec<Variant>,
    /// Further words that match, each set with the position of its field: those beyond the limit for
    /// expansions, and excluded prefixes. They all have [one low score](bm25::lowest_score).
    pub unscored: Vec<(usize, WordSet)>,
}

/// The effect of a clause on whether a record matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Counts towards [`TermQuery::matches_min`].
    Optional,
    /// Adds to the score, but does not count towards [`TermQuery::matches_min`]: a whole identifier beside
    /// its parts.
    Bonus,
    /// Each match contains it.
    Required,
    /// No match contains it, in any of its fields.
    Excluded,
}

/// One way to write a clause: as typed, as a synonym, completed, or with typing errors.
#[derive(Clone, Debug, PartialEq)]
pub struct Variant {
    /// Multiplies its score; above 0 and at most 1. Below 1, the variant never counts as rarer than the first
    /// one of its clause.
    pub factor: f64,
    /// Whether it scores below the first variant of its clause in every record: see [`bm25`].
    pub is_substitute: bool,
    /// At most one for each field.
    pub patterns: Vec<Pattern>,
}

/// Adjacent words in one field.
#[derive(Clone, Debug, PartialEq)]
pub struct Pattern {
    /// Position in [`TermQuery::fields`].
    pub field: usize,
    /// For each of 1 to 64 adjacent positions, the words that match there. A slot never contains both a form
    /// and its term, so that each occurrence counts once.
    pub slots: Vec<Vec<Word>>,
}

/// An entry of the dictionary of a field.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Word {
    /// The term or the form.
    pub text: String,
    /// Whether it is a word before stemming.
    pub is_form: bool,
    /// Number of counted records that contain it in the field.
    pub records: u64,
    /// The languages of the records in which it counts, as a bit for each; 0: all records.
    pub languages: u32,
}

impl Clause {
    pub(super) fn has_substitutes(&self) -> bool {
        self.variants.iter().any(|variant| variant.is_substitute)
    }
}

impl Pattern {
    /// Returns the terms before the last slot, which have no alternatives.
    pub(crate) fn start(&self) -> Vec<String> {
        let slots = self.slots.split_last().map_or(&[][..], |(_, start)| start);
        slots.iter().flatten().map(|word| word.text.clone()).collect()
    }

    fn rarity(&self, records: u64) -> f64 {
        let counts = self.slots.iter().map(|slot| slot.iter().map(|word| word.records).max().unwrap_or(0));
        counts.map(|containing| bm25::weight(records, containing)).sum()
    }
}

impl Word {
    /// Creates a term that is not counted yet.
    pub fn term(text: impl Into<String>) -> Word {
        Word { text: text.into(), ..Word::default() }
    }
}

impl FieldTotals {
    /// Adds other records.
    pub fn add(&mut self, other: FieldTotals) {
        self.records = self.records.saturating_add(other.records);
        self.words = self.words.saturating_add(other.words);
    }

    /// Returns the mean length in words; 1 without records.
    pub fn mean_length(self) -> f64 {
        if self.records == 0 || self.words == 0 { 1.0 } else { self.words as f64 / self.records as f64 }
    }
}

impl TermQuery {
    /// Iterates over the patterns of all clauses.
    pub fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.clauses.iter().flat_map(|clause| &clause.variants).flat_map(|variant| &variant.patterns)
    }

    /// Iterates over the words of the field at this position, always in the same order.
    pub fn words(&self, field: usize) -> impl Iterator<Item = &Word> {
        self.patterns()
            .filter(move |pattern| pattern.field == field)
            .flat_map(|pattern| &pattern.slots)
            .flatten()
    }

    /// Like [`TermQuery::words`], to set their statistics.
    pub fn words_mut(&mut self, field: usize) -> impl Iterator<Item = &mut Word> {
        let variants = self.clauses.iter_mut().flat_map(|clause| &mut clause.variants);
        let patterns = variants.flat_map(|variant| &mut variant.patterns);
        patterns
            .filter(move |pattern| pattern.field == field)
            .flat_map(|pattern| &mut pattern.slots)
            .flatten()
    }

    /// Returns the query in one field, as [`FieldCombination::BestField`] runs it.
    pub fn in_field(&self, field: usize) -> TermQuery {
        let mut query = self.clone();
        let clauses =
            query.clauses.iter_mut().filter(|clause| !clause.names_field && clause.role != Role::Excluded);
        for clause in clauses {
            // A substitute must also score below the typed word in each other field.
            if clause.has_substitutes() {
                let share = self.weakest_field_share(&clause.variants[0]);
                let substitutes = clause.variants.iter_mut().filter(|variant| variant.is_substitute);
                substitutes.for_each(|variant| variant.factor *= share);
            }
            clause.unscored.retain(|(other, _)| *other == field);
            for variant in &mut clause.variants {
                variant.patterns.retain(|pattern| pattern.field == field);
            }
        }
        query
    }

    /// Returns the lowest weight of a variant in any single field, divided by the highest. One share for all
    /// fields keeps the effect of their weights on substitutes.
    fn weakest_field_share(&self, variant: &Variant) -> f64 {
        let weights = variant.patterns.iter().filter_map(|pattern| {
            let searched = self.fields.get(pattern.field)?;
            Some(searched.weight * pattern.rarity(searched.totals.records))
        });
        let lowest = weights.clone().fold(f64::INFINITY, f64::min);
        weights.reduce(f64::max).map_or(1.0, |highest| lowest / highest)
    }

    /// Returns the weight of a variant of `clause`: its inverse document frequency with all factors.
    pub fn weight(&self, clause: &Clause, variant: &Variant) -> f64 {
        let typed = clause.variants.first().filter(|_| variant.factor < 1.0).unwrap_or(variant);
        let rarity = [variant, typed].into_iter().filter_map(|variant| self.rarity(variant)).reduce(f64::min);
        clause.boost * variant.factor * rarity.unwrap_or(0.0)
    }

    /// Returns the inverse document frequency; `None` without patterns. Counting the records with any of
    /// several words would read their postings. So the most frequent word stands for its slot, and the most
    /// frequent pattern for all fields, as in Lucene's `SynonymQuery` and `CombinedFieldQuery`. A phrase has
    /// the sum of its slots.
    fn rarity(&self, variant: &Variant) -> Option<f64> {
        let fields = variant.patterns.iter().filter_map(|pattern| self.fields.get(pattern.field));
        let records = fields.map(|field| field.totals.records).max()?;
        variant.patterns.iter().map(|pattern| pattern.rarity(records)).reduce(f64::min)
    }
}
