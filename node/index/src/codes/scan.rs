//! Scans of the codes of accepted rows. They are used if the filter rejects so many rows that a graph search
//! is slower.
//!
//! The sketch of a row gives a lower bound for its distance. If the row may be among the nearest, the scan
//! computes a better estimate from its scalar code, if there is one. With product codes, the scan reads the
//! code of every row. A [`Shortlist`] then re-ranks the candidates with the full vectors.
//!
//! Only the first of several equal rows is a candidate, because copies could displace better candidates.

use std::sync::Arc;

use flotilla_meter as meter;

use super::super::distance::code_kernels::BATCH_MAX;
use super::super::distance::prefetch::prefetch;
use super::super::duplicates::DuplicateSkipper;
use super::super::{Duplicates, Neighbor, RowFilter, Shortlist, Stats, TopK, VectorQuery};
use super::packed::PackedCodes;
use super::{CodeKind, Codes, ScalarQuery, SketchQuery};
use crate::metered;

/// Factor of the error bound of sketches, for the codes of a graph.
pub const ERROR_FACTOR: f32 = 2.0;
/// Factor of the error bound of scalar codes. Their errors are small, so a large factor adds few rows to
/// re-rank.
pub(crate) const SCALAR_ERROR_FACTOR: f32 = 3.0;
/// Factor of the error bound of product codes.
pub(crate) const PRODUCT_ERROR_FACTOR: f32 = 2.0;
/// Minimum number of rows whose distances are computed together. The bound does not decrease before that.
const BATCH_MIN: usize = 16;
/// Cache lines of a row to prefetch.
const LINES_AHEAD: usize = 8;
/// Maximum number of vectors that a re-ranking copies from files at once.
const COPIED_ROWS_MAX: usize = 512;
/// The same limit in words, for long vectors.
const COPIED_WORDS_MAX: usize = 1 << 20;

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
    /// Number of candidates to re-rank with the full vectors. With `None`, the error bounds of the codes
    /// determine it.
    pub rerank_count: Option<usize>,
    /// Factor of the error bound of sketches, about one standard deviation. With a larger factor, the scan
    /// misses fewer rows and reads more.
    pub error_factor: f32,
}

impl CodeScan<'_> {
    /// Returns the `k` nearest accepted rows, nearest first.
    pub(crate) fn scan_accepted(&self, stats: &mut Stats) -> Vec<Neighbor> {
        let all = 0..self.codes.len().min(self.query.rows.len()) as u32;
        let accepted = if let RowFilter::Bits(bits) = self.query.filter { bits.count() } else { all.len() };
        match self.query.filter {
            _ if all.len() == self.codes.len() && self.codes.scans_all_packed(accepted) => {
                self.scan_packed(self.codes.all_packed(), stats)
            }
            RowFilter::Bits(bits) => self.scan_rows(bits.iter().take_while(|row| all.contains(row)), stats),
            filter => self.scan_rows(all.filter(|row| filter.contains(*row)), stats),
        }
    }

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

    fn by_sketches(&self, rows: impl Iterator<Item = u32>, stats: &mut Stats) -> Vec<Neighbor> {
        let centred = self.codes.centred(self.query.vector);
        let sketch_query = SketchQuery::new(self.codes, &centred);
        let query = (self.codes.kind() == CodeKind::Scalar)
            .then(|| ScalarQuery::without_sketches(self.codes, &centred));
        let estimator = query.as_ref().map_or(Estimator::Sketches(&sketch_query), Estimator::Bytes);
        let mut candidates = ScanCandidates::new(self, estimator);
        let prefetch_row = |row| self.codes.prefetch_sketch(row);
        for_each_batch(rows, prefetch_row, |batch| {
            self.charge_codes(batch.len());
            let bound = candidates.shortlist.bound();
            sketch_query.for_each(batch, |row, distance, error| {
                let lower_bound = distance - self.error_factor * error;
                if lower_bound <= bound || lower_bound.is_nan() {
                    candidates.add(row);
                }
            });
            stats.visited += batch.len() as u64;
            candidates.measure(stats);
        });
        self.rerank(candidates.shortlist, stats)
    }

    fn by_tables(&self, rows: impl Iterator<Item = u32>, stats: &mut Stats) -> Vec<Neighbor> {
        let tables = self.codes.product_query(self.query.vector);
        let mut shortlist = self.shortlist();
        let prefetch_row = |row| tables.prefetch(row);
        for_each_batch(rows, prefetch_row, |batch| {
            self.charge_codes(batch.len());
            for row in batch {
                shortlist.offer(*row, tables.one(*row), PRODUCT_ERROR_FACTOR * tables.error(*row));
            }
            stats.visited += batch.len() as u64;
            stats.distances += batch.len() as u64;
        });
        self.rerank(shortlist, stats)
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

    pub(crate) fn packed_by_sketches(
        &self,
        packed: &PackedCodes,
        mut accepts: impl FnMut(u32) -> bool,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let centred = self.codes.centred(self.query.vector);
        let query = ScalarQuery::new(self.codes, &centred);
        let sketch_query =
            (self.codes.kind() == CodeKind::Binary).then(|| SketchQuery::new(self.codes, &centred));
        let estimator = sketch_query.as_ref().map_or(Estimator::Bytes(&query), Estimator::Sketches);
        let mut candidates = ScanCandidates::new(self, estimator);
        for block in packed.blocks() {
            meter::read(block.links.len() * (self.codes.dims() / 8 + 8));
            let mut mask = query.links_within(&block, candidates.shortlist.bound(), self.error_factor);
            while mask != 0 {
                let row = block.links[mask.trailing_zeros() as usize];
                mask &= mask - 1;
                if accepts(row) {
                    candidates.add(row);
                }
            }
            if candidates.batch.len() >= BATCH_MIN {
                candidates.measure(stats);
            }
        }
        stats.visited += packed.len() as u64;
        candidates.measure(stats);
        self.rerank(candidates.shortlist, stats)
    }

    fn packed_by_tables(
        &self,
        packed: &PackedCodes,
        mut accepts: impl FnMut(u32) -> bool,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let tables = self.codes.product_query(self.query.vector);
        let mut shortlist = self.shortlist();
        for (row, code) in packed.rows().filter(|(row, _)| accepts(*row)) {
            self.charge_codes(1);
            shortlist.offer(
                row,
                tables.distance_to_code(code),
                PRODUCT_ERROR_FACTOR * tables.error_of_code(code),
            );
            stats.distances += 1;
        }
        stats.visited += packed.len() as u64;
        self.rerank(shortlist, stats)
    }

    /// Returns an empty shortlist for this scan.
    pub(crate) fn shortlist(&self) -> Shortlist {
        Shortlist::new(self.k.max(self.rerank_count.unwrap_or(0))).with_distance_max(self.query.distance_max)
    }

    /// Charges for scattered sketches or product codes, which have about one bit per dimension.
    fn charge_codes(&self, count: usize) {
        meter::read(count * self.codes.dims() / 8);
        meter::charge(count * 10);
    }

    /// Returns the `k` nearest rows of a [`CodeScan::shortlist`].
    pub(crate) fn rerank(&self, shortlist: Shortlist, stats: &mut Stats) -> Vec<Neighbor> {
        let mut found = shortlist.finish(self.query, self.rerank_count.map(|count| count.max(self.k)), stats);
        found.truncate(self.k);
        found
    }
}

/// Calls `scan` with batches of rows. The codes of the next batch are prefetched before.
#[inline]
fn for_each_batch(
    mut rows: impl Iterator<Item = u32>,
    prefetch_row: impl Fn(u32),
    mut scan: impl FnMut(&[u32]),
) {
    let mut batch = RowBatch::default();
    let mut next_batch = RowBatch::default();
    next_batch.fill(&mut rows, &prefetch_row);
    while next_batch.len > 0 {
        std::mem::swap(&mut batch, &mut next_batch);
        next_batch.fill(&mut rows, &prefetch_row);
        scan(batch.rows());
    }
}

/// The most accurate codes of the rows.
#[derive(Clone, Copy)]
enum Estimator<'a> {
    Bytes(&'a ScalarQuery<'a>),
    Sketches(&'a SketchQuery<'a>),
}

/// The rows that may be near enough according to their sketches.
struct ScanCandidates<'a> {
    scan: &'a CodeScan<'a>,
    estimator: Estimator<'a>,
    shortlist: Shortlist,
    /// Rows that were not yet offered to the shortlist.
    batch: Vec<u32>,
}

impl<'a> ScanCandidates<'a> {
    fn new(scan: &'a CodeScan<'a>, estimator: Estimator<'a>) -> ScanCandidates<'a> {
        ScanCandidates { scan, estimator, shortlist: scan.shortlist(), batch: Vec::with_capacity(BATCH_MAX) }
    }

    /// Adds a row to the next batch, and prefetches its code.
    #[inline]
    fn add(&mut self, row: u32) {
        match self.estimator {
            Estimator::Bytes(query) => query.prefetch(row),
            Estimator::Sketches(_) => self.scan.codes.prefetch_sketch(row),
        }
        self.batch.push(row);
    }

    /// Offers the rows of the batch to the shortlist.
    fn measure(&mut self, stats: &mut Stats) {
        let shortlist = &mut self.shortlist;
        match self.estimator {
            Estimator::Bytes(query) => {
                let offer =
                    |row, distance| shortlist.offer(row, distance, SCALAR_ERROR_FACTOR * query.error(row));
                measure(&self.batch, offer, |row| query.one(row), |rows| query.four(rows));
                meter::read(self.batch.len() * self.scan.codes.dims());
                stats.distances += self.batch.len() as u64;
            }
            Estimator::Sketches(query) => query.for_each(&self.batch, |row, distance, error| {
                shortlist.offer(row, distance, self.scan.error_factor * error);
            }),
        }
        self.batch.clear();
    }
}

impl VectorQuery<'_> {
    /// Returns the `k` nearest of `best` by their full vectors. Does not check the filter again.
    pub fn rescore(&self, k: usize, best: impl Iterator<Item = u32>, stats: &mut Stats) -> Vec<Neighbor> {
        let mut top = TopK::new(k);
        let best: Vec<u32> = metered::each(2, best).collect();
        stats.distances += best.len() as u64;
        self.measure_rows(&best, 0, &mut top, false);
        top.into_sorted()
    }

    /// Returns the `k` nearest accepted rows among those with a copy of their vector.
    pub fn scan_copies(&self, k: usize, copies: &[(u32, Arc<[f32]>)], stats: &mut Stats) -> Vec<Neighbor> {
        let accepted = copies.iter().filter(|(row, _)| self.filter.contains(*row));
        let (rows, vectors): (Vec<u32>, Vec<&[f32]>) = accepted.map(|(row, copy)| (*row, &**copy)).unzip();
        self.charge_rows(rows.len());
        *stats += Stats { visited: rows.len() as u64, distances: rows.len() as u64 };
        let mut top = TopK::new(k);
        self.measure_vectors(&rows, 0, |i| vectors[i], &mut top);
        top.into_sorted()
    }

    /// Adds the few rows that codes could not exclude to `top`, with the distances of their full vectors.
    /// Adds `base` to their numbers. Verifies them each time, so that damage neither makes nor hides a hit.
    pub(crate) fn rescore_into(&self, best: &[u32], base: u32, top: &mut TopK, stats: &mut Stats) {
        stats.distances += best.len() as u64;
        self.measure_rows(best, base, top, true);
    }

    /// The reader of a file verifies its copies in any case.
    fn measure_rows(&self, best: &[u32], base: u32, top: &mut TopK, verifies_again: bool) {
        let rows = self.rows;
        for best in best.chunks((COPIED_WORDS_MAX / rows.dims().max(1)).clamp(4, COPIED_ROWS_MAX)) {
            self.charge_rows(best.len());
            match rows.file().and_then(|file| file.vectors(best, &|row| rows.row(row))) {
                Some(vectors) => {
                    self.measure_vectors(best, base, |i| vectors.get(i).map_or(&[], |vector| vector), top)
                }
                None => {
                    best.iter().for_each(|row| prefetch(rows.row(*row), LINES_AHEAD));
                    self.measure_vectors(best, base, |i| rows.row(best[i]), top);
                    if verifies_again {
                        best.iter().for_each(|row| rows.verify_read(*row, rows.row(*row)));
                    }
                }
            }
        }
    }

    /// Adds these rows to `top`. `vector` returns the vector for a position in `row_ids`.
    fn measure_vectors<'v>(
        &self,
        row_ids: &[u32],
        base: u32,
        vector: impl Fn(usize) -> &'v [f32],
        top: &mut TopK,
    ) {
        let kernel = self.distance.kernel();
        for (number, rows) in row_ids.chunks(4).enumerate() {
            // The last group repeats a row. The kernel for one row rounds differently, so a score would
            // depend on the number of candidates.
            let vectors = std::array::from_fn(|i| vector(4 * number + i.min(rows.len() - 1)));
            for (row, distance) in rows.iter().zip(kernel.four(self.vector, &vectors)) {
                top.push(Neighbor { row: base + row, distance });
            }
        }
    }
}

#[inline]
fn measure(
    row_ids: &[u32],
    mut push: impl FnMut(u32, f32),
    one: impl Fn(u32) -> f32,
    four: impl Fn([u32; 4]) -> [f32; 4],
) {
    let (fours, rest) = row_ids.as_chunks::<4>();
    for rows in fours {
        rows.iter().zip(four(*rows)).for_each(|(row, distance)| push(*row, distance));
    }
    rest.iter().for_each(|row| push(*row, one(*row)));
}
