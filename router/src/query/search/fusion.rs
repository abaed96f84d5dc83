//! Combines the hits of a vector search and of a full-text search. Pure functions.
//!
//! **Reciprocal rank fusion** (Cormack, Clarke and Büttcher, "Reciprocal rank fusion outperforms Condorcet and individual rank
//! learning methods", 2009): the score is the sum of `1 / (60 + rank)` over both lists, with ranks from 1 over all partitions. A
//! record that is in only one list gets nothing for the other.
//! **Weighted fusion**: the scores of both searches are scaled to 0 to 1, weighted and added. Vector scores are scaled by their
//! minimum and maximum (to 1 if all are equal), text scores by their maximum. So only records without the words, or without the
//! vector, get nothing, and of two records with equal vector scores, the one that contains the words comes first.
//!
//! Ties are sorted by key.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::Violation;
use flotilla_model::limits::{FUSION_WEIGHT_MAX, LIMIT_MAX};
use flotilla_model::record::Key;
use flotilla_proto::v1;

use crate::nodes::merge::CandidateHit;

/// The constant in `1 / (60 + rank)`.
const RRF_CONSTANT: f64 = 60.0;
/// Hits of each list that are combined for the first part of the ranking, unless the request sets another number.
const CANDIDATES_DEFAULT: u32 = 100;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FusionMethod {
    ReciprocalRank,
    /// With the weights of the vector scores and of the full-text scores.
    Weighted(f64, f64),
}

/// The checked fusion parameters of a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Fusion {
    kind: FusionMethod,
    /// Number of hits from each list, for the first part of the ranking.
    pub(super) candidates: u32,
}

impl Fusion {
    /// Checks the parameters. `depth` is the number of requested hits, including skipped ones.
    pub(super) fn new(fusion: &v1::Fusion, depth: u32) -> Result<Fusion, Violation> {
        let weights = [("vector_weight", fusion.vector_weight), ("text_weight", fusion.text_weight)];
        let weight = |(name, weight): (&str, Option<f32>)| {
            let weight = weight.unwrap_or(1.0);
            // The range check also rejects NaN.
            if !(0.0..=FUSION_WEIGHT_MAX).contains(&weight) {
                return Err(Violation::range(format!("fusion.{name}"), 0, FUSION_WEIGHT_MAX, weight));
            }
            Ok(f64::from(weight))
        };
        let kind = match v1::FusionKind::try_from(fusion.kind) {
            Ok(v1::FusionKind::Unspecified | v1::FusionKind::Rrf) => {
                if let Some((name, Some(weight))) = weights.into_iter().find(|(_, weight)| weight.is_some()) {
                    let reason = format!("is {weight}, but is only valid with the kind weighted");
                    return Err(Violation::new(format!("fusion.{name}"), reason));
                }
                FusionMethod::ReciprocalRank
            }
            Ok(v1::FusionKind::Weighted) => {
                let (vector, text) = (weight(weights[0])?, weight(weights[1])?);
                if vector + text == 0.0 {
                    return Err(Violation::new(
                        "fusion.text_weight",
                        "is 0, and so is vector_weight: set one above 0",
                    ));
                }
                FusionMethod::Weighted(vector, text)
            }
            Err(_) => return Err(Violation::range("fusion.kind", 0, 2, fusion.kind)),
        };
        let candidates = match fusion.candidates {
            // Must not depend on the depth, because all pages of a query need the same ranking.
            0 => CANDIDATES_DEFAULT,
            requested if (depth..=LIMIT_MAX).contains(&requested) => requested,
            requested => return Err(Violation::range("fusion.candidates", depth, LIMIT_MAX, requested)),
        };
        Ok(Fusion { kind, candidates })
    }

    /// Whether the method needs both scores of each candidate: see [`Candidates::missing_scores`].
    pub(super) fn needs_all_scores(&self) -> bool {
        matches!(self.kind, FusionMethod::Weighted(..))
    }

    /// Combines the hits of both searches, best first. The distance of a returned hit is its negative score.
    pub(super) fn fuse(&self, candidates: Candidates) -> Vec<CandidateHit> {
        let mut sums: BTreeMap<Key, (CandidateHit, f64)> = BTreeMap::new();
        for (list, is_text) in [(candidates.vector, false), (candidates.text, true)] {
            let shares = self.shares(&list, is_text);
            for (ScoredHit { hit, .. }, share) in list.into_iter().zip(shares) {
                let (_, sum) = sums.entry(hit.key.clone()).or_insert((hit, 0.0));
                *sum += share;
            }
        }
        let mut ranked: Vec<(CandidateHit, f64)> = sums.into_values().collect();
        // The hits are sorted by key, and a stable sort keeps this order for ties. Rounded scores would add ties.
        ranked.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        ranked.into_iter().map(|(hit, sum)| CandidateHit { distance: -(sum as f32), ..hit }).collect()
    }

    /// Returns the share of each hit of one list in the combined score.
    fn shares(&self, list: &[ScoredHit], is_text: bool) -> Vec<f64> {
        let FusionMethod::Weighted(vector_weight, text_weight) = self.kind else {
            return (1..=list.len()).map(|rank| 1.0 / (RRF_CONSTANT + rank as f64)).collect();
        };
        let scores = || list.iter().map(|hit| f64::from(hit.score)).filter(|score| !score.is_nan());
        let (min, max) = scores()
            .fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), score| (low.min(score), high.max(score)));
        // The score of a text without the words is 0.
        let (weight, min) = if is_text { (text_weight, 0.0) } else { (vector_weight, min) };
        let share = |hit: &ScoredHit| {
            let share = (f64::from(hit.score) - min) / (max - min);
            // All scores are equal, or one is infinite.
            let share = if share.is_nan() { f64::from(u8::from(!hit.score.is_nan())) } else { share };
            weight * share
        };
        list.iter().map(share).collect()
    }
}

/// A hit of one search with its score.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ScoredHit {
    pub(super) hit: CandidateHit,
    /// Larger is better.
    pub(super) score: f32,
}

/// The best hits of both searches, which are combined to one part of the ranking.
#[derive(Clone, Debug, Default)]
pub(super) struct Candidates {
    vector: Vec<ScoredHit>,
    text: Vec<ScoredHit>,
    /// Whether each search may have further hits.
    is_vector_cut: bool,
    is_text_cut: bool,
}

/// Keys by the position of their partition.
type KeysByPartition = BTreeMap<usize, BTreeSet<Key>>;

impl Candidates {
    /// Creates the candidates from the best `count` hits of each search, best first.
    pub(super) fn new(vector: Vec<ScoredHit>, text: Vec<ScoredHit>, count: usize) -> Candidates {
        let (is_vector_cut, is_text_cut) = (vector.len() >= count, text.len() >= count);
        Candidates { vector, text, is_vector_cut, is_text_cut }
    }

    /// Whether neither search has further hits.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_vector_cut && !self.is_text_cut
    }

    /// Returns the records with an unknown vector score, and those with an unknown text score.
    pub(super) fn missing_scores(&self) -> (KeysByPartition, KeysByPartition) {
        let missing = |from: &[ScoredHit], list: &[ScoredHit], is_cut: bool| {
            let known: BTreeSet<&Key> = list.iter().map(|other| &other.hit.key).collect();
            let mut keys = KeysByPartition::new();
            for ScoredHit { hit, .. } in from.iter().filter(|other| is_cut && !known.contains(&other.hit.key))
            {
                keys.entry(hit.source).or_default().insert(hit.key.clone());
            }
            keys
        };
        (
            missing(&self.text, &self.vector, self.is_vector_cut),
            missing(&self.vector, &self.text, self.is_text_cut),
        )
    }

    /// Adds the hits for [`Candidates::missing_scores`]. Records that are not among them do not match the search.
    pub(super) fn add_scores(&mut self, vector: Vec<ScoredHit>, text: Vec<ScoredHit>) {
        self.text.extend(text);
        // If both searches have further hits, these may contain the words and be as near as the last hit by vector. Equally near
        // hits without the words must not come first, so they wait for the next part of the ranking.
        if let Some(last) = self.vector.last().map(|last| last.score)
            && self.is_vector_cut
            && self.is_text_cut
        {
            let matching: BTreeSet<&Key> = self.text.iter().map(|other| &other.hit.key).collect();
            self.vector.retain(|other| other.score != last || matching.contains(&other.hit.key));
        }
        self.vector.extend(vector);
    }

    /// Keeps the hits that `is_kept` selects.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&CandidateHit) -> bool) {
        self.vector.retain(|other| is_kept(&other.hit));
        self.text.retain(|other| is_kept(&other.hit));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn hit(key: u64, score: f32) -> ScoredHit {
        ScoredHit {
            hit: CandidateHit { key: Key::Number(key), distance: -score, version: 1, source: 0 },
            score,
        }
    }

    /// Returns candidates from searches without further hits.
    fn all(vector: Vec<ScoredHit>, text: Vec<ScoredHit>) -> Candidates {
        Candidates::new(vector, text, usize::MAX)
    }

    fn keys_and_scores(hits: Vec<CandidateHit>) -> Vec<(u64, f32)> {
        let number = |key: Key| match key {
            Key::Number(number) => number,
            Key::Text(_) => u64::MAX,
        };
        hits.into_iter().map(|hit| (number(hit.key), -hit.distance)).collect()
    }

    fn fusion(fusion: v1::Fusion) -> Result<Fusion, String> {
        Fusion::new(&fusion, 10).map_err(|violation| violation.to_string())
    }

    fn weighted(vector: f32, text: f32) -> v1::Fusion {
        v1::Fusion { kind: 2, vector_weight: Some(vector), text_weight: Some(text), candidates: 0 }
    }

    #[test]
    fn rank_fusion_breaks_ties_by_key() {
        let fuse = fusion(v1::Fusion::default()).unwrap();
        let fused =
            fuse.fuse(all(vec![hit(1, 0.9), hit(2, 0.5)], vec![hit(2, 7.0), hit(3, 1.0), hit(1, 0.5)]));
        let sum = |ranks: &[f64]| ranks.iter().map(|rank| 1.0 / (60.0 + rank)).sum::<f64>() as f32;
        assert_eq!(keys_and_scores(fused), [(2, sum(&[2.0, 1.0])), (1, sum(&[1.0, 3.0])), (3, sum(&[2.0]))]);
        let tied = fuse.fuse(all(vec![hit(9, 1.0)], vec![hit(4, 1.0)]));
        assert_eq!(keys_and_scores(tied).iter().map(|(key, _)| *key).collect::<Vec<_>>(), [4, 9]);
    }

    #[test]
    fn weighted_fusion_normalizes_scores() {
        let fuse = fusion(weighted(2.0, 1.0)).unwrap();
        let fused =
            fuse.fuse(all(vec![hit(1, 4.0), hit(2, 3.0), hit(3, 2.0)], vec![hit(3, 100.0), hit(2, 50.0)]));
        assert_eq!(keys_and_scores(fused), [(1, 2.0), (2, 1.5), (3, 1.0)]);
        let same = fuse.fuse(all(vec![hit(1, 4.0), hit(2, 4.0)], vec![]));
        assert_eq!(keys_and_scores(same), [(1, 2.0), (2, 2.0)]);
        let odd = fuse.fuse(all(vec![hit(1, f32::INFINITY), hit(2, f32::NAN), hit(3, 1.0)], vec![]));
        assert!(odd.iter().all(|hit| hit.distance.is_finite()), "{odd:?}");
    }

    /// Two records with equal vector scores: the one with the words comes first, even if its text score is the lowest.
    #[test]
    fn weighted_fusion_prefers_records_with_the_words() {
        for text_weight in [1e-6, 0.1, 1.0, 1e6] {
            let fuse = fusion(weighted(1.0, text_weight)).unwrap();
            let vector = || vec![hit(1, 0.9), hit(2, 0.5), hit(3, 0.5), hit(4, 0.1)];
            let text = vec![hit(1, 7.0), hit(3, 0.01)];
            let ranked = keys_and_scores(fuse.fuse(all(vector(), text)));
            let position = |key| ranked.iter().position(|(other, _)| *other == key);
            assert!(position(3) < position(2), "{text_weight}: {ranked:?}");
            let only = keys_and_scores(fuse.fuse(all(vector(), vec![hit(3, 0.01)])));
            assert!(only.iter().position(|(key, _)| *key == 3) < only.iter().position(|(key, _)| *key == 2));
        }
    }

    #[test]
    fn missing_scores_are_requested_only_from_cut_lists() {
        let (vector, text) = (vec![hit(1, 3.0), hit(2, 2.0), hit(3, 2.0)], vec![hit(9, 5.0), hit(1, 4.0)]);
        let keys = |keys: &[u64]| -> KeysByPartition {
            let keys: BTreeSet<Key> = keys.iter().map(|key| Key::Number(*key)).collect();
            if keys.is_empty() { KeysByPartition::new() } else { [(0, keys)].into() }
        };
        let missing = |count| Candidates::new(vector.clone(), text.clone(), count).missing_scores();
        assert_eq!(missing(4), (keys(&[]), keys(&[])));
        assert_eq!(missing(3), (keys(&[9]), keys(&[])));
        assert_eq!(missing(2), (keys(&[9]), keys(&[2, 3])));
        // Further records may be as near as 2 and 3 and contain the words, so 2 is not ranked yet.
        let mut candidates = Candidates::new(vector, text, 2);
        candidates.add_scores(vec![hit(9, 1.0)], vec![hit(3, 0.5)]);
        let ranked = keys_and_scores(fusion(weighted(1.0, 1.0)).unwrap().fuse(candidates));
        assert_eq!(ranked.iter().map(|(key, _)| *key).collect::<Vec<_>>(), [1, 9, 3]);
    }

    #[test]
    fn invalid_fusion_is_rejected() {
        let error_for = |invalid: v1::Fusion| fusion(invalid).unwrap_err();
        for weight in [f32::NAN, -1.0, f32::INFINITY, 1e9] {
            assert!(
                error_for(weighted(weight, 1.0)).starts_with("fusion.vector_weight: must be 0 to 1000000")
            );
            assert!(error_for(weighted(1.0, weight)).starts_with("fusion.text_weight: must be 0 to 1000000"));
        }
        assert!(error_for(weighted(0.0, 0.0)).contains("so is vector_weight"));
        let ranked = v1::Fusion { kind: 1, ..weighted(1.0, 1.0) };
        assert!(error_for(ranked).contains("is only valid with the kind weighted"));
        assert!(error_for(v1::Fusion { kind: 7, ..Default::default() }).contains("must be 0 to 2, got 7"));
        for candidates in [9, 10_001] {
            let message = error_for(v1::Fusion { candidates, ..Default::default() });
            assert!(message.contains("fusion.candidates: must be 10 to 10000"), "{message}");
        }
        let deep = |depth| Fusion::new(&v1::Fusion::default(), depth).unwrap().candidates;
        assert_eq!((deep(10), deep(10_000)), (100, 100), "the ranking must not depend on the page");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 300,
            failure_persistence: None,
            rng_seed: RngSeed::Fixed(0x6675_7369_6f6e),
            ..ProptestConfig::default()
        })]

        #[test]
        fn rank_fusion_matches_reference(vector in keys(), text in keys()) {
            let list = |keys: &[u64]| keys.iter().zip(0..).map(|(key, n)| hit(*key, -(n as f32))).collect();
            let fused = fusion(v1::Fusion::default()).unwrap().fuse(all(list(&vector), list(&text)));
            let share = |keys: &[u64], key: u64| {
                keys.iter().position(|other| *other == key).map_or(0.0, |position| 1.0 / (61.0 + position as f64))
            };
            let mut expected: Vec<(u64, f32)> = (0..30)
                .filter(|key| vector.contains(key) || text.contains(key))
                .map(|key| (key, (share(&vector, key) + share(&text, key)) as f32))
                .collect();
            expected.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
            prop_assert_eq!(keys_and_scores(fused), expected);
        }
    }

    fn keys() -> impl Strategy<Value = Vec<u64>> {
        Just((0..30).collect::<Vec<u64>>())
            .prop_shuffle()
            .prop_flat_map(|all| (Just(all), 0_usize..30))
            .prop_map(|(mut all, len)| {
                all.truncate(len);
                all
            })
    }
}
