//! BM25 (Robertson, Walker, Jones, Hancock-Beaulieu and Gatford, "Okapi at TREC-3", 1994), and its extension
//! to several fields, BM25F (Zaragoza, Craswell, Taylor, Saria and Robertson, "Microsoft Cambridge at
//! TREC-13", 2004).
//!
//! ```text
//! score of a word = weight * (k1 + 1) * x / (x + 1)
//! x               = sum over the fields:  field weight * tf / (k1 * (1 - b + b * length / mean length))
//! weight          = ln(1 + (N - n + 1/2) / (n + 1/2))
//! ```
//!
//! `N` is the number of records with at least one word in the field, and `n` the number of those with the
//! word. With one field, this is the usual formula. If the fields differ in `k1`, the first line uses their
//! mean.
//!
//! **Substitutes** are synonyms and completions. This score approaches 0 in long texts, so no factor keeps
//! them below the typed word. The two therefore get separate ranges. A substitute has at most half the weight
//! of the typed word, and:
//!
//! ```text
//! word with substitutes = weight / 2 * (1 + (k1 + 1) * x / (x + 1))    above half its weight
//! substitute            = weight / 2 * (1 + x / (x + 1))               below its weight
//! ```
//!
//! One occurrence of the typed word in a text of mean length keeps its score. Both scores grow with `x`,
//! which pruning requires.
//!
//! **Reproducibility.** The statistics are integers, the logarithm does not depend on the platform, and the
//! scores of words are rounded so that their sum is exact in any order. So a record has the same score on
//! every replica.

use super::{Clause, FieldCombination, QueryField, TermQuery, Variant};

/// The default saturation of repeated words.
pub const K1: f64 = 1.2;
/// The default length normalization.
pub const B: f64 = 0.75;
/// Replaces a `k1` of 0, which would divide by zero.
const K1_MIN: f64 = 1e-12;
/// Adding and subtracting this number rounds to a multiple of 2^-36. Sums of such multiples are exact up to
/// 131,072.
const ROUNDING: f64 = 65_536.0;

/// Returns the weight (inverse document frequency) of a word that `containing` of `records` contain. Always
/// positive and finite.
pub fn weight(records: u64, containing: u64) -> f64 {
    let containing = containing.min(records) as f64;
    libm::log1p((records as f64 - containing + 0.5) / (containing + 0.5))
}

/// Returns the score of the [unscored](Clause::unscored) words of a clause: that of its weakest variant in a
/// long text.
pub fn lowest_score(query: &TermQuery, clause: &Clause) -> f64 {
    let variants = clause.variants.iter().filter(|variant| !variant.patterns.is_empty());
    variants
        .map(|variant| Saturation::new(query, clause, variant).score(0.25))
        .reduce(f64::min)
        .unwrap_or(0.0)
}

/// Converts the occurrences in one field to their part of `x`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LengthNorm {
    base: f64,
    per_word: f64,
}

impl LengthNorm {
    /// Returns the norm of a field of a query with this combination.
    pub fn new(field: &QueryField, combination: FieldCombination) -> LengthNorm {
        let weight = if combination == FieldCombination::Bm25f { field.weight } else { 1.0 };
        let scale = field.k1.max(K1_MIN) / weight;
        // A statistics filter can match no record. Without a mean length, lengths have no effect.
        let b = if field.totals.records == 0 { 0.0 } else { field.b };
        LengthNorm { base: scale * (1.0 - b), per_word: scale * b / field.totals.mean_length() }
    }

    /// Returns the part of `x` for `count` occurrences in a text of `length` words, which must be above 0.
    #[inline]
    pub fn frequency(self, count: f64, length: f64) -> f64 {
        count / (self.base + self.per_word * length)
    }
}

/// Converts `x` to the score of a variant.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Saturation {
    /// The score approaches `floor` for a low `x`, and `floor + range` for a high one.
    floor: f64,
    range: f64,
}

impl Saturation {
    /// Returns the function for a variant of a clause. For the best field, `query` is the result of
    /// [`TermQuery::in_field`].
    pub fn new(query: &TermQuery, clause: &Clause, variant: &Variant) -> Saturation {
        let fields = variant.patterns.iter().filter_map(|pattern| query.fields.get(pattern.field));
        let field_count = variant.patterns.len().max(1) as f64;
        let mut weight = query.weight(clause, variant);
        if query.combination == FieldCombination::BestField {
            weight *= fields.clone().map(|field| field.weight).sum::<f64>() / field_count;
        }
        let range = weight * (fields.map(|field| field.k1 + 1.0).sum::<f64>() / field_count);
        if variant.is_substitute {
            Saturation { floor: weight / 2.0, range: weight / 2.0 }
        } else if variant.factor == 1.0 && clause.has_substitutes() {
            Saturation { floor: weight / 2.0, range: range / 2.0 }
        } else {
            Saturation { floor: 0.0, range }
        }
    }

    /// Returns the score for the sum of [`LengthNorm::frequency`] over the fields, which must be above 0.
    #[inline]
    pub fn score(self, frequency: f64) -> f64 {
        (self.range * frequency / (frequency + 1.0) + (self.floor + ROUNDING)) - ROUNDING
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Analyzer, FieldTotals, Pattern, Role, Word};
    use super::*;

    fn score(k1: f64, b: f64, totals: FieldTotals, containing: u64, count: f64, length: f64) -> f64 {
        let field =
            QueryField { name: "t".into(), analyzer: Analyzer::default(), weight: 1.0, k1, b, totals };
        let norm = LengthNorm::new(&field, FieldCombination::Bm25f);
        let slots = vec![vec![Word { records: containing, ..Word::term("a") }]];
        let variants =
            vec![Variant { factor: 1.0, is_substitute: false, patterns: vec![Pattern { field: 0, slots }] }];
        let clause =
            Clause { role: Role::Optional, boost: 1.0, names_field: false, variants, unscored: vec![] };
        let query = TermQuery { fields: vec![field], ..TermQuery::default() };
        Saturation::new(&query, &clause, &clause.variants[0]).score(norm.frequency(count, length))
    }

    #[test]
    fn score_in_one_field_is_the_textbook_formula() {
        let weight = (1.0_f64 + 7.5 / 3.5).ln();
        for (k1, b) in [(K1, B), (0.0, B), (2.0, 0.0), (0.9, 1.0)] {
            let textbook = weight * 2.0 * (k1 + 1.0) / (2.0 + k1 * (1.0 - b + b * 12.0 / 8.0));
            let found = score(k1, b, FieldTotals { records: 10, words: 80 }, 3, 2.0, 12.0);
            assert!((found - textbook).abs() < 1e-10, "k1 {k1}, b {b}: {found} is not {textbook}");
        }
    }

    #[test]
    fn score_is_always_finite() {
        let counts = [0, 1, 7, u64::MAX];
        for totals in counts.iter().flat_map(|&records| counts.map(|words| FieldTotals { records, words })) {
            for (containing, k1, b) in counts.iter().flat_map(|&n| [(n, 0.0, 1.0), (n, K1, B)]) {
                for (count, length) in [(0.0, 1.0), (4e9, 1.0), (1.0, 4e9)] {
                    assert!(score(k1, b, totals, containing, count, length).is_finite());
                }
            }
        }
    }
}
