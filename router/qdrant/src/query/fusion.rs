//! Fusion: combines the lists of several prefetches into one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use flotilla_model::fusion::{rank_scores, scaled_scores};
use flotilla_model::record::Key;

use super::candidate::Candidate;
use crate::failure::Failure;

/// The parameter `k` of reciprocal rank fusion if the request has none.
pub(super) const RANK_CONSTANT_DEFAULT: u32 = 2;

/// How to compute the scores of a combined list.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Fusion {
    /// Reciprocal rank fusion: each list adds `1 / (rank / weight + k - 1)`. Ranks start at 1.
    ReciprocalRank {
        k: u32,
        /// One for each list; empty: all lists have the weight 1.
        weights: Vec<f32>,
    },
    /// Distribution-based score fusion: each list adds its scores, scaled so that 0 and 1 are three standard deviations below and above
    /// their mean.
    DistributionBased,
}

/// The points that a prefetch found, best first.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct RankedList {
    pub(super) points: Vec<Candidate>,
    /// Whether a lower score is better.
    pub(super) has_distances: bool,
}

impl Fusion {
    /// Checks the parameters for this number of prefetches.
    pub(super) fn check(&self, prefetches: usize) -> Result<(), Failure> {
        match self {
            _ if prefetches == 0 => Err(Failure::bad_input("cannot apply Fusion without prefetches")),
            Fusion::ReciprocalRank { k: 0, .. } => {
                Err(Failure::invalid("query.rrf.k", "value 0 invalid, must be 1 or larger"))
            }
            Fusion::ReciprocalRank { weights, .. } if !weights.is_empty() && weights.len() != prefetches => {
                Err(Failure::bad_input(format!(
                    "RRF weights length ({}) does not match number of prefetches ({prefetches})",
                    weights.len()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the points of all lists with their combined scores, in any order.
    pub(super) fn combine(&self, lists: Vec<RankedList>) -> Vec<Candidate> {
        let mut combined: BTreeMap<Key, Candidate> = BTreeMap::new();
        for (index, list) in lists.into_iter().enumerate() {
            let scores = match self {
                Fusion::ReciprocalRank { k, weights } => rank_scores(
                    list.points.len(),
                    *k as f32 - 1.0,
                    weights.get(index).copied().unwrap_or(1.0),
                ),
                Fusion::DistributionBased => {
                    let sign = if list.has_distances { -1.0 } else { 1.0 };
                    scaled_scores(list.points.iter().map(|point| sign * point.score))
                }
            };
            for (point, score) in list.points.into_iter().zip(scores) {
                match combined.entry(point.key.clone()) {
                    Entry::Vacant(entry) => {
                        entry.insert(Candidate { score, ..point });
                    }
                    Entry::Occupied(mut entry) => {
                        let found = entry.get_mut();
                        found.score += score;
                        // If the record changed between two prefetches, its current version differs from the older one.
                        found.version = found.version.min(point.version);
                    }
                }
            }
        }
        combined.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(points: &[(u64, f32)]) -> RankedList {
        let point =
            |(key, score): &(u64, f32)| Candidate { key: (*key).into(), score: *score, version: *key };
        RankedList { points: points.iter().map(point).collect(), has_distances: false }
    }

    /// Returns the keys, each with its combined score.
    fn combined(fusion: &Fusion, lists: Vec<RankedList>) -> Vec<(u64, f32)> {
        let rounded = |point: Candidate| (point.version, (point.score * 1e5).round() / 1e5);
        fusion.combine(lists).into_iter().map(rounded).collect()
    }

    /// The expected scores are those of Qdrant's engine.
    #[test]
    fn lists_are_combined_as_in_qdrant() {
        let lists = || {
            let second = [(5, 0.984_807_8), (4, 0.642_787_6), (3, 0.5), (2, 0.342_020_1)];
            vec![list(&[(1, 1.0), (2, 0.984_807_8), (3, 0.939_692_6)]), list(&second)]
        };
        let rrf = |k, weights: &[f32]| Fusion::ReciprocalRank { k, weights: weights.to_vec() };
        for (fusion, expected) in [
            (rrf(2, &[]), [(1, 0.5), (2, 0.533_33), (3, 0.5), (4, 0.333_33), (5, 0.5)]),
            (rrf(2, &[3.0, 1.0]), [(1, 0.75), (2, 0.8), (3, 0.75), (4, 0.333_33), (5, 0.5)]),
            (rrf(1, &[0.0, -1.0]), [(1, 0.0), (2, 0.0), (3, 0.0), (4, 0.0), (5, 0.0)]),
            (
                Fusion::DistributionBased,
                [(1, 0.633_72), (2, 0.885_5), (3, 0.741_87), (4, 0.515_44), (5, 0.723_47)],
            ),
        ] {
            assert_eq!(combined(&fusion, lists()), expected, "{fusion:?}");
        }
    }

    #[test]
    fn equal_scores_are_scaled_to_the_middle() {
        let lists = vec![list(&[(1, 7.0)]), list(&[(1, 3.0), (2, 3.0)]), list(&[])];
        assert_eq!(combined(&Fusion::DistributionBased, lists), [(1, 1.0), (2, 0.5)]);
    }

    #[test]
    fn lower_distances_have_higher_scores() {
        let distances = RankedList { has_distances: true, ..list(&[(1, 0.0), (2, 1.0)]) };
        let scores = combined(&Fusion::DistributionBased, vec![distances]);
        assert!(scores[0].1 > 0.5 && scores[1].1 < 0.5, "{scores:?}");
    }

    #[test]
    fn invalid_parameters_are_named() {
        let rrf = |k, weights: &[f32]| Fusion::ReciprocalRank { k, weights: weights.to_vec() };
        for (fusion, prefetches, text) in [
            (Fusion::DistributionBased, 0, "without prefetches"),
            (rrf(0, &[]), 1, "query.rrf.k: value 0 invalid"),
            (rrf(2, &[1.0]), 2, "length (1) does not match number of prefetches (2)"),
        ] {
            let failure = fusion.check(prefetches).unwrap_err();
            assert!(failure.text.contains(text), "{failure:?}");
        }
        assert_eq!(rrf(1, &[1.0, 2.0]).check(2), Ok(()));
    }
}
