//! The search of one layer: it keeps the `ef` nearest vertices found, and repeatedly expands the nearest
//! unexpanded one.
//!
//! The beam is a sorted array of integers. Each contains a distance, a vertex, and a bit that marks expanded
//! vertices. The array is both the candidate queue and the result; an insertion is a binary search and a
//! short move.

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

/// Combines a vertex and its distance into one sortable integer. The lowest bit marks expanded vertices.
#[inline]
fn entry(vertex: u32, distance: u32) -> u64 {
    u64::from(distance) << 32 | u64::from(vertex) << 1
}

/// Returns the vertex and the distance of an entry.
#[inline]
fn parts(entry: u64) -> (u32, u32) {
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

/// The nearest vertices found so far, nearest first, at most `width`.
#[derive(Debug, Default)]
pub(super) struct Beam {
    entries: Vec<u64>,
    size: BeamSize,
    /// All entries before this one are expanded.
    cursor: usize,
}

impl Beam {
    fn start(&mut self, size: BeamSize) {
        self.entries.clear();
        self.size = size;
        self.cursor = 0;
    }

    #[inline]
    pub(super) fn offer(&mut self, vertex: u32, distance: u32) {
        let new = entry(vertex, distance);
        if self.entries.len() < self.size.width {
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

    /// Returns the nearest unexpanded vertex and marks it as expanded.
    #[inline]
    fn next(&mut self) -> Option<u32> {
        let rest = self.entries.get_mut(self.cursor..)?;
        let i = rest.iter().position(|entry| entry & 1 == 0)?;
        rest[i] |= 1;
        self.cursor += i + 1;
        Some(parts(rest[i]).0)
    }

    /// Returns the vertices that the following calls of [`Beam::next`] would return.
    #[inline]
    pub(super) fn ahead(&self) -> impl Iterator<Item = u32> + '_ {
        let rest = self.entries.get(self.cursor..).unwrap_or_default();
        rest.iter().filter(|entry| **entry & 1 == 0).map(|entry| parts(*entry).0)
    }

    /// Returns vertices and their distances, nearest first.
    pub(super) fn found(&self) -> impl Iterator<Item = (u32, u32)> + '_ {
        self.entries.iter().map(|entry| parts(*entry))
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
    /// Filtered search: vertices to expand, nearest first.
    pub(super) candidates: BinaryHeap<Reverse<u64>>,
    /// Filtered search: accepted rows, furthest first.
    pub(super) accepted: BinaryHeap<u64>,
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
        // Each insertion of the step moves a part of the beam.
        meter::charge(500 + self.beam.entries.len());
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
/// the highest number of parallel searches. Each has one bit per row, plus the heaps.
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
        beam.start(BeamSize { k: 1, width: 3 });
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
    fn beam_of_width_zero_is_empty() {
        let mut beam = Beam::default();
        beam.start(BeamSize::default());
        beam.offer(1, 1);
        assert_eq!(beam.next(), None);
    }
}
