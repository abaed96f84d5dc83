//! The BM25 score of a text (Robertson, Walker, Jones, Hancock-Beaulieu and Gatford, "Okapi at TREC-3", 1994), with `k1` = 1.2,
//! `b` = 0.75 and a weight that is never negative.
//!
//! ```text
//! score  = sum over the query's words:  weight * tf * (k1 + 1) / (tf + k1 * (1 - b + b * length / mean length))
//! weight = ln(1 + (N - n + 1/2) / (n + 1/2))
//! ```
//!
//! `N` is the number of records with at least one word in the field, `n` the number of those that contain the query's word. The
//! router adds up these figures and the lengths over all partitions, computes the weights once, and sends them to the nodes. The
//! score of a record therefore does not depend on its partition, nor on the platform's logarithm.
//!
//! **Reproducibility.** All sums are sums of integers. Lengths are always rounded ([`rounded_length`]), because sealed segments
//! store them rounded. The rest is one expression with a fixed order, computed in 64 bits and rounded to 32 bits at the end.

use crate::limits::FUZZY_EDITS_MAX;

const K1: f64 = 1.2;
const B: f64 = 0.75;
/// Lengths up to this one are exact.
const EXACT_LENGTH_MAX: u32 = 24;
/// Number of leading bits that are kept of the excess over [`EXACT_LENGTH_MAX`].
const BITS_KEPT: u32 = 4;
/// The largest rounded length.
const LENGTH_MAX: u32 = 2_013_265_944;

/// Shares of an exact occurrence. Each edit halves the shares.
pub const SHARES: u32 = 1 << FUZZY_EDITS_MAX;

/// Returns the shares of an occurrence with this edit distance.
pub fn edit_shares(edits: u32) -> u32 {
    SHARES >> edits.min(FUZZY_EDITS_MAX)
}

/// Rounds the number of words of a field. Lengths up to 40 are exact; longer ones keep their leading bits.
pub fn rounded_length(words: u32) -> u32 {
    if words <= EXACT_LENGTH_MAX {
        return words;
    }
    let excess = words - EXACT_LENGTH_MAX;
    let dropped = (u32::BITS - excess.leading_zeros()).saturating_sub(BITS_KEPT);
    (EXACT_LENGTH_MAX + (excess >> dropped << dropped)).min(LENGTH_MAX)
}

/// Returns the weight (inverse document frequency) of a word that `containing` of `records` contain. Always positive and finite.
pub fn weight(records: u64, containing: u64) -> f64 {
    let containing = containing.min(records) as f64;
    ((records as f64 - containing + 0.5) / (containing + 0.5)).ln_1p()
}

/// Returns the mean length of the texts. 1 without records or words.
pub fn mean_length(records: u64, words: u64) -> f64 {
    if records == 0 || words == 0 { 1.0 } else { words as f64 / records as f64 }
}

/// Returns the contribution of a word to the score of a text with `length` words. The word occurs `shares / SHARES` times, and
/// `mean_length` must be above 0.
pub fn word_score(weight: f64, shares: u32, length: u32, mean_length: f64) -> f64 {
    let occurrences = f64::from(shares) / f64::from(SHARES);
    let norm = K1 * (1.0 - B + B * f64::from(length) / mean_length);
    weight * (occurrences * (K1 + 1.0)) / (occurrences + norm)
}

/// Returns the score of a text with `length` words, from the weight and the shares of each word of the query.
pub fn score(words: impl Iterator<Item = (f64, u32)>, length: u32, mean_length: f64) -> f32 {
    words
        .map(|(weight, shares)| word_score(weight, shares, length, mean_length))
        .fold(0.0, |sum, part| sum + part) as f32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lengths_are_rounded() {
        for words in 0..=40 {
            assert_eq!(rounded_length(words), words);
        }
        let some = [41, 42, 43, 56, 57, 59, 60, 1_000, 1_000_000, u32::MAX].map(rounded_length);
        assert_eq!(some, [40, 42, 42, 56, 56, 56, 60, 984, 983_064, LENGTH_MAX]);
        assert!((0..100_000).map(rounded_length).is_sorted());
    }

    #[test]
    fn score_matches_the_formula() {
        let weight = weight(10, 3);
        assert!((weight - (1.0_f64 + 7.5 / 3.5).ln()).abs() < 1e-12);
        let tf = 2.0;
        let textbook = weight * tf * 2.2 / (tf + 1.2 * (0.25 + 0.75 * 12.0 / 8.0));
        assert!((word_score(weight, 2 * SHARES, 12, 8.0) - textbook).abs() < 1e-12);
        assert_eq!(word_score(weight, 0, 12, 8.0), 0.0);
    }

    #[test]
    fn score_is_always_finite() {
        let counts = [0, 1, 7, u64::MAX];
        for (records, containing, words) in
            counts.iter().flat_map(|n| counts.iter().flat_map(move |m| counts.map(|w| (*n, *m, w))))
        {
            let weight = weight(records, containing);
            let mean = mean_length(records, words);
            assert!(weight > 0.0 && weight.is_finite() && mean > 0.0 && mean.is_finite());
            for (shares, length) in [(0, 0), (1, 1), (u32::MAX, 0), (1, u32::MAX), (u32::MAX, u32::MAX)] {
                assert!(score([(weight, shares)].into_iter(), length, mean).is_finite());
            }
        }
    }
}
