//! The distances of a query to the vertices of a graph, and the traversals of layers that use them.

use flotilla_meter as meter;

use super::super::distance::Kernel;
use super::super::distance::prefetch::prefetch;
use super::super::neighbor::to_ordered;
use super::super::{Distance, Rows};
use super::beam::{BeamSize, Bounds, Scratch};
use super::format::Graph;
use super::layer::Layer;
use super::visited::Visited;

/// Cache lines of a row to prefetch; the hardware prefetcher loads the rest. Of 2, 6, 8, 12 and 24 lines (a
/// whole row of 384 dims), 24 was 10 % slower and the others were equal (2026-11, AVX2).
const LINES_AHEAD: usize = 8;
/// Maximum number of vertices of an upper layer that a search scans, for each candidate of its beam.
const SCANNED_PER_CANDIDATE: usize = 4;

/// The distances from the query of a search to rows, as integers with the same order.
pub(super) trait QueryDistance: Sized {
    /// Returns the distance to a row.
    fn one(&mut self, row: u32) -> u32;

    /// Returns the distances to four rows.
    fn four(&mut self, rows: [u32; 4]) -> [u32; 4];

    fn prefetch_row(&self, row: u32);

    /// Returns the number of bytes that one distance reads. Builds do not count them.
    fn row_bytes(&self) -> usize {
        0
    }

    /// Calls `found` with each vertex of `fresh` and its distance.
    #[inline]
    fn for_each<L: Layer>(&mut self, layer: &L, fresh: &[u32], mut found: impl FnMut(u32, u32)) {
        meter::read(fresh.len() * self.row_bytes());
        let (fours, rest) = fresh.as_chunks::<4>();
        for (i, four) in fours.iter().enumerate() {
            let ahead = fours.get(i + 1).map_or(rest, |four| four);
            ahead.iter().for_each(|vertex| self.prefetch_row(layer.row(*vertex)));
            let distances = self.four(four.map(|vertex| layer.row(vertex)));
            four.iter().zip(distances).for_each(|(vertex, distance)| found(*vertex, distance));
        }
        for vertex in rest {
            let distance = self.one(layer.row(*vertex));
            found(*vertex, distance);
        }
    }

    /// Adds vertices of layer 0 where a search with a beam of `width` starts to `starts`, with their
    /// distances. A wider beam scans a lower layer before it descends, which finds clusters that no link
    /// leads towards.
    fn find_starts(
        &mut self,
        graph: &Graph,
        width: usize,
        fresh: &mut Vec<u32>,
        starts: &mut Vec<(u32, u32)>,
    ) {
        let view = graph.view();
        let small =
            (1..view.layers()).find(|number| view.layer(*number).len() <= SCANNED_PER_CANDIDATE * width);
        let Some(top) = small.or((1..view.layers()).last()) else { return };
        fresh.clear();
        fresh.extend((0..view.layer(top).len() as u32).take(SCANNED_PER_CANDIDATE * width));
        let mut nearest = (u32::MAX, 0);
        for vertices in fresh.chunks(256) {
            self.for_each(&view.layer(top), vertices, |vertex, distance| {
                nearest = nearest.min((distance, vertex))
            });
        }
        let mut start = (nearest.1, nearest.0);
        for number in (1..=top).rev() {
            let layer = view.layer(number);
            let (vertex, distance) = descend(&layer, self, start, fresh);
            start = (layer.below(vertex), distance);
        }
        starts.push(start);
    }

    /// Maximum number of vertices that a search expands together, so that it waits only once for their
    /// memory. The disadvantage: it may expand vertices that the links of the others would have made
    /// unnecessary.
    const EXPAND_BATCH: usize = 1;

    /// Returns the number of vertices that cost as much as a scan of the sketches of this number of rows.
    fn vertices_per_scan(&self, _accepted: usize) -> usize {
        usize::MAX
    }

    /// Calls `found` with the unvisited vertices that `vertices` of layer 0 link to. It may skip those that
    /// are unlikely to be within the bounds. `fresh` is used as a buffer.
    #[inline]
    fn expand<L: Layer>(
        &mut self,
        layer: &L,
        vertices: &[u32],
        _bounds: Bounds,
        visited: &mut Visited,
        fresh: &mut Vec<u32>,
        found: impl FnMut(u32, u32),
    ) {
        fresh.clear();
        for link in vertices.iter().flat_map(|vertex| layer.links(*vertex)) {
            if visited.first(link) {
                if fresh.len() < 4 {
                    self.prefetch_row(layer.row(link));
                }
                fresh.push(link);
            }
        }
        self.for_each(layer, fresh, found);
    }

    /// Prefetches the data that [`QueryDistance::expand`] reads first.
    #[inline]
    fn prefetch<L: Layer>(&self, layer: &L, vertex: u32) {
        layer.prefetch_links(vertex);
    }
}

/// A query for full vectors. Counts the computed distances.
pub(super) struct Probe<'a> {
    rows: Rows<'a>,
    query: &'a [f32],
    kernel: Kernel,
    pub(super) distances: u64,
}

impl<'a> Probe<'a> {
    pub(super) fn new(rows: Rows<'a>, distance: Distance, query: &'a [f32]) -> Self {
        Self { rows, query, kernel: distance.kernel(), distances: 0 }
    }
}

impl QueryDistance for Probe<'_> {
    fn row_bytes(&self) -> usize {
        size_of_val(self.query)
    }

    #[inline]
    fn one(&mut self, row: u32) -> u32 {
        self.distances += 1;
        to_ordered(self.kernel.one(self.query, self.rows.row(row)))
    }

    #[inline]
    fn four(&mut self, rows: [u32; 4]) -> [u32; 4] {
        self.distances += 4;
        self.kernel.four(self.query, &self.rows.four(rows)).map(to_ordered)
    }

    #[inline]
    fn prefetch_row(&self, row: u32) {
        prefetch(self.rows.row(row), LINES_AHEAD);
    }
}

/// Moves from `start` to nearer neighbours until there are no more. Returns the last vertex and its distance.
fn descend<L: Layer, M: QueryDistance>(
    layer: &L,
    probe: &mut M,
    start: (u32, u32),
    fresh: &mut Vec<u32>,
) -> (u32, u32) {
    let (mut vertex, mut distance) = start;
    loop {
        fresh.clear();
        fresh.extend(layer.links(vertex).filter(|link| (*link as usize) < layer.len()));
        let previous = vertex;
        probe.for_each(layer, fresh, |link, link_distance| {
            if link_distance < distance {
                vertex = link;
                distance = link_distance;
            }
        });
        if vertex == previous {
            return (vertex, distance);
        }
    }
}

impl Scratch {
    /// Searches `layer` from `starts` and leaves the `width` nearest vertices in the beam. It skips the
    /// vertices `excluded`. Returns the number of expanded vertices.
    pub(super) fn search_layer<L: Layer, M: QueryDistance>(
        &mut self,
        layer: &L,
        probe: &mut M,
        size: BeamSize,
        excluded: &[u32],
    ) -> u64 {
        self.start(layer, size, excluded);
        let mut expanded = 0;
        loop {
            self.select_vertices(M::EXPAND_BATCH);
            if self.expanding.is_empty() {
                return expanded;
            }
            expanded += self.expanding.len() as u64;
            if M::EXPAND_BATCH > 1 {
                self.expanding.iter().for_each(|vertex| probe.prefetch(layer, *vertex));
            }
            self.beam.ahead().take(self.expanding.len()).for_each(|vertex| probe.prefetch(layer, vertex));
            let Scratch { beam, visited, fresh, expanding, .. } = self;
            probe.expand(layer, expanding, beam.bounds(), visited, fresh, |link, distance| {
                beam.offer(link, distance);
            });
        }
    }
}
