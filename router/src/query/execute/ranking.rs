//! A ranking that all pages of a query share, although each page is a request of its own.
//!
//! A search for more hits can rank the first ones differently. So the ranking consists of parts: the first
//! one contains the hits of a search for few hits, and each further one appends the new hits of a search for
//! [`GROWTH`] times as many. A page uses as many parts as it needs, and they do not depend on the page.

use std::collections::BTreeSet;

use flotilla_meter as meter;
use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::query::Candidate;
use flotilla_model::record::Key;

/// Factor by which the number of hits grows from one part of the ranking to the next.
const GROWTH: usize = 4;

/// Returns the number of hits to search for the part after one with `count` hits.
pub(super) fn next_count(count: usize) -> usize {
    count.saturating_mul(GROWTH).min(LIMIT_MAX as usize)
}

/// The ranking of a query, from its first hit on.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    hits: Vec<Candidate>,
    keys: BTreeSet<Key>,
}

impl Ranking {
    /// Appends the hits that the ranking does not contain yet, up to a total of `len_max`.
    pub(super) fn append(&mut self, hits: Vec<Candidate>, len_max: usize) {
        for hit in hits {
            if self.hits.len() >= len_max {
                break;
            }
            meter::charge(100);
            if self.keys.insert(hit.key.clone()) {
                self.hits.push(hit);
            }
        }
    }

    /// Number of hits.
    pub(super) fn len(&self) -> usize {
        self.hits.len()
    }

    /// Returns the hits. The first hits of a part can be nearer than the last ones of the previous part.
    pub(super) fn into_hits(self) -> Vec<Candidate> {
        self.hits
    }

    /// Returns the hits with scores that never increase: a hit has at most the score of those before it.
    pub(super) fn into_sorted_hits(mut self) -> Vec<Candidate> {
        let mut lowest = f64::INFINITY;
        for hit in &mut self.hits {
            lowest = lowest.min(hit.score);
            hit.score = lowest;
        }
        self.hits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hits(list: &[(u64, f64)]) -> Vec<Candidate> {
        let hit = |(key, distance): &(u64, f64)| Candidate {
            key: Key::Number(*key),
            score: -*distance,
            version: 1,
            partition: 0,
        };
        list.iter().map(hit).collect()
    }

    #[test]
    fn ranking_never_repeats_a_hit() {
        let ranking = || {
            let mut ranking = Ranking::default();
            ranking.append(hits(&[(1, 0.1), (2, 0.5), (3, 0.6)]), 2);
            ranking.append(hits(&[(4, 0.2), (2, 0.5), (3, 0.7)]), usize::MAX);
            ranking
        };
        assert_eq!(ranking().len(), 4);
        assert_eq!(ranking().into_hits(), hits(&[(1, 0.1), (2, 0.5), (4, 0.2), (3, 0.7)]));
        assert_eq!(ranking().into_sorted_hits(), hits(&[(1, 0.1), (2, 0.5), (4, 0.5), (3, 0.7)]));
        assert_eq!([1, 100, 5_000].map(next_count), [4, 400, 10_000]);
    }
}
