//! The search of one layer: it keeps the `ef` nearest vertices found, and repeatedly expands the nearest
//! unexpanded one.
//!
//! The beam is a sorted array of integers. Each contains a distance, a vertex, and a bit that marks expanded
//! vertices. The array is both the candidate queue and the result; an insertion is a binary search and a
//! short move.
//!
//! **The end** follows from the query. If one of the best vertices is found only deep in the beam, others are
//! probably still missing, and the beam becomes wider.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use flotilla_meter as meter;
use parking_lot::Mutex;

use super::super::neighbor::from_ordered;
use super::layer::Layer;
use super::visited::Visited;

/// A search expands one vertex at a time until this many nearest ones are expanded. While it still moves
/// towards the query, each step makes the other candidates obsolete. This saves 20 % of the distances at
/// recall 0.95 (100,000 x 384, 2026-12).
pub(super) const SINGLE_STEPS: usize = 4;
/// Number of best vertices that determine the end of a search.
const WATCHED: usize = 10;
/// The beam is at least this many times as wide as the depth at which one of them was found.
const DEPTH_FACTOR: usize = 3;
/// Limit of that width, relative to the requested one, and of the additional entries.
const WIDENING_MAX: usize = 3;
const RESERVE_MAX: usize = 512;

/// Combines a vertex and its distance into one sortable integer. The lowest bit marks expanded vertices.
#[inline]
pub(super) fn entry(vertex: u32, distance: u32) -> u64 {
    u64::from(distance) << 32 | u64::from(vertex) << 1
}

/// Returns the vertex and the distance of an entry.
#[inline]
pub(super) fn parts(entry: u64) -> (u32, u32) {
    (entry as u32 >> 1, (entry >> 32) as u32)
}

/// The distances of the `k`-th and the last candidate of a search. Each is infinite until there are that many
/// candidates.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Nearer vertices change the result.
    pub(super) result: f32,
    /// Nearer vertices become candidates.
    pub(super) beam: f32,
}

/// The number of results of a search, and of the candidates that it keeps.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BeamSize {
    pub(super) k: usize,
    pub(super) width: usize,
}

/// The nearest vertices found so far, nearest first. Those beyond `width` are a reserve for its growth.
#[derive(Debug, Default)]
pub(super) struct Beam {
    entries: Vec<u64>,
    size: BeamSize,
    /// All entries before this one are expanded.
    cursor: usize,
    /// The furthest position at which a vertex was expanded, from 1.
    depth: usize,
    width_max: usize,
}

impl Beam {
    pub(super) fn start(&mut self, size: BeamSize) {
        self.entries.clear();
        self.size = size;
        self.cursor = 0;
        self.depth = 0;
        // Builds need all their candidates alike.
        self.width_max = if size.k < size.width {
            (size.width * WIDENING_MAX).min(size.width + RESERVE_MAX)
        } else {
            size.width
        };
    }

    #[inline]
    pub(super) fn offer(&mut self, vertex: u32, distance: u32) {
        let new = entry(vertex, distance);
        if self.entries.len() < self.width_max {
            self.entries.push(new);
        } else {
            match self.entries.last_mut() {
                Some(last) if new < *last => *last = new,
                _ => return,
            }
        }
        let end = self.entries.len() - 1;
        let i = self.entries[..end].partition_point(|other| *other < new);
        self.entries.copy_within(i..end, i + 1);
        self.entries[i] = new;
        self.cursor = self.cursor.min(i);
        if i < WATCHED.min(self.size.k) {
            self.size.width = (DEPTH_FACTOR * self.depth).clamp(self.size.width, self.width_max);
        }
    }

    #[inline]
    pub(super) fn bounds(&self) -> Bounds {
        let [result, beam] = [self.size.k, self.size.width].map(|count| {
            self.entries
                .get(count.wrapping_sub(1))
                .map_or(f32::INFINITY, |entry| from_ordered(parts(*entry).1))
        });
        Bounds { result, beam }
    }

    /// Whether [`Beam::offer`] would keep this entry.
    #[inline]
    pub(super) fn has_room_for(&self, entry: u64) -> bool {
        self.entries.get(self.width_max.wrapping_sub(1)).is_none_or(|last| entry < *last)
    }

    /// Notes that a filtered search expands this entry. Returns false if it is beyond the width.
    #[inline]
    pub(super) fn advance_to(&mut self, entry: u64) -> bool {
        let depth = self.entries.partition_point(|other| *other < entry) + 1;
        self.depth = self.depth.max(depth.min(self.size.width));
        depth <= self.size.width
    }

    /// Each insertion of a step moves a part of the beam.
    #[inline]
    pub(super) fn charge_step(&self) {
        meter::charge(500 + self.entries.len());
    }

    /// Returns the nearest unexpanded vertex and marks it as expanded.
    #[inline]
    fn next(&mut self) -> Option<u32> {
        let end = self.entries.len().min(self.size.width);
        let rest = self.entries.get_mut(self.cursor..end)?;
        let i = rest.iter().position(|entry| entry & 1 == 0)?;
        rest[i] |= 1;
        self.cursor += i + 1;
        self.depth = self.depth.max(self.cursor);
        Some(parts(rest[i]).0)
    }

    /// Returns the vertices that the following calls of [`Beam::next`] would return.
    #[inline]
    pub(super) fn ahead(&self) -> impl Iterator<Item = u32> + '_ {
        let rest = self.entries.get(self.cursor..self.entries.len().min(self.size.width)).unwrap_or_default();
        rest.iter().filter(|entry| **entry & 1 == 0).map(|entry| parts(*entry).0)
    }

    /// Returns vertices and their distances, nearest first.
    pub(super) fn found(&self) -> impl Iterator<Item = (u32, u32)> + '_ {
        self.entries.iter().take(self.size.width).map(|entry| parts(*entry))
    }
}

/// Buffers of a search, reused for the next one.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    pub(super) visited: Visited,
    pub(super) beam: Beam,
    /// The vertices where the search starts, with their distances.
    pub(super) starts: Vec<(u32, u32)>,
    /// The vertices that are being expanded.
    pub(super) expanding: Vec<u32>,
    /// The vertices that this expansion visits for the first time.
    pub(super) fresh: Vec<u32>,
    /// Filtered search: vertices to expand, nearest first. The beam then contains only accepted ones.
    pub(super) candidates: BinaryHeap<Reverse<u64>>,
}

impl Scratch {
    /// Starts a search of `layer`, with the parameters of [`Scratch::search_layer`].
    #[inline]
    pub(super) fn start(&mut self, layer: &impl Layer, size: BeamSize, excluded: &[u32]) {
        self.visited.start(layer.len());
        excluded.iter().for_each(|vertex| _ = self.visited.first(*vertex));
        self.beam.start(size);
        // Sorted entries need no insertions in the middle of the beam.
        self.starts.sort_unstable_by_key(|(vertex, distance)| entry(*vertex, *distance));
        for (vertex, distance) in &self.starts {
            if self.visited.first(*vertex) {
                self.beam.offer(*vertex, *distance);
            }
        }
    }

    /// Stores up to `count` of the nearest unexpanded vertices in `expanding`.
    #[inline]
    pub(super) fn select_vertices(&mut self, count: usize) {
        self.beam.charge_step();
        let count = if self.beam.cursor < SINGLE_STEPS { 1 } else { count };
        self.expanding.clear();
        while self.expanding.len() < count
            && let Some(vertex) = self.beam.next()
        {
            self.expanding.push(vertex);
        }
    }
}

/// Buffers of finished searches, for reuse. It contains at most [`ScratchPool::KEPT_MAX`], and no more than
/// the highest number of parallel searches. Each has one bit per row, plus the candidates.
#[derive(Debug, Default)]
pub(super) struct ScratchPool(Mutex<Vec<Scratch>>);

impl ScratchPool {
    const KEPT_MAX: usize = 16;

    pub(super) fn take(&self) -> Scratch {
        self.0.lock().pop().unwrap_or_default()
    }

    pub(super) fn put_back(&self, scratch: Scratch) {
        let mut pool = self.0.lock();
        if pool.len() < Self::KEPT_MAX {
            pool.push(scratch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_nearest_and_expands_each_once() {
        let mut beam = Beam::default();
        beam.start(BeamSize { k: 3, width: 3 });
        for (vertex, distance) in [(7, 50), (1, 40), (2, 90), (3, 60), (4, 95)] {
            beam.offer(vertex, distance);
        }
        assert_eq!(beam.found().collect::<Vec<_>>(), [(1, 40), (7, 50), (3, 60)]);
        assert_eq!(beam.ahead().collect::<Vec<_>>(), [1, 7, 3]);
        assert_eq!((beam.next(), beam.next()), (Some(1), Some(7)));
        beam.offer(9, 10);
        assert_eq!((beam.next(), beam.next()), (Some(9), None), "3 was replaced; 1 and 7 are expanded");
        assert_eq!(beam.found().map(|x| x.0).collect::<Vec<_>>(), [9, 1, 7]);
    }

    #[test]
    fn late_hit_widens_the_beam_up_to_its_limit() {
        for (depth, distance, width) in [(2, 0, 6), (4, 0, 12), (6, 0, 18), (6, 15, 6)] {
            for is_filtered in [false, true] {
                let mut beam = Beam::default();
                beam.start(BeamSize { k: 1, width: 6 });
                (1..30).for_each(|vertex| beam.offer(vertex, 10 * vertex));
                for vertex in 1..=depth {
                    assert!(if is_filtered {
                        beam.advance_to(entry(vertex, 10 * vertex))
                    } else {
                        beam.next().is_some()
                    });
                }
                beam.offer(0, distance);
                assert_eq!(beam.found().count(), width);
            }
        }
    }

    #[test]
    fn beam_of_width_zero_is_empty() {
        let mut beam = Beam::default();
        beam.start(BeamSize::default());
        beam.offer(1, 1);
        assert_eq!(beam.next(), None);
    }
}
