//! Graph searches that use quantized codes instead of rows.

use flotilla_meter as meter;

use super::super::codes::link_sketches::LinkSketches;
use super::super::codes::scan::{PRODUCT_ERROR_FACTOR, SCALAR_ERROR_FACTOR};
use super::super::codes::{ProductQuery, ScalarQuery};
use super::super::neighbor::{from_ordered, to_ordered};
use super::super::{Codes, Neighbor, TopK};
use super::beam::Bounds;
use super::format::Graph;
use super::layer::Layer;
use super::query_distance::QueryDistance;
use super::visited::Visited;

/// Minimum number of blocks of 32 sketches that a search scans for its starts. Wide beams scan one block for
/// two candidates.
const START_BLOCKS_MIN: usize = 24;
/// The scan for starts reads the scalar code of a row if its sketch is among this many nearest so far.
const NEAREST_STARTS: usize = 2;
/// A vertex costs as much as this many packed sketches: 1.1 us and 7 ns with 384 dimensions.
const PACKED_SKETCHES_PER_VERTEX: usize = 160;

/// A query that estimates distances from codes.
pub(super) trait CodedDistance: QueryDistance {
    /// Returns a bound of the error of the distance to a row.
    fn error(&self, row: u32) -> f32;
}

impl CodedDistance for ScalarProbe<'_> {
    fn error(&self, row: u32) -> f32 {
        SCALAR_ERROR_FACTOR * self.query.error(row)
    }
}

impl CodedDistance for ProductProbe<'_> {
    fn error(&self, row: u32) -> f32 {
        PRODUCT_ERROR_FACTOR * self.tables.error(row)
    }
}

/// A query for scalar codes. On layer 0, it first checks the sketches that are stored with the links, and
/// then reads the scalar codes only of rows that may be near enough.
pub(super) struct ScalarProbe<'a> {
    codes: &'a Codes,
    links: LinkSketches<'a>,
    /// Factor of the error bound of sketches, for rows that change the result. It grows with the width of the
    /// beam.
    result_factor: f32,
    query: &'a ScalarQuery<'a>,
    pub(super) distances: u64,
}

impl<'a> ScalarProbe<'a> {
    pub(super) fn new(codes: &'a Codes, query: &'a ScalarQuery<'a>, width: usize) -> Self {
        // 1.5 for a width of 32, and 2.7 for 256.
        let result_factor = 0.4 * (width as f32).log2() - 0.5;
        Self { codes, links: codes.link_sketches(), result_factor, query, distances: 0 }
    }

    /// Stores the unvisited links of `vertices` that may be within the bounds in `fresh`, and prefetches
    /// their codes.
    #[inline]
    pub(super) fn select_links(
        &self,
        vertices: &[u32],
        bounds: Bounds,
        visited: &mut Visited,
        fresh: &mut Vec<u32>,
    ) {
        fresh.clear();
        for block in vertices.iter().flat_map(|vertex| self.links.blocks_of(*vertex)) {
            // The search may miss a candidate, but rarely a result. If the sketches are accurate enough for
            // this neighbourhood, the gap between both bounds already covers their error.
            let gap = (bounds.beam - bounds.result) / self.query.sketch_error(&block);
            let error_factor = (self.result_factor - gap).max(0.0);
            let mut mask = self.query.links_within(&block, bounds.beam, error_factor);
            while mask != 0 {
                let link = block.links[mask.trailing_zeros() as usize];
                mask &= mask - 1;
                if visited.first(link) {
                    self.query.prefetch(link);
                    fresh.push(link);
                }
            }
        }
    }

    /// Passes each of the vertices `fresh` to `found`, with its distance.
    #[inline]
    pub(super) fn measure(&mut self, fresh: &[u32], mut found: impl FnMut(u32, u32)) {
        meter::read(fresh.len() * self.codes.dims());
        let (fours, rest) = fresh.as_chunks::<4>();
        for four in fours {
            four.iter().zip(self.four(*four)).for_each(|(vertex, distance)| found(*vertex, distance));
        }
        rest.iter().for_each(|vertex| found(*vertex, self.one(*vertex)));
    }
}

impl QueryDistance for ScalarProbe<'_> {
    #[inline]
    fn one(&mut self, row: u32) -> u32 {
        self.distances += 1;
        to_ordered(self.query.one(row))
    }

    #[inline]
    fn four(&mut self, rows: [u32; 4]) -> [u32; 4] {
        self.distances += 4;
        self.query.four(rows).map(to_ordered)
    }

    #[inline]
    fn prefetch_row(&self, row: u32) {
        self.query.prefetch(row);
    }

    /// Scans sketches instead of descending. They are the same for all searches, so they stay in the
    /// processor's cache.
    fn find_starts(
        &mut self,
        graph: &Graph,
        width: usize,
        fresh: &mut Vec<u32>,
        starts: &mut Vec<(u32, u32)>,
    ) {
        let mut nearest = TopK::new(NEAREST_STARTS);
        for block in graph.start_sketches(self.codes).blocks().take(START_BLOCKS_MIN.max(width / 2)) {
            let mut mask = self.query.links_within(&block, nearest.bound(), 0.0);
            fresh.clear();
            while mask != 0 {
                fresh.push(block.links[mask.trailing_zeros() as usize]);
                mask &= mask - 1;
            }
            fresh.iter().for_each(|row| self.query.prefetch(*row));
            self.measure(fresh, |row, distance| {
                nearest.push(Neighbor { row, distance: from_ordered(distance) });
                starts.push((row, distance));
            });
        }
    }

    /// Queries per CPU second for 100,000 x 384 at recall 0.95 and 0.99 (2026-11, AVX-512): 30,800 and 14,200
    /// with 1, 35,200 and 16,800 with 2, 36,000 and 17,900 with 3. If other programs use the memory bus,
    /// smaller batches are faster.
    const EXPAND_BATCH: usize = 2;

    fn vertices_per_scan(&self, accepted: usize) -> usize {
        self.codes.scan_cost(accepted) / PACKED_SKETCHES_PER_VERTEX
    }

    #[inline]
    fn expand<L: Layer>(
        &mut self,
        _: &L,
        vertices: &[u32],
        bounds: Bounds,
        visited: &mut Visited,
        fresh: &mut Vec<u32>,
        found: impl FnMut(u32, u32),
    ) {
        self.select_links(vertices, bounds, visited, fresh);
        self.measure(fresh, found);
    }

    #[inline]
    fn prefetch<L: Layer>(&self, _: &L, vertex: u32) {
        self.links.prefetch(vertex);
    }
}

/// A query for product codes.
pub(super) struct ProductProbe<'a> {
    tables: &'a ProductQuery<'a>,
    pub(super) distances: u64,
}

impl<'a> ProductProbe<'a> {
    pub(super) fn new(tables: &'a ProductQuery<'a>) -> Self {
        Self { tables, distances: 0 }
    }
}

impl QueryDistance for ProductProbe<'_> {
    fn row_bytes(&self) -> usize {
        self.tables.code_bytes()
    }

    #[inline]
    fn one(&mut self, row: u32) -> u32 {
        self.distances += 1;
        to_ordered(self.tables.one(row))
    }

    #[inline]
    fn four(&mut self, rows: [u32; 4]) -> [u32; 4] {
        self.distances += 4;
        self.tables.four(rows).map(to_ordered)
    }

    #[inline]
    fn prefetch_row(&self, row: u32) {
        self.tables.prefetch(row);
    }
}
