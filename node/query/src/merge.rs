//! Merges the results of all segments by distance, then by key.

use std::cmp::Ordering;

use flotilla_index::{Neighbor, metered};
use flotilla_meter as meter;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_storage::{Fault, SegmentView};
use rustc_hash::FxHashSet;

/// A hit without its payload. Sorted by distance (NaN last, -0 equals 0), then by key; the other fields are
/// not compared.
#[derive(Clone, Debug)]
pub struct PartialHit {
    /// The key of the record.
    pub key: Key,
    /// Distance from the query; smaller is nearer.
    pub distance: f32,
    /// The version of the record.
    pub version: LogIndex,
    /// Index of the record's segment in the view.
    pub segment: usize,
    /// Row number of the record in the segment.
    pub row: u32,
}

impl Ord for PartialHit {
    fn cmp(&self, other: &PartialHit) -> Ordering {
        by_distance(self.distance, other.distance).then_with(|| self.key.cmp(&other.key))
    }
}

impl PartialOrd for PartialHit {
    fn partial_cmp(&self, other: &PartialHit) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PartialHit {
    fn eq(&self, other: &PartialHit) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for PartialHit {}

/// Compares distances: NaN is greater than any number, -0 equals 0.
pub(super) fn by_distance(a: f32, b: f32) -> Ordering {
    a.partial_cmp(&b).unwrap_or_else(|| a.is_nan().cmp(&b.is_nan()))
}

/// Collects the neighbours found in all segments.
pub(super) struct Merge {
    limit: usize,
    max_distance: Option<f32>,
    found: Vec<(usize, Neighbor)>,
}

impl Merge {
    /// Creates a merge that keeps the `limit` nearest neighbours up to `max_distance`.
    pub(super) fn new(limit: usize, max_distance: Option<f32>) -> Merge {
        Merge { limit, max_distance, found: vec![] }
    }

    /// Returns the distance from which on further neighbours cannot be among the hits.
    pub(super) fn bound(&self) -> Option<f32> {
        let is_full = self.found.len() >= self.limit;
        let farthest =
            self.found.iter().map(|(_, neighbor)| neighbor.distance).max_by(|a, b| by_distance(*a, *b));
        [self.max_distance, farthest.filter(|_| is_full)]
            .into_iter()
            .flatten()
            .min_by(|a, b| by_distance(*a, *b))
    }

    pub(super) fn add(&mut self, segment: usize, neighbors: Vec<Neighbor>) {
        let near_enough = neighbors
            .into_iter()
            .filter(|neighbor| self.max_distance.is_none_or(|farthest| neighbor.distance <= farthest));
        self.found.extend(near_enough.map(|neighbor| (segment, neighbor)));
        self.prune();
    }

    /// Adds the neighbours that a repeated search of a segment found.
    pub(super) fn add_again(&mut self, segment: usize, neighbors: Vec<Neighbor>) {
        let known: FxHashSet<u32> = self.rows_of(segment).collect();
        self.add(segment, neighbors.into_iter().filter(|neighbor| !known.contains(&neighbor.row)).collect());
    }

    /// Returns the number of hits in a segment so far.
    pub(super) fn hits_in(&self, segment: usize) -> usize {
        self.rows_of(segment).count()
    }

    fn rows_of(&self, segment: usize) -> impl Iterator<Item = u32> + '_ {
        self.found.iter().filter(move |(other, _)| *other == segment).map(|(_, neighbor)| neighbor.row)
    }

    /// Removes neighbours that are further than the last hit. Keeps all ties with it, because only `finish`
    /// reads the keys.
    fn prune(&mut self) {
        if self.found.len() <= self.limit {
            return;
        }
        meter::charge(30 * self.found.len());
        self.found.sort_by(|(_, a), (_, b)| by_distance(a.distance, b.distance));
        if let Some((_, last)) = self.limit.checked_sub(1).and_then(|last| self.found.get(last)) {
            let bound = last.distance;
            let end = self.found.partition_point(|(_, n)| by_distance(n.distance, bound).is_le());
            self.found.truncate(end);
        }
    }

    /// Returns the hits, except for the `excluded` records. Reads the keys only of the remaining candidates.
    pub(super) fn finish(
        self,
        segments: &[&dyn SegmentView],
        excluded: &[Key],
    ) -> Result<Vec<PartialHit>, Fault> {
        let mut hits = Vec::with_capacity(self.found.len());
        for (segment, Neighbor { row, distance }) in self.found {
            meter::charge(5 * excluded.len());
            let view = segments[segment];
            let key = view.key(row)?;
            let version = view.version(row);
            if !excluded.contains(&key) {
                hits.push(PartialHit { key, distance, version, segment, row });
            }
        }
        metered::sort(&mut hits);
        hits.truncate(self.limit.saturating_sub(excluded.len()));
        Ok(hits)
    }
}
