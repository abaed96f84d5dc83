//! Fusion: merges several lists of hits into one. The score of a record is the sum of the contributions of
//! the lists that contain it.

use std::collections::BTreeSet;

use flotilla_meter as meter;

use super::Candidate;
use crate::charged_sort;
use crate::record::Key;

/// The constant `k` of reciprocal rank fusion if a request has none.
pub const RANK_CONSTANT_DEFAULT: u32 = 60;

/// The parameters of a fusion.
#[derive(Clone, Debug, PartialEq)]
pub struct Fusion {
    /// How to compute the contributions.
    pub method: FusionMethod,
    /// One for each input, 0 or more.
    pub weights: Vec<f64>,
    /// Whether the limits of the inputs only apply to the first hits. Later pages and groups then merge
    /// longer lists.
    pub can_grow: bool,
    /// Whether [`long_text_weight`] replaces the weight of each full-text search.
    pub adapts_to_length: bool,
}

/// Returns the weight of words beside passages, for records with this mean number of words. BM25 of a long
/// text also adds up words that are far apart. `benches/scripts/long_documents.py` measures the effect.
pub fn long_text_weight(words: f64) -> f64 {
    const FULL_WEIGHT_WORDS: f64 = 400.0;
    const WEIGHT_MIN: f64 = 0.3;
    (FULL_WEIGHT_WORDS / words.max(FULL_WEIGHT_WORDS)).sqrt().max(WEIGHT_MIN)
}

/// The contribution of a hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FusionMethod {
    /// `1 / (k + rank / weight)` with this `k` and ranks from 1: reciprocal rank fusion (Cormack, Clarke and
    /// Büttcher, SIGIR 2009).
    Rank(u32),
    /// The score, scaled so that 0 and 1 are three sample standard deviations below and above the mean. Equal
    /// scores contribute 0.5.
    Distribution,
    /// The weight times the score, scaled to 0 to 1 by the minimum and the maximum. Equal scores contribute
    /// the weight. The minimum for a text is 0, so that a record with the words always precedes an equally
    /// near one without them.
    Weighted,
}

/// The hits of an input, best first.
#[derive(Clone, Debug, Default)]
pub struct RankedList {
    /// The hits.
    pub hits: Vec<Candidate>,
    /// Whether the input may have further hits.
    pub is_cut: bool,
    /// Whether the scores are those of a full-text search.
    pub is_text: bool,
}

impl Fusion {
    /// Returns the records of all lists, best first.
    pub fn fuse(&self, lists: Vec<RankedList>) -> Vec<Candidate> {
        assert_eq!(lists.len(), self.weights.len(), "each input has a weight");
        let mut fused = Vec::with_capacity(lists.iter().map(|list| list.hits.len()).sum());
        for (mut list, weight) in lists.into_iter().zip(&self.weights) {
            match self.method {
                FusionMethod::Rank(k) => score_by_rank(&mut list.hits, f64::from(k), *weight),
                FusionMethod::Distribution => scale_by_distribution(&mut list.hits),
                FusionMethod::Weighted => scale_by_range(&mut list, *weight),
            }
            fused.append(&mut list.hits);
        }
        // The sort is stable, so the contributions are added in the order of the inputs.
        charged_sort::stable(&mut fused, |a, b| a.key.cmp(&b.key));
        fused.dedup_by(|later, first| {
            let is_same = later.key == first.key;
            if is_same {
                first.score += later.score;
            }
            is_same
        });
        charged_sort::unstable(&mut fused, Candidate::order);
        fused
    }
}

fn score_by_rank(hits: &mut [Candidate], k: f64, weight: f64) {
    for (hit, rank) in hits.iter_mut().zip(1_u32..) {
        hit.score = if weight > 0.0 { 1.0 / (k + f64::from(rank) / weight) } else { 0.0 };
    }
}

fn scale_by_distribution(hits: &mut [Candidate]) {
    let count = hits.len() as f64;
    let mean = hits.iter().map(|hit| hit.score).sum::<f64>() / count;
    let variance = hits.iter().map(|hit| (hit.score - mean).powi(2)).sum::<f64>() / (count - 1.0);
    // The mean of equal scores can have a rounding error, and the variance of a single score is not a number.
    let is_spread = variance > 0.0 && hits.windows(2).any(|pair| pair[0].score != pair[1].score);
    for hit in hits {
        hit.score = if is_spread { (hit.score - mean) / (6.0 * variance.sqrt()) + 0.5 } else { 0.5 };
    }
}

fn scale_by_range(list: &mut RankedList, weight: f64) {
    // `min` and `max` ignore NaN.
    let max = list.hits.iter().map(|hit| hit.score).fold(f64::NEG_INFINITY, f64::max);
    let min =
        if list.is_text { 0.0 } else { list.hits.iter().map(|hit| hit.score).fold(f64::INFINITY, f64::min) };
    for hit in &mut list.hits {
        let share = (hit.score - min) / (max - min);
        // All scores are equal, or one is infinite.
        let share = if share.is_nan() { f64::from(u8::from(!hit.score.is_nan())) } else { share };
        hit.score = weight * share;
    }
}

/// Returns the hits of the other lists that may have a score in the list at `index`, behind its limit.
pub fn unscored(lists: &[RankedList], index: usize) -> Vec<&Candidate> {
    if !lists[index].is_cut {
        return Vec::new();
    }
    let mut known: BTreeSet<&Key> = lists[index].hits.iter().map(|hit| &hit.key).collect();
    lists
        .iter()
        .inspect(|list| meter::charge(100 * list.hits.len()))
        .flat_map(|list| &list.hits)
        .filter(|hit| known.insert(&hit.key))
        .collect()
}

/// Adds the scores of the [`unscored`] hits, given for each list. Hits that are not among them do not match
/// that input.
///
/// If a text and another input both have further hits, these may contain the words and be as near as the last
/// hit of the other input. Equally near hits without the words must not precede them. With `can_grow`, they
/// wait for a longer list.
pub fn add_scores(lists: &mut [RankedList], mut scored: Vec<Vec<Candidate>>, can_grow: bool) {
    let mut with_words = BTreeSet::new();
    for (list, scored) in lists.iter_mut().zip(&mut scored).filter(|(list, _)| list.is_text) {
        list.hits.append(scored);
        meter::charge(100 * list.hits.len());
        with_words.extend(list.hits.iter().map(|hit| hit.key.clone()));
    }
    let defers_ties = can_grow && lists.iter().any(|list| list.is_text && list.is_cut);
    for (list, scored) in lists.iter_mut().zip(scored).filter(|(list, _)| !list.is_text) {
        if let Some(last) = list.hits.last().map(|hit| hit.score).filter(|_| defers_ties && list.is_cut) {
            meter::charge(50 * list.hits.len());
            list.hits.retain(|hit| hit.score != last || with_words.contains(&hit.key));
        }
        list.hits.extend(scored);
    }
}
