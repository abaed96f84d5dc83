//! Scans of the codes of accepted rows. They are used if the filter rejects so many rows that a graph search is slower.
//!
//! The sketch of a row gives a lower bound for its distance. If the row may be among the nearest, the scan computes the
//! distance from its scalar code, or from the full vector if there are no scalar codes. The best candidates by scalar code are
//! then re-ranked with the full vectors. With product codes, the scan reads the code of every row.
//!
//! Only the first of several equal rows is a candidate, because copies could displace better candidates.

use std::cell::RefCell;
use std::sync::Arc;

use super::super::distance::code_kernels::BATCH_MAX;
use super::super::distance::prefetch::prefetch;
use super::super::duplicates::DuplicateSkipper;
use super::super::{Duplicates, Neighbor, Stats, TopK, VectorQuery};
use super::packed::PackedCodes;
use super::{CodeKind, Codes, ScalarQuery, SketchQuery};

/// Factor of the error bound of sketches, for the codes of a graph.
pub const ERROR_FACTOR: f32 = 1.5;
/// Minimum number of rows whose distances are computed together. The bound does not decrease before that.
const BATCH_MIN: usize = 16;
/// Scalar codes: the scan re-ranks this many times `k` candidates, and at least `RERANK_MIN` more than `k`.
const RERANK_FACTOR: usize = 2;
const RERANK_MIN: usize = 8;
/// The same for product codes, which are less accurate. Measured on 100,000 x 384 for 10 hits at `ef` 100 (2026-11): recall
/// 0.9608 with 40 candidates, 0.9752 with 60, 0.9789 with all 100. A scan of 800 random rows with 64 dims had a recall of 0.947
/// with 100 candidates.
const PRODUCT_RERANK_FACTOR: usize = 20;
const PRODUCT_RERANK_MIN: usize = 190;
/// Cache lines of a row to prefetch.
const LINES_AHEAD: usize = 8;

/// Rows that are processed together.
struct RowBatch {
    rows: [u32; BATCH_MAX],
    len: usize,
}

impl Default for RowBatch {
    fn default() -> RowBatch {
        RowBatch { rows: [0; BATCH_MAX], len: 0 }
    }
}

impl RowBatch {
    /// Takes the next rows and prefetches their codes.
    #[inline]
    fn fill(&mut self, rows: &mut impl Iterator<Item = u32>, prefetch_row: impl Fn(u32)) {
        self.len = 0;
        for (to, row) in self.rows.iter_mut().zip(rows) {
            prefetch_row(row);
            *to = row;
            self.len += 1;
        }
    }

    fn rows(&self) -> &[u32] {
        &self.rows[..self.len]
    }
}

/// A scan of quantized codes.
#[derive(Clone, Copy, Debug)]
pub struct CodeScan<'a> {
    /// The codes of the rows.
    pub codes: &'a Codes,
    /// The groups of equal rows.
    pub duplicates: Duplicates<'a>,
    /// The query, with its rows and filter.
    pub query: &'a VectorQuery<'a>,
    /// Maximum number of results.
    pub k: usize,
    /// Number of candidates to re-rank with the full vectors. `None` uses the default of the codes.
    pub rerank_count: Option<usize>,
    /// Factor of the error bound of sketches, about one standard deviation. With a larger factor, the scan misses fewer rows and
    /// reads more.
    pub error_factor: f32,
}

impl CodeScan<'_> {
    /// Returns the `k` nearest of these rows, nearest first.
    pub fn scan_rows(&self, rows: impl Iterator<Item = u32>, stats: &mut Stats) -> Vec<Neighbor> {
        let mut skipper = DuplicateSkipper::new(self.duplicates, self.k);
        let rows = rows.filter(|row| skipper.is_new(*row));
        let found = match self.codes.kind() {
            CodeKind::Scalar | CodeKind::Binary => self.by_sketches(rows, stats),
            CodeKind::Product => self.by_tables(rows, stats),
        };
        skipper.expand(found)
    }

    fn by_sketches(&self, mut rows: impl Iterator<Item = u32>, stats: &mut Stats) -> Vec<Neighbor> {
        let centred = self.codes.centred(self.query.vector);
        let sketch_query = SketchQuery::new(self.codes, &centred);
        let mut candidates = ScanCandidates::new(self, ScalarQuery::without_sketches(self.codes, &centred));
        let (mut batch, mut next_batch) = (RowBatch::default(), RowBatch::default());
        let prefetch_row = |row| self.codes.prefetch_sketch(row);
        next_batch.fill(&mut rows, prefetch_row);
        while next_batch.len > 0 {
            std::mem::swap(&mut batch, &mut next_batch);
            next_batch.fill(&mut rows, prefetch_row);
            let bound = candidates.top.bound();
            sketch_query.for_each(batch.rows(), |row, distance, error| {
                if distance - self.error_factor * error <= bound {
                    candidates.add(row);
                }
            });
            stats.visited += batch.len as u64;
            candidates.measure();
        }
        candidates.finish(stats)
    }

    fn by_tables(&self, mut rows: impl Iterator<Item = u32>, stats: &mut Stats) -> Vec<Neighbor> {
        let tables = self.codes.product_query(self.query.vector);
        let mut top = TopK::new(rerank_count(CodeKind::Product, self.k, self.rerank_count));
        let (mut batch, mut next_batch) = (RowBatch::default(), RowBatch::default());
        let prefetch_row = |row| tables.prefetch(row);
        next_batch.fill(&mut rows, prefetch_row);
        while next_batch.len > 0 {
            std::mem::swap(&mut batch, &mut next_batch);
            next_batch.fill(&mut rows, prefetch_row);
            measure(batch.rows(), &mut top, |row| tables.one(row), |rows| tables.four(rows));
            stats.visited += batch.len as u64;
            stats.distances += batch.len as u64;
        }
        self.rerank(top, stats)
    }

    /// Returns the `k` nearest rows that are both packed and accepted, nearest first.
    pub fn scan_packed(&self, packed: &PackedCodes, stats: &mut Stats) -> Vec<Neighbor> {
        let mut skipper = DuplicateSkipper::new(self.duplicates, self.k);
        let accepts = |row| self.query.filter.contains(row) && skipper.is_new(row);
        let found = match self.codes.kind() {
            CodeKind::Scalar | CodeKind::Binary => self.packed_by_sketches(packed, accepts, stats),
            CodeKind::Product => self.packed_by_tables(packed, accepts, stats),
        };
        skipper.expand(found)
    }

    fn packed_by_sketches(
        &self,
        packed: &PackedCodes,
        mut accepts: impl FnMut(u32) -> bool,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let query = self.codes.scalar_query(self.query.vector).with_error_factor(self.error_factor);
        let mut candidates = ScanCandidates::new(self, query);
        for block in packed.blocks() {
            let mut mask = candidates.query.links_within(&block, candidates.top.bound());
            while mask != 0 {
                let row = block.links[mask.trailing_zeros() as usize];
                mask &= mask - 1;
                if accepts(row) {
                    candidates.add(row);
                }
            }
            if candidates.batch.len() >= BATCH_MIN {
                candidates.measure();
            }
        }
        stats.visited += packed.len() as u64;
        candidates.measure();
        candidates.finish(stats)
    }

    fn packed_by_tables(
        &self,
        packed: &PackedCodes,
        mut accepts: impl FnMut(u32) -> bool,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let tables = self.codes.product_query(self.query.vector);
        let mut top = TopK::new(rerank_count(CodeKind::Product, self.k, self.rerank_count));
        for (row, code) in packed.rows().filter(|(row, _)| accepts(*row)) {
            top.push(Neighbor { row, distance: tables.distance_to_code(code) });
            stats.distances += 1;
        }
        stats.visited += packed.len() as u64;
        self.rerank(top, stats)
    }

    fn rerank(&self, best: TopK, stats: &mut Stats) -> Vec<Neighbor> {
        let best = best.into_sorted();
        self.query.rescore(self.k, best.iter().map(|neighbor| neighbor.row), stats)
    }
}

/// Rows that may be near enough, and the nearest rows found so far.
struct ScanCandidates<'a> {
    scan: &'a CodeScan<'a>,
    query: ScalarQuery<'a>,
    has_bytes: bool,
    top: TopK,
    batch: Vec<u32>,
    measured: u64,
}

impl<'a> ScanCandidates<'a> {
    fn new(scan: &'a CodeScan<'a>, query: ScalarQuery<'a>) -> ScanCandidates<'a> {
        let has_bytes = scan.codes.kind() == CodeKind::Scalar;
        let candidate_count =
            if has_bytes { rerank_count(CodeKind::Scalar, scan.k, scan.rerank_count) } else { scan.k };
        let batch = Vec::with_capacity(BATCH_MAX);
        ScanCandidates { scan, query, has_bytes, top: TopK::new(candidate_count), batch, measured: 0 }
    }

    /// Adds a row to the next batch, and prefetches the data for its distance.
    #[inline]
    fn add(&mut self, row: u32) {
        if self.has_bytes {
            self.query.prefetch(row);
        } else {
            prefetch(self.scan.query.rows.row(row), LINES_AHEAD);
        }
        self.batch.push(row);
    }

    fn measure(&mut self) {
        let (top, query) = (&mut self.top, &self.query);
        if self.has_bytes {
            measure(&self.batch, top, |row| query.one(row), |rows| query.four(rows));
        } else {
            self.scan.query.measure_rows(&self.batch, top);
        }
        self.measured += self.batch.len() as u64;
        self.batch.clear();
    }

    fn finish(self, stats: &mut Stats) -> Vec<Neighbor> {
        stats.distances += self.measured;
        if self.has_bytes { self.scan.rerank(self.top, stats) } else { self.top.into_sorted() }
    }
}

/// Returns the number of candidates to re-rank for `k` hits: the requested number, or the default of the codes.
pub fn rerank_count(kind: CodeKind, k: usize, requested: Option<usize>) -> usize {
    if let Some(requested) = requested {
        return requested.max(k);
    }
    let (factor, extra) = match kind {
        CodeKind::Scalar => (RERANK_FACTOR, RERANK_MIN),
        CodeKind::Binary => return usize::MAX,
        CodeKind::Product => (PRODUCT_RERANK_FACTOR, PRODUCT_RERANK_MIN),
    };
    k.saturating_mul(factor).max(k.saturating_add(extra))
}

impl VectorQuery<'_> {
    /// Returns the `k` nearest of `best` by their full vectors. Does not check the filter again.
    pub fn rescore(&self, k: usize, best: impl Iterator<Item = u32>, stats: &mut Stats) -> Vec<Neighbor> {
        let (rows, best) = (self.rows, best.collect::<Vec<u32>>());
        stats.distances += best.len() as u64;
        let mut top = TopK::new(k);
        match rows.file().and_then(|file| file.vectors(&best, &|row| rows.row(row))) {
            Some(vectors) => self.measure_vectors(&vectors, &best, &mut top),
            None => {
                best.iter().for_each(|row| prefetch(rows.row(*row), LINES_AHEAD));
                self.measure_rows(&best, &mut top);
            }
        }
        top.into_sorted()
    }

    /// Like [`VectorQuery::measure_rows`], for vectors that were already read, in the order of `row_ids`.
    fn measure_vectors(&self, vectors: &[Arc<[f32]>], row_ids: &[u32], top: &mut TopK) {
        let (kernel, vector) = (self.distance.kernel(), self.vector);
        let next = RefCell::new(vectors.iter());
        let next_vector = || next.borrow_mut().next().map_or(&[][..], |vector| &vector[..]);
        measure(
            row_ids,
            top,
            |_| kernel.one(vector, next_vector()),
            |four| kernel.four(vector, &four.map(|_| next_vector())),
        );
    }

    fn measure_rows(&self, row_ids: &[u32], top: &mut TopK) {
        let VectorQuery { rows, vector, .. } = *self;
        let kernel = self.distance.kernel();
        let four = |four| kernel.four(vector, &rows.four(four));
        measure(row_ids, top, |row| kernel.one(vector, rows.row(row)), four);
    }
}

#[inline]
fn measure(row_ids: &[u32], top: &mut TopK, one: impl Fn(u32) -> f32, four: impl Fn([u32; 4]) -> [f32; 4]) {
    let mut push = |row: u32, distance: f32| {
        top.push(Neighbor { row, distance });
    };
    let (fours, rest) = row_ids.as_chunks::<4>();
    for rows in fours {
        rows.iter().zip(four(*rows)).for_each(|(row, distance)| push(*row, distance));
    }
    rest.iter().for_each(|row| push(*row, one(*row)));
}
