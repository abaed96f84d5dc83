//! The neighbors of a record that searches once for each of its passages. They are the hits of all these
//! searches, each at its largest distance.

use std::collections::HashMap;

use crate::nodes::merge::CandidateHit;

#[derive(Clone, Debug, Default)]
pub(super) struct CommonHits {
    /// Nearest first. `None` before the first search.
    hits: Option<Vec<CandidateHit>>,
    /// The limit of a search may have excluded records from this distance on.
    unknown_from: Option<f32>,
}

impl CommonHits {
    /// Whether a further search can change the result.
    pub(super) fn is_open(&self) -> bool {
        self.hits.as_ref().is_none_or(|hits| !hits.is_empty())
    }

    /// Adds the hits of a search. `cut_at` is the distance at which it has reached its limit.
    pub(super) fn add(&mut self, found: Vec<CandidateHit>, mut cut_at: Option<f32>) {
        if let Some(hits) = &mut self.hits {
            flotilla_meter::charge(100 * (found.len() + hits.len()));
            let distances: HashMap<_, _> = found.iter().map(|hit| (&hit.key, hit.distance)).collect();
            let count = hits.len();
            hits.retain_mut(|hit| {
                distances.get(&hit.key).inspect(|other| hit.distance = hit.distance.max(**other)).is_some()
            });
            hits.sort_by(|a, b| a.distance.total_cmp(&b.distance).then_with(|| a.key.cmp(&b.key)));
            cut_at.take_if(|_| hits.len() == count);
        } else {
            self.hits = Some(found);
        }
        self.unknown_from = self.unknown_from.into_iter().chain(cut_at).reduce(f32::min);
    }

    /// Returns the `limit` nearest, or all. `None` if that needs searches with a higher limit.
    pub(super) fn finish(self, limit: Option<usize>) -> Option<Vec<CandidateHit>> {
        let mut hits = self.hits.unwrap_or_default();
        hits.truncate(limit.unwrap_or(usize::MAX));
        let last = hits.last().filter(|_| Some(hits.len()) == limit);
        let is_known = |from: f32| last.is_some_and(|last| last.distance <= from || from.is_nan());
        self.unknown_from.is_none_or(is_known).then_some(hits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        /// Distances from 6 on miss the threshold.
        #[test]
        fn result_equals_that_of_complete_searches(
            passages in proptest::collection::vec(proptest::collection::vec(0..9_u8, 12), 1..4),
            limit in proptest::option::of(1..4_usize),
        ) {
            let search = |distances: &[u8], count: usize| {
                let mut near: Vec<_> = distances.iter().zip(0_u64..).filter(|(far, _)| **far < 6).collect();
                near.sort_unstable();
                let hit = |(far, key): (&u8, u64)| {
                    CandidateHit { key: key.into(), distance: f32::from(*far), version: 0, source: 0 }
                };
                near.into_iter().take(count).map(hit).collect::<Vec<_>>()
            };
            let distances = |hits: &[CandidateHit]| hits.iter().map(|hit| hit.distance).collect::<Vec<_>>();
            let largest: Vec<u8> = (0..12).map(|key| passages.iter().map(|all| all[key]).max().unwrap()).collect();
            let expected = search(&largest, limit.unwrap_or(12));
            for count in 4..=13 {
                let mut common = CommonHits::default();
                for found in passages.iter().map(|passage| search(passage, count)) {
                    let cut_at = found.get(count - 1).map(|hit| hit.distance);
                    common.add(found, cut_at);
                }
                match common.finish(limit) {
                    Some(hits) if limit.is_some() => assert_eq!(distances(&hits), distances(&expected)),
                    Some(hits) => assert_eq!(hits, expected),
                    None => assert!(count < 13 && (passages.len() > 1 || limit.is_none())),
                }
            }
        }
    }
}
