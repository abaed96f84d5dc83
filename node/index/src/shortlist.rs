//! Re-ranking by error bounds.
//!
//! Quantized codes give an estimate of each distance and a bound of its error. A row can only be among the
//! `k` nearest if its lower bound does not exceed the upper bounds of `k` other rows. So accurate codes leave
//! few more than `k` rows to re-rank with their full vectors, and codes that are too coarse for the data
//! leave many. The result is correct in both cases.

use std::ops::RangeInclusive;

use flotilla_meter as meter;

use super::neighbor::to_ordered;
use super::{Neighbor, Stats, TopK, VectorQuery};
use crate::metered;

/// Number of candidates at which the first ones are checked against the current bound.
const COMPACTION_MIN: usize = 256;
/// Maximum number of rows in the second round of reads. It doubles with each round, up to [`ROUND_ROWS_MAX`].
const ROUND_ROWS_MIN: usize = 16;
/// The first round reads this many further rows, and twice `k`, if it waits for another machine.
const REMOTE_ROWS: usize = 44;
/// Limits the memory for vectors that are read from disk.
const ROUND_ROWS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug)]
struct ShortlistEntry {
    row: u32,
    estimate: f32,
    /// Negative infinity if the estimate or its error is NaN.
    lower_bound: f32,
}

/// The rows that may be among the `k` nearest, according to their estimated distances.
#[derive(Clone, Debug)]
pub struct Shortlist {
    upper_bounds: TopK,
    distance_max: f32,
    candidates: Vec<ShortlistEntry>,
    /// Number of candidates at which those beyond the bound are removed.
    compaction_len: usize,
    has_remote_rows: bool,
}

impl Shortlist {
    /// Creates a list for `k` results. For a fixed number of rows to re-rank, `k` must be at least that
    /// number.
    pub fn new(k: usize) -> Shortlist {
        Shortlist {
            upper_bounds: TopK::new(k),
            distance_max: f32::INFINITY,
            candidates: Vec::with_capacity(COMPACTION_MIN / 4),
            compaction_len: COMPACTION_MIN,
            has_remote_rows: false,
        }
    }

    /// Skips rows that are further than `distance_max`, for example because other segments contain enough
    /// nearer rows. The result may still contain some of them.
    #[must_use]
    pub fn with_distance_max(self, distance_max: f32) -> Shortlist {
        Shortlist { distance_max: distance_max.min(f32::INFINITY), ..self }
    }

    /// Enlarges the first round of [`Shortlist::finish`], so that it is usually the only one.
    pub(crate) fn expect_remote_rows(&mut self) {
        self.has_remote_rows = true;
    }

    /// Returns the `k`-th smallest upper bound so far, or the maximum distance if that is smaller. Never NaN.
    #[inline]
    pub fn bound(&self) -> f32 {
        self.upper_bounds.bound().min(self.distance_max)
    }

    /// Adds a row whose distance is within `error` of `estimate`, unless it is too far. Each row may be
    /// offered once.
    #[inline]
    pub fn offer(&mut self, row: u32, estimate: f32, error: f32) {
        let error = error.abs();
        let lower_bound = (estimate - error).max(f32::NEG_INFINITY);
        if lower_bound <= self.bound() {
            self.insert(ShortlistEntry { row, estimate, lower_bound }, estimate + error);
        }
    }

    /// Like [`Shortlist::offer`], for a row with a distance in this range.
    #[inline]
    pub(crate) fn offer_range(&mut self, row: u32, distances: RangeInclusive<f32>) {
        let (lower_bound, upper_bound) = distances.into_inner();
        let lower_bound = lower_bound.max(f32::NEG_INFINITY);
        if lower_bound <= self.bound() {
            self.insert(
                ShortlistEntry { row, estimate: lower_bound.midpoint(upper_bound), lower_bound },
                upper_bound,
            );
        }
    }

    /// Returns at most twice the number of rows that the bound does not exclude, or a few hundred.
    pub(crate) fn candidate_count(&self) -> usize {
        self.candidates.len()
    }

    fn insert(&mut self, candidate: ShortlistEntry, upper_bound: f32) {
        // An estimate that overflowed must not exclude other rows.
        if upper_bound.is_finite() {
            self.upper_bounds.push(Neighbor { row: candidate.row, distance: upper_bound });
        }
        self.candidates.push(candidate);
        if self.candidates.len() >= self.compaction_len {
            self.compact();
        }
    }

    fn compact(&mut self) {
        meter::charge(20 * self.candidates.len());
        let bound = self.bound();
        self.candidates.retain(|candidate| candidate.lower_bound <= bound);
        self.compaction_len = COMPACTION_MIN.max(2 * self.candidates.len());
    }

    /// Returns the `k` nearest rows by their full vectors, nearest first. It reads the vectors in few rounds,
    /// because each round may wait for a disk. With a `rerank_count`, it reads only that many rows, those
    /// with the best estimates.
    pub fn finish(
        self,
        query: &VectorQuery<'_>,
        rerank_count: Option<usize>,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        self.finish_with(rerank_count, &mut |rows, top| query.rescore_into(rows, 0, top, stats))
    }

    /// Like [`Shortlist::finish`], with a function that adds rows and their true distances to a heap.
    pub(crate) fn finish_with(
        mut self,
        rerank_count: Option<usize>,
        rescore: &mut dyn FnMut(&mut [u32], &mut TopK),
    ) -> Vec<Neighbor> {
        self.compact();
        let k = self.upper_bounds.k();
        let first_len =
            if self.has_remote_rows { k.saturating_mul(2).saturating_add(REMOTE_ROWS) } else { k };
        let first_len = rerank_count.unwrap_or(first_len).min(self.candidates.len());
        if first_len < self.candidates.len() {
            self.candidates.select_nth_unstable_by_key(first_len, |candidate| {
                (to_ordered(candidate.estimate), candidate.row)
            });
        }
        let (first, rest) = self.candidates.split_at(first_len);
        // The best estimates are read first: their true distances exclude more rows than the upper bounds.
        let mut top = TopK::new(k);
        let mut rows: Vec<u32> = first.iter().map(|candidate| candidate.row).collect();
        rescore(&mut rows, &mut top);
        if rerank_count.is_some() {
            return top.into_sorted();
        }
        let mut rest = rest.to_vec();
        rest.retain(|candidate| candidate.lower_bound <= top.bound().min(f32::INFINITY));
        let order = |candidate: &ShortlistEntry| (to_ordered(candidate.lower_bound), candidate.row);
        rest.sort_unstable_by(|a, b| metered::compare(&order(a), &order(b)));
        let mut rest = rest.iter();
        let mut round_len = k.clamp(ROUND_ROWS_MIN, ROUND_ROWS_MAX);
        loop {
            // The lower bounds ascend and the bound never rises, so one excluded row excludes all later ones.
            let bound = top.bound().min(self.distance_max);
            let round = rest.by_ref().take(round_len).take_while(|candidate| candidate.lower_bound <= bound);
            rows.clear();
            rows.extend(round.map(|candidate| candidate.row));
            if rows.is_empty() {
                return top.into_sorted();
            }
            rescore(&mut rows, &mut top);
            round_len = ROUND_ROWS_MAX.min(2 * round_len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Distance;
    use crate::test_vectors::{SeededRandom, clustered};

    /// Offers 2,000 rows with estimates that are wrong by up to `error`. Returns whether the 10 nearest are
    /// found, and the number of vectors read.
    fn rerank(mut shortlist: Shortlist, error: f32, rerank_count: Option<usize>) -> (bool, u64) {
        let sample = clustered(3, 2_000, 8, 4);
        let query = VectorQuery::new(sample.rows(), Distance::Euclidean, &[0.3; 8]);
        let mut random = SeededRandom::new(1);
        for row in 0..2_000 {
            let distance = query.distance.between(query.vector, query.rows.row(row));
            shortlist.offer(row, distance + 0.99 * error * random.signed(), error);
        }
        let mut stats = Stats::default();
        let rows = |found: Vec<Neighbor>| found.iter().map(|neighbor| neighbor.row).collect::<Vec<_>>();
        let found = shortlist.finish(&query, rerank_count, &mut stats);
        (rows(found) == rows(query.exact(10)), stats.distances)
    }

    #[test]
    fn errors_determine_the_number_of_reads() {
        let results = [0.0, 0.05, 0.5, 1e6, f32::NAN].map(|error| rerank(Shortlist::new(10), error, None));
        assert!(results.iter().all(|(is_exact, _)| *is_exact), "{results:?}");
        let [exact, fine, coarse, useless, invalid] = results.map(|(_, reads)| reads);
        assert_eq!((exact, useless, invalid), (10, 2_000, 2_000));
        assert!(exact < fine && fine < 100 && fine < coarse && coarse < useless, "{results:?}");
    }

    #[test]
    fn rerank_count_and_maximum_distance_limit_the_reads() {
        assert_eq!(rerank(Shortlist::new(10), 1e6, Some(10)), (false, 10));
        assert_eq!(rerank(Shortlist::new(10).with_distance_max(-1.0), 0.05, None), (false, 0));
        assert_eq!(rerank(Shortlist::new(10).with_distance_max(f32::NAN), 0.0, None), (true, 10));
        assert_eq!(rerank(Shortlist::new(0), 0.05, None), (false, 0));
    }
}
