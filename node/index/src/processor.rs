//! Exact scans on the calling thread.
//!
//! A scan multiplies the bytes of up to 64 queries with one chunk of codes at a time, while that chunk is in
//! the cache. A block without codes is read in full instead, also once for all queries.
//!
//! The codes are the **warm** tier: a quarter of the size of 32-bit vectors, in one cache for the process.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{LazyLock, OnceLock};

use flotilla_meter as meter;

use crate::block_scan::{ScanHits, ScanQuery, ScanShortlist, VectorBlock};
use crate::byte_vectors::{BoundTerms, ByteVectors, Finalist, Finalists};
use crate::device::{Device, DeviceStats, ScanWork};
use crate::distance::matrix::PackedMatrix;
use crate::distance::vectorized::vectorized;
use crate::quantizer::{Quantizer, QueryBounds};
use crate::residency::{Admission, BlockCodes, CHUNK_ROWS, CodeStore, Residency, chunk_rows, code_bytes};
use crate::{Bitset, VectorQuery};

/// The products of this many queries with a chunk stay in the second-level cache.
const PANEL_QUERIES: usize = 64;
/// The bounds of this many rows are tested without a branch.
const GROUP_ROWS: usize = 16;
/// Smaller blocks are scanned as quickly without codes.
const CODED_ROWS_MIN: usize = 256;
/// From this number of queries on, codes pay even if they are as large as the vectors.
const BATCH_QUERIES_MIN: usize = 4;
/// The codes may fill this fraction (1/n) of the memory limit.
const MEMORY_DIVISOR: u64 = 8;
/// Size of the full vectors that all queries read while they are in the cache.
const CACHED_BYTES: usize = 256 << 10;
/// Number of such parts that the disk loads ahead.
const PARTS_AHEAD: usize = 32;

static WARM: LazyLock<Residency<PackedChunks>> = LazyLock::new(Residency::default);
static WARM_BYTES_MAX: AtomicU64 = AtomicU64::new(1 << 30);

#[derive(Debug)]
struct PackedChunks(Vec<OnceLock<PackedChunk>>);

#[derive(Debug)]
struct PackedChunk {
    matrix: PackedMatrix,
    terms: Vec<TermGroup>,
}

/// The [`BoundTerms`] of some rows, one array for each field.
#[derive(Debug)]
struct TermGroup([[f32; GROUP_ROWS]; 4]);

impl TermGroup {
    fn new(rows: &[BoundTerms]) -> TermGroup {
        let mut group = TermGroup([[0.0; GROUP_ROWS], [0.0; _], [0.0; _], [f32::INFINITY; _]]);
        for (row, terms) in rows.iter().enumerate() {
            for (field, value) in group.0.iter_mut().zip([terms.unit, terms.length, terms.error, terms.base])
            {
                field[row] = value;
            }
        }
        group
    }

    #[inline(always)]
    fn row(&self, row: usize) -> BoundTerms {
        let [units, lengths, errors, bases] = &self.0;
        BoundTerms { unit: units[row], length: lengths[row], error: errors[row], base: bases[row] }
    }
}

impl CodeStore for PackedChunks {
    const IS_ACCELERATOR: bool = false;

    fn write(&self, chunk: usize, rows: ByteVectors) {
        self.0[chunk].get_or_init(|| PackedChunk {
            matrix: PackedMatrix::for_coarse_rows(&rows.bytes, rows.width),
            terms: rows.terms.chunks(GROUP_ROWS).map(TermGroup::new).collect(),
        });
    }
}

/// See the module.
#[derive(Clone, Copy, Debug)]
pub struct Processor;

impl Processor {
    /// Limits the codes by the memory limit of the process, in bytes. Zero means that it is unknown.
    pub fn set_memory_limit(limit: u64) {
        if limit > 0 {
            WARM_BYTES_MAX.store(limit / MEMORY_DIVISOR, Relaxed);
        }
    }

    /// Returns the size of all codes.
    pub fn code_bytes() -> u64 {
        WARM.resident_bytes()
    }

    /// Frees all codes.
    pub fn drop_codes() {
        WARM.clear();
    }
}

impl Device for Processor {
    fn accelerator(&self) -> Option<&str> {
        None
    }

    fn is_faster(&self, work: &[ScanWork]) -> Vec<bool> {
        vec![false; work.len()]
    }

    fn load(&self, block: VectorBlock<'_>, queries: usize, rows_max: usize) -> bool {
        let Some(width) = Quantizer::width_for(block.rows, block.distance) else { return false };
        let rows = block.rows.len();
        let is_smaller = 2 * code_bytes(rows, width) <= (rows * block.rows.dims() * size_of::<f32>()) as u64;
        if rows < CODED_ROWS_MIN || !is_smaller && queries < BATCH_QUERIES_MIN {
            return WARM.codes(block).is_some();
        }
        let admission = Admission { queries, bytes_max: WARM_BYTES_MAX.load(Relaxed) };
        let allocate =
            |_| Some(PackedChunks((0..rows.div_ceil(CHUNK_ROWS)).map(|_| OnceLock::new()).collect()));
        WARM.admit(block, admission, allocate).is_some_and(|codes| codes.encode(block, rows_max))
    }

    fn scan(&self, blocks: &[VectorBlock<'_>], queries: &[ScanQuery<'_>]) -> Vec<Option<ScanHits>> {
        let mut lists: Vec<_> = queries.iter().map(|query| ScanShortlist::new(blocks, query)).collect();
        for (number, block) in blocks.iter().enumerate() {
            let mut scan = ProcessorScan { number, block: *block, queries, lists: &mut lists };
            match WARM.codes(*block) {
                Some(codes) => scan.multiply(&codes),
                None => scan.compare(),
            }
        }
        lists.into_iter().map(|list| list?.finish(|_, _| {})).collect()
    }

    fn finalists(&self, _: &ByteVectors, _: ByteVectors, _: usize) -> Option<Vec<Finalists>> {
        None
    }

    fn stats(&self) -> DeviceStats {
        DeviceStats::default()
    }
}

/// The pass of all queries over one block.
struct ProcessorScan<'a, 'q> {
    /// The position of the block.
    number: usize,
    block: VectorBlock<'a>,
    queries: &'a [ScanQuery<'a>],
    /// By query; `None` once a query has given up.
    lists: &'a mut [Option<ScanShortlist<'q>>],
}

impl ProcessorScan<'_, '_> {
    /// Offers the rows that their codes do not exclude.
    fn multiply(&mut self, codes: &BlockCodes<PackedChunks>) {
        let vectors = self.queries.iter().map(|query| query.vector);
        let (bytes, bounds) = codes.quantizer.coarse_queries(vectors, PackedMatrix::coarse_unit);
        for (list, bounds) in self.lists.iter_mut().zip(&bounds) {
            list.take_if(|_| bounds.is_none());
        }
        let mut products = Vec::new();
        let mut active = Vec::new();
        let mut left = Vec::new();
        for (number, chunk) in codes.store.0.iter().filter_map(OnceLock::get).enumerate() {
            let rows = chunk_rows(number, self.block.rows.len());
            active.clear();
            active.extend((0..self.queries.len()).filter(|query| self.reads(*query, &rows)));
            meter::read(if active.is_empty() { 0 } else { rows.len() * bytes.width });
            for panel in active.chunks(PANEL_QUERIES) {
                meter::charge(panel.len() * rows.len() * bytes.width / 128);
                left.clear();
                left.extend(panel.iter().map(|query| bytes.vector(*query)));
                chunk.matrix.multiply(&left, &mut products);
                for (query, products) in panel.iter().zip(products.chunks_exact(chunk.matrix.stride())) {
                    let Some(bounds) = &bounds[*query] else { continue };
                    let products = ChunkProducts { chunk, products, query: bytes.terms[*query], rows: &rows };
                    self.offer(*query, bounds, &products);
                }
            }
        }
    }

    /// Whether a query needs any of these rows. The first one is a multiple of 64.
    fn reads(&self, query: usize, rows: &Range<usize>) -> bool {
        let has_rows = |accepted: &Bitset| {
            accepted.words().iter().take(rows.end.div_ceil(64)).skip(rows.start / 64).any(|word| *word != 0)
        };
        self.lists[query].is_some() && self.queries[query].accepted[self.number].is_none_or(has_rows)
    }

    fn offer(&mut self, query: usize, bounds: &QueryBounds, products: &ChunkProducts<'_>) {
        let Some(list) = &mut self.lists[query] else { return };
        let accepted = self.queries[query].accepted[self.number];
        let mut start = 0;
        while let Some(group) = products.next_group(start, bounds.lower_bound_max(list.bound())) {
            for row in products.rows_of(group).filter(|row| accepted.is_none_or(|set| set.contains(row.row)))
            {
                list.offer(self.number, row.row, bounds.distances(&row));
            }
            start = group + 1;
        }
        self.lists[query].take_if(|list| list.is_overfull());
    }

    /// Offers the rows with their exact distances.
    fn compare(&mut self) {
        let VectorBlock { rows, distance, .. } = self.block;
        let part_len = CACHED_BYTES.div_ceil(rows.dims() * size_of::<f32>());
        let batch_len = part_len * PARTS_AHEAD;
        rows.will_read(0..batch_len);
        for batch in (0..rows.len()).step_by(batch_len) {
            let end = rows.len().min(batch + batch_len);
            rows.will_read(end..end + batch_len);
            for start in (batch..end).step_by(part_len) {
                for (query, slot) in self.queries.iter().zip(&mut *self.lists) {
                    let Some(list) = slot else { continue };
                    let accepted = query.accepted[self.number];
                    let part = start as u32..end.min(start + part_len) as u32;
                    let part = part.filter(|row| accepted.is_none_or(|set| set.contains(*row)));
                    VectorQuery::new(rows, distance, query.vector).measure_in_place(part, |row, distance| {
                        list.offer(self.number, row, distance..=distance);
                    });
                    slot.take_if(|list| list.is_overfull());
                }
            }
            rows.release(batch..end);
        }
    }
}

/// The products of one query with the rows of a chunk.
struct ChunkProducts<'a> {
    chunk: &'a PackedChunk,
    products: &'a [i32],
    query: BoundTerms,
    rows: &'a Range<usize>,
}

impl ChunkProducts<'_> {
    /// Returns the first group from `start` on that has a lower bound up to `limit`.
    fn next_group(&self, start: usize, limit: f32) -> Option<usize> {
        let query = self.query;
        let groups = self.chunk.terms.iter().zip(self.products.as_chunks::<GROUP_ROWS>().0);
        vectorized(
            #[inline(always)]
            || {
                for (group, (terms, products)) in groups.enumerate().skip(start) {
                    let mut has_row = false;
                    for (row, product) in products.iter().enumerate() {
                        has_row |= query.lower_bound(&terms.row(row), *product) <= limit;
                    }
                    if has_row {
                        return Some(group);
                    }
                }
                None
            },
        )
    }

    fn rows_of(&self, group: usize) -> impl Iterator<Item = Finalist> {
        (group * GROUP_ROWS..self.rows.len().min((group + 1) * GROUP_ROWS)).map(move |row| {
            let terms = self.chunk.terms[group].row(row % GROUP_ROWS);
            Finalist {
                row: (self.rows.start + row) as u32,
                lower_bound: self.query.lower_bound(&terms, self.products[row]),
                error: self.query.error_with(&terms),
            }
        })
    }
}
