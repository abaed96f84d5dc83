//! Exact search of resident blocks.
//!
//! The device returns the finalists of each page, and the processor scores the most promising ones exactly.
//! The hits are certain if they are nearer than the threshold of each page. Otherwise the search is repeated
//! with more finalists.

use std::sync::Arc;

use flotilla_index::block_scan::ScanShortlist;
use flotilla_index::byte_vectors::{ByteVectors, Finalists};
use flotilla_index::quantizer::QueryBounds;
use flotilla_index::residency::BlockCodes;
use flotilla_index::{Bitset, ScanHits, ScanQuery, VectorBlock};

use crate::fallback::Fallback;
use crate::hardware::Hardware;
use crate::pages::Pages;
use crate::task::{Task, finalist_count};

/// The factors of [`finalist_count`] in the first and in the second attempt.
const ATTEMPT_FACTORS: [usize; 2] = [1, 16];

/// The queries of a call, encoded for one block.
struct EncodedQueries {
    codes: Arc<BlockCodes<Pages>>,
    bytes: Arc<ByteVectors>,
    bounds: Vec<Option<QueryBounds>>,
}

pub(crate) struct BlockScan<'a> {
    hardware: &'a Hardware,
    blocks: &'a [VectorBlock<'a>],
    queries: &'a [ScanQuery<'a>],
    /// By block.
    encoded: Vec<EncodedQueries>,
}

impl<'a> BlockScan<'a> {
    pub fn new(
        hardware: &'a Hardware,
        blocks: &'a [VectorBlock<'a>],
        queries: &'a [ScanQuery<'a>],
    ) -> Result<BlockScan<'a>, Fallback> {
        let encoded = blocks.iter().map(|block| {
            let codes = hardware.residency.codes(*block).ok_or(Fallback::Uploading)?;
            block.rows.file().inspect(|file| file.record_short_scan());
            let (bytes, bounds) = codes.quantizer.queries(queries.iter().map(|query| query.vector));
            Ok(EncodedQueries { codes, bytes: Arc::new(bytes), bounds })
        });
        Ok(BlockScan { hardware, blocks, queries, encoded: encoded.collect::<Result<_, _>>()? })
    }

    /// Returns the hits of each query, or the reason why it has none. Fails if the device has failed.
    pub fn run(&self) -> Result<Vec<Result<ScanHits, Fallback>>, Fallback> {
        let mut results = vec![Err(Fallback::Ties); self.queries.len()];
        for factor in ATTEMPT_FACTORS {
            let mut filters = Vec::new();
            let mut tasks = Vec::new();
            // Each query with the block of each of its tasks.
            let mut open = Vec::new();
            for (query, result) in results.iter_mut().enumerate() {
                if *result == Err(Fallback::Ties) {
                    match self.tasks(query, factor, &mut filters) {
                        Ok(own) => open.push((
                            query,
                            Vec::from_iter(own.into_iter().map(|(block, task)| {
                                tasks.push(task);
                                block
                            })),
                        )),
                        Err(fallback) => *result = Err(fallback),
                    }
                }
            }
            let mut finalists = self.hardware.select(&tasks)?.into_iter();
            let mut stats = self.hardware.driver.stats.lock();
            stats.query_bytes += transferred_bytes(&tasks, &filters);
            stats.finalist_bytes += tasks.iter().map(|task| 4 * task.result_words() as u64).sum::<u64>();
            drop(stats);
            for (query, blocks) in open {
                let pages: Vec<_> = blocks.into_iter().zip(&mut finalists).collect();
                results[query] = self.hits(query, &pages)?;
            }
        }
        let answered = results.iter().flatten().count();
        self.hardware.driver.stats.lock().scans += (answered * self.blocks.len()) as u64;
        Ok(results)
    }

    /// Returns the tasks of a query, each with its block. Equal sets share their entry in `filters`.
    fn tasks(
        &self,
        query: usize,
        factor: usize,
        filters: &mut Vec<BlockFilter<'a>>,
    ) -> Result<Vec<(usize, Task)>, Fallback> {
        let ScanQuery { k, accepted, .. } = &self.queries[query];
        let mut tasks = Vec::new();
        for (block, (encoded, accepted)) in self.encoded.iter().zip(accepted).enumerate() {
            encoded.bounds[query].ok_or(Fallback::Unsupported)?;
            let pages = &encoded.codes.store.list;
            if accepted.is_some_and(|accepted| accepted.count() == 0) {
                continue;
            }
            let filter = accepted.map(|accepted| {
                filters.iter().position(|other| other.is(block, accepted)).unwrap_or_else(|| {
                    let pages = pages.iter().map(|page| page.filter(accepted)).collect();
                    filters.push(BlockFilter { block, accepted, pages });
                    filters.len() - 1
                })
            });
            for (number, page) in pages.iter().enumerate() {
                let task = Task {
                    page: page.clone(),
                    queries: encoded.bytes.clone(),
                    query,
                    count: (factor * finalist_count(*k)).min(page.rows.len()),
                    filter: filter.map(|filter| filters[filter].pages[number].clone()),
                };
                if !self.hardware.fits(&task) {
                    return Err(Fallback::OverBudget);
                }
                tasks.push((block, task));
            }
        }
        Ok(tasks)
    }

    /// Returns the hits among the finalists of these pages, each with its block. The outer error is a failure
    /// of the device.
    fn hits(
        &self,
        query: usize,
        pages: &[(usize, Finalists)],
    ) -> Result<Result<ScanHits, Fallback>, Fallback> {
        let Some(mut list) = ScanShortlist::new(self.blocks, &self.queries[query]) else {
            return Ok(Err(Fallback::Unsupported));
        };
        let bounds = |block: usize| self.encoded[block].bounds[query].as_ref();
        for (block, Finalists { rows, threshold }) in pages {
            let bounds = bounds(*block).ok_or(Fallback::Unsupported)?;
            rows.iter().for_each(|finalist| list.offer(*block, finalist.row, bounds.distances(finalist)));
            threshold.inspect(|threshold| list.omit_from(bounds.distance_min(*threshold)));
        }
        let mut is_confirmed = true;
        let hits = list.finish(|block, found| {
            let mut own_pages = pages.iter().filter(|(other, _)| *other == block);
            let finalist = own_pages.find_map(|(_, Finalists { rows, .. })| {
                rows.binary_search_by_key(&found.row, |finalist| finalist.row).ok().map(|at| &rows[at])
            });
            let range = bounds(block).zip(finalist).map(|(bounds, finalist)| bounds.distances(finalist));
            // A row without a bound can have any distance, also NaN.
            is_confirmed &=
                range.is_some_and(|range| range.contains(&found.distance) || *range.end() == f32::INFINITY);
        });
        if is_confirmed { Ok(hits.ok_or(Fallback::Ties)) } else { Err(Fallback::wrong_scan()) }
    }
}

/// A set of rows of one block, converted for each of its pages.
struct BlockFilter<'a> {
    block: usize,
    accepted: &'a Bitset,
    pages: Vec<Arc<[u32]>>,
}

impl BlockFilter<'_> {
    fn is(&self, block: usize, accepted: &Bitset) -> bool {
        self.block == block
            && (std::ptr::eq(self.accepted, accepted) || self.accepted.words() == accepted.words())
    }
}

fn transferred_bytes(tasks: &[Task], filters: &[BlockFilter<'_>]) -> u64 {
    let bitmaps = filters.iter().flat_map(|filter| &filter.pages).map(|words| size_of_val(&words[..]));
    tasks.iter().map(|task| task.page.width + 16).chain(bitmaps).sum::<usize>() as u64
}
