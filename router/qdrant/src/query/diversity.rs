//! Maximal marginal relevance (Carbonell and Goldstein, 1998): selects points that are similar to the query, but not to each other.

use std::collections::BTreeMap;

use flotilla_model::cancellation;
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::Distance;
use serde::Deserialize;

use super::candidate::Candidate;
use super::similarity::{normalize, similarity, similarity_of_score};
use crate::failure::Failure;

/// Maximum number of candidates. The query reads the vectors of all of them.
pub(super) const CANDIDATES_MAX: usize = 1_000;
const DIVERSITY_DEFAULT: f32 = 0.5;

/// The parameters of the selection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
pub(super) struct Diversity {
    /// From 0 (only the similarity to the query counts) to 1.
    diversity: Option<f32>,
    candidates_limit: Option<usize>,
}

impl Diversity {
    /// Returns the number of candidates for a result with `wanted` points.
    ///
    /// # Errors
    /// A parameter is out of range.
    pub(super) fn candidates(&self, wanted: usize) -> Result<usize, Failure> {
        if let Some(diversity) = self.diversity.filter(|diversity| !(0.0..=1.0).contains(diversity)) {
            let reason = format!("value {diversity} invalid, must be from 0 to 1");
            return Err(Failure::invalid("query.mmr.diversity", reason));
        }
        match self.candidates_limit.unwrap_or(wanted) {
            count @ 0..=CANDIDATES_MAX => Ok(count),
            count => {
                let reason = format!("value {count} invalid, must be at most {CANDIDATES_MAX}");
                Err(Failure::invalid("query.mmr.candidates_limit", reason))
            }
        }
    }

    /// Selects `wanted` candidates. Each has the score of its similarity to the query. Leaves out candidates without a vector.
    /// Returns fewer candidates after a cancellation.
    pub(super) fn select(
        &self,
        distance: Distance,
        candidates: Vec<Candidate>,
        mut vectors: BTreeMap<Key, Vector>,
        wanted: usize,
    ) -> Vec<Candidate> {
        let diversity = self.diversity.unwrap_or(DIVERSITY_DEFAULT);
        let with_vector = |candidate: Candidate| {
            let mut vector = vectors.remove(&candidate.key)?;
            normalize(distance, &mut vector);
            let relevance = similarity_of_score(distance, candidate.score);
            Some(RemainingCandidate { candidate, vector, relevance, redundancy: 0.0 })
        };
        let mut remaining: Vec<RemainingCandidate> = candidates.into_iter().filter_map(with_vector).collect();
        let mut selected = Vec::with_capacity(wanted.min(remaining.len()));
        while selected.len() < wanted && !remaining.is_empty() {
            let is_first = selected.is_empty();
            let score = |index: usize| {
                let RemainingCandidate { relevance, redundancy, .. } = &remaining[index];
                if is_first { *relevance } else { (1.0 - diversity) * relevance - diversity * redundancy }
            };
            let best = (1..remaining.len())
                .fold(0, |best, index| if score(index) > score(best) { index } else { best });
            let chosen = remaining.remove(best);
            for other in &mut remaining {
                if cancellation::is_requested() {
                    return selected;
                }
                let similarity = similarity(distance, &other.vector, &chosen.vector);
                other.redundancy = if is_first { similarity } else { other.redundancy.max(similarity) };
            }
            selected.push(chosen.candidate);
        }
        selected
    }
}

/// A candidate that is not selected yet.
struct RemainingCandidate {
    candidate: Candidate,
    vector: Vector,
    /// The similarity to the query.
    relevance: f32,
    /// The largest similarity to a selected candidate.
    redundancy: f32,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected selections are those of Qdrant's engine.
    #[test]
    fn selected_points_differ_from_each_other() {
        let vectors = [[0.0, 0.0], [1.0, 0.0], [1.0, 1.0], [4.0, 0.0], [4.0, 3.0], [0.0, 6.0]];
        let distance = |[x, y]: [f32; 2]| (x - 0.9).hypot(y - 0.2);
        let candidates = || {
            let candidate = |(version, vector): (u64, [f32; 2])| Candidate {
                key: version.into(),
                score: distance(vector),
                version,
            };
            let mut candidates: Vec<Candidate> = (1..).zip(vectors).map(candidate).collect();
            candidates.sort_by(|a, b| a.score.total_cmp(&b.score));
            candidates
        };
        let by_key = || -> BTreeMap<Key, Vector> {
            (1..).zip(vectors).map(|(key, vector)| (Key::Number(key), vector.to_vec().into())).collect()
        };
        let selected = |diversity: Diversity, wanted| -> Vec<u64> {
            let selected = diversity.select(Distance::Euclidean, candidates(), by_key(), wanted);
            selected.into_iter().map(|candidate| candidate.version).collect()
        };
        for (diversity, expected) in [
            (0.1, [2, 3, 1, 4, 5, 6]),
            (0.3, [2, 3, 1, 4, 5, 6]),
            (0.5, [2, 6, 5, 3, 1, 4]),
            (0.8, [2, 6, 5, 4, 3, 1]),
        ] {
            let parameters = Diversity { diversity: Some(diversity), candidates_limit: None };
            assert_eq!(selected(parameters, 6), expected, "{diversity}");
            assert_eq!(selected(parameters, 2), expected[..2], "{diversity}");
        }
        assert_eq!(selected(Diversity::default(), 9), [2, 6, 5, 3, 1, 4]);
    }

    #[test]
    fn parameters_out_of_range_are_named() {
        let with = |diversity, candidates_limit| Diversity { diversity, candidates_limit };
        assert_eq!(with(None, None).candidates(7), Ok(7));
        assert_eq!(with(Some(1.0), Some(1_000)).candidates(7), Ok(1_000));
        for (parameters, wanted, text) in [
            (with(Some(1.5), None), 7, "query.mmr.diversity: value 1.5 invalid"),
            (
                with(None, Some(1_001)),
                7,
                "query.mmr.candidates_limit: value 1001 invalid, must be at most 1000",
            ),
            (with(None, None), 5_000, "query.mmr.candidates_limit: value 5000 invalid"),
        ] {
            let failure = parameters.candidates(wanted).unwrap_err();
            assert!(failure.text.contains(text), "{failure:?}");
        }
    }
}
