//! The interface between a layer search and the graph: layers, and distances from the query to vertices.

use super::super::distance::Kernel;
use super::super::distance::prefetch::prefetch;
use super::super::neighbor::to_ordered;
use super::super::{Distance, Rows};
use super::visited::Visited;

/// A layer that can be searched: atomics during a build, words in a frozen graph.
pub(super) trait Layer {
    /// Number of vertices.
    fn len(&self) -> usize;

    fn row(&self, vertex: u32) -> u32;

    /// Returns the links of a vertex; none if the vertex does not exist.
    fn links(&self, vertex: u32) -> impl Iterator<Item = u32> + '_;

    fn prefetch_links(&self, vertex: u32);
}

/// Cache lines of a row to prefetch; the hardware prefetcher loads the rest. Of 2, 6, 8, 12 and 24 lines (a whole row of 384
/// dims), 24 was 10 % slower and the others were equal (2026-11, AVX2).
const LINES_AHEAD: usize = 8;

/// The distances from the query of a search to rows, as integers with the same order.
pub(super) trait QueryDistance {
    /// Returns the distance to a row.
    fn one(&mut self, row: u32) -> u32;

    /// Returns the distances to four rows.
    fn four(&mut self, rows: [u32; 4]) -> [u32; 4];

    fn prefetch_row(&self, row: u32);

    /// Calls `found` with each vertex of `fresh` and its distance.
    #[inline]
    fn for_each<L: Layer>(&mut self, layer: &L, fresh: &[u32], mut found: impl FnMut(u32, u32)) {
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

    /// Maximum number of vertices that a search expands together, so that it waits only once for their memory. The
    /// disadvantage: it may expand vertices that the links of the others would have made unnecessary.
    const EXPAND_BATCH: usize = 1;

    /// Calls `found` with the unvisited vertices that `vertices` of layer 0 link to. It may skip those that are unlikely to be
    /// nearer than `bound`. `fresh` is used as a buffer.
    #[inline]
    fn expand<L: Layer>(
        &mut self,
        layer: &L,
        vertices: &[u32],
        _bound: f32,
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

/// The distances between rows, for a build.
pub(super) trait RowMetric: Sync {
    /// The type of a query that is a row.
    type From<'a>: QueryDistance
    where
        Self: 'a;

    /// Creates a query from a row.
    fn from(&self, row: u32) -> Self::From<'_>;

    fn len(&self) -> usize;
}

/// Distances between the full vectors.
#[derive(Clone, Copy, Debug)]
pub(super) struct VectorMetric<'a>(pub Rows<'a>, pub Distance);

impl RowMetric for VectorMetric<'_> {
    type From<'p>
        = Probe<'p>
    where
        Self: 'p;

    fn from(&self, row: u32) -> Probe<'_> {
        Probe::new(self.0, self.1, self.0.row(row))
    }

    fn len(&self) -> usize {
        self.0.len()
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
pub(super) fn descend<L: Layer, M: QueryDistance>(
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
                (vertex, distance) = (link, link_distance);
            }
        });
        if vertex == previous {
            return (vertex, distance);
        }
    }
}
