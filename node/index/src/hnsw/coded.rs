//! Graph searches and builds that use quantized codes instead of rows.

use super::super::Codes;
use super::super::codes::link_sketches::LinkSketches;
use super::super::codes::row_query::CodedRowQuery;
use super::super::codes::scan::{ERROR_FACTOR, PRODUCT_ERROR_FACTOR, SCALAR_ERROR_FACTOR};
use super::super::codes::{ProductQuery, ScalarQuery, SketchQuery};
use super::super::neighbor::to_ordered;
use super::layer::{Layer, QueryDistance, RowMetric};
use super::visited::Visited;

/// A query whose distances are estimates from codes.
pub(super) trait CodedDistance: QueryDistance {
    /// Returns a bound of the error of the distance to a row.
    fn error(&self, row: u32) -> f32;
}

impl CodedDistance for ScalarProbe<'_> {
    fn error(&self, row: u32) -> f32 {
        SCALAR_ERROR_FACTOR * self.query.error(row)
    }
}

impl CodedDistance for SketchProbe<'_> {
    fn error(&self, row: u32) -> f32 {
        let mut bound = 0.0;
        self.query.for_each(&[row], |_, _, error| bound = ERROR_FACTOR * error);
        bound
    }
}

impl CodedDistance for ProductProbe<'_> {
    fn error(&self, row: u32) -> f32 {
        PRODUCT_ERROR_FACTOR * self.tables.error(row)
    }
}

/// A query for scalar codes. On layer 0, it first checks the sketches that are stored with the links, and then reads the scalar
/// codes only of rows that may be near enough.
pub(super) struct ScalarProbe<'a> {
    links: LinkSketches<'a>,
    query: &'a ScalarQuery<'a>,
    pub(super) distances: u64,
}

impl<'a> ScalarProbe<'a> {
    pub(super) fn new(codes: &'a Codes, query: &'a ScalarQuery<'a>) -> Self {
        Self { links: codes.link_sketches(), query, distances: 0 }
    }

    /// Stores the unvisited links of `vertices` that may be nearer than `bound` in `fresh`, and prefetches their codes.
    #[inline]
    pub(super) fn select_links(
        &self,
        vertices: &[u32],
        bound: f32,
        visited: &mut Visited,
        fresh: &mut Vec<u32>,
    ) {
        fresh.clear();
        for block in vertices.iter().flat_map(|vertex| self.links.blocks_of(*vertex)) {
            let mut mask = self.query.links_within(&block, bound, 0.5);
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

    /// Queries per CPU second for 100,000 x 384 at recall 0.95 and 0.99 (2026-11, AVX-512): 30,800 and 14,200 with 1, 35,200
    /// and 16,800 with 2, 36,000 and 17,900 with 3, 35,500 and 18,200 with 4.
    const EXPAND_BATCH: usize = 3;

    #[inline]
    fn expand<L: Layer>(
        &mut self,
        _: &L,
        vertices: &[u32],
        bound: f32,
        visited: &mut Visited,
        fresh: &mut Vec<u32>,
        found: impl FnMut(u32, u32),
    ) {
        self.select_links(vertices, bound, visited, fresh);
        self.measure(fresh, found);
    }

    #[inline]
    fn prefetch<L: Layer>(&self, _: &L, vertex: u32) {
        self.links.prefetch(vertex);
    }
}

/// A query for sketches, used if there are no scalar codes.
pub(super) struct SketchProbe<'a> {
    codes: &'a Codes,
    query: &'a SketchQuery<'a>,
    pub(super) distances: u64,
}

impl<'a> SketchProbe<'a> {
    pub(super) fn new(codes: &'a Codes, query: &'a SketchQuery<'a>) -> Self {
        Self { codes, query, distances: 0 }
    }
}

impl QueryDistance for SketchProbe<'_> {
    #[inline]
    fn one(&mut self, row: u32) -> u32 {
        let mut result = u32::MAX;
        self.distances += 1;
        self.query.for_each(&[row], |_, distance, _| result = to_ordered(distance));
        result
    }

    #[inline]
    fn four(&mut self, rows: [u32; 4]) -> [u32; 4] {
        let (mut distances, mut i) = ([u32::MAX; 4], 0);
        self.distances += 4;
        self.query.for_each(&rows, |_, distance, _| {
            distances[i & 3] = to_ordered(distance);
            i += 1;
        });
        distances
    }

    #[inline]
    fn prefetch_row(&self, row: u32) {
        self.codes.prefetch_sketch(row);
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

/// Distances between rows, computed from their scalar codes.
#[derive(Clone, Copy, Debug)]
pub(super) struct CodeMetric<'a>(pub &'a Codes);

impl RowMetric for CodeMetric<'_> {
    type From<'p>
        = CodedRowQuery<'p>
    where
        Self: 'p;

    fn from(&self, row: u32) -> CodedRowQuery<'_> {
        self.0.row_query(row)
    }

    fn len(&self) -> usize {
        self.0.len()
    }
}

impl QueryDistance for CodedRowQuery<'_> {
    #[inline]
    fn one(&mut self, row: u32) -> u32 {
        to_ordered(CodedRowQuery::one(self, row))
    }

    #[inline]
    fn four(&mut self, rows: [u32; 4]) -> [u32; 4] {
        CodedRowQuery::four(self, rows).map(to_ordered)
    }

    #[inline]
    fn prefetch_row(&self, row: u32) {
        CodedRowQuery::prefetch(self, row);
    }
}
