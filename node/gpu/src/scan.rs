//! Exact search of a resident block.
//!
//! The device computes all distances, and returns the rows below a **threshold**: at most `2 * k`
//! **finalists**. The processor scores them again. If the threshold minus the [error bound](crate::metric)
//! exceeds the distance of the last hit, no other row can be a hit or tied with one.

use flotilla_index::neighbor::from_ordered;
use flotilla_index::{Bitset, BlockQuery, Neighbor, PackedMetric, Stats, VectorBlock, VectorQuery};

use crate::Hardware;
use crate::fallback::Fallback;
use crate::metric::Metric;
use crate::pool::Purpose;
use crate::residency::{BlockCopy, Residency};

// The shaders define the same sizes.
pub(crate) const TILE_QUERIES: usize = 8;
const TILE_ROWS: usize = 64;
const GROUP_KEYS: usize = 4_096;
const BATCH_HEADER_WORDS: usize = 4;
const QUERY_FIELDS: usize = 4;
const SELECTION_WORDS: usize = 3 + 256;
const RESULT_HEADER_WORDS: usize = 2;
const REJECTED: u32 = u32::MAX;

/// These limits keep a submission short, because drivers reset a device that is busy for seconds.
const PASS_QUERIES_MAX: usize = 32;
const SUBMISSION_PAGES_MAX: usize = 4;

/// The answer of the device to one query.
pub(crate) struct Finalists {
    rows: Vec<u32>,
    /// The lowest key of all other rows.
    threshold: u32,
    row_norm_max: f32,
}

pub(crate) struct BlockScan<'a> {
    pub hardware: &'a Hardware,
    pub block: VectorBlock<'a>,
    pub metric: Metric,
}

impl BlockScan<'_> {
    /// Returns the finalists of each query, in as many passes as the memory requires.
    pub fn select(
        &self,
        residency: &mut Residency,
        queries: &[BlockQuery<'_>],
    ) -> Result<Vec<Finalists>, Fallback> {
        let result_words = queries.iter().map(|query| self.result_words(query)).max().unwrap_or(0);
        let input_words = BATCH_HEADER_WORDS + QUERY_FIELDS + self.block.rows.dims() + self.bitmap_words();
        let query_words = input_words + self.block.rows.len() + SELECTION_WORDS + 2 * result_words;
        let pass_len = (self.hardware.pool.call_words_max() / query_words).min(PASS_QUERIES_MAX);
        if pass_len == 0 {
            return Err(Fallback::OverBudget);
        }
        let state = residency.load(self.hardware, self.block, self.metric)?;
        let copy = state.copy.lock();
        let mut finalists = Vec::with_capacity(queries.len());
        for pass in queries.chunks(pass_len) {
            let results = self.run_pass(&copy, pass)?;
            let mut start = 0;
            for query in pass {
                let result = &results[start..][..self.result_words(query)];
                let rows = result[RESULT_HEADER_WORDS..].get(..result[1] as usize).ok_or_else(wrong_scan)?;
                finalists.push(Finalists {
                    rows: rows.to_vec(),
                    threshold: result[0],
                    row_norm_max: copy.norm_max,
                });
                start += result.len();
            }
        }
        Ok(finalists)
    }

    fn finalists_max(&self, query: &BlockQuery<'_>) -> usize {
        query.k.saturating_mul(2).min(self.block.rows.len())
    }

    fn result_words(&self, query: &BlockQuery<'_>) -> usize {
        RESULT_HEADER_WORDS + self.finalists_max(query)
    }

    fn bitmap_words(&self) -> usize {
        self.block.rows.len().div_ceil(32)
    }

    /// Returns the structure of `batch.wgsl`. Queries with equal filters share one bitmap.
    fn encode(&self, queries: &[BlockQuery<'_>]) -> Vec<u32> {
        let rows = self.block.rows;
        let is_angle = self.metric.function == PackedMetric::Angle;
        let mut words =
            vec![rows.dims() as u32, rows.len() as u32, queries.len() as u32, u32::from(is_angle)];
        let mut bitmaps: Vec<&[u64]> = Vec::new();
        let mut result_start = 0;
        for query in queries {
            let bitmap_start = query.accepted.map(Bitset::words).map_or(0, |bitmap| {
                let position = bitmaps.iter().position(|other| *other == bitmap).unwrap_or_else(|| {
                    bitmaps.push(bitmap);
                    bitmaps.len() - 1
                });
                queries.len() * (QUERY_FIELDS + rows.dims()) + position * self.bitmap_words()
            });
            words.extend([self.finalists_max(query), result_start, bitmap_start].map(|field| field as u32));
            words.push(self.metric.norm(query.vector).map_or(0.0, f32::recip).to_bits());
            result_start += self.result_words(query);
        }
        for query in queries {
            append_resized(&mut words, bytemuck::cast_slice(query.vector), rows.dims());
        }
        for bitmap in bitmaps {
            append_resized(&mut words, bytemuck::cast_slice(bitmap), self.bitmap_words());
        }
        words
    }

    /// Returns the results of `select.wgsl`.
    fn run_pass(&self, copy: &BlockCopy, queries: &[BlockQuery<'_>]) -> Result<Vec<u32>, Fallback> {
        let Hardware { driver, pool, stats, .. } = self.hardware;
        let input = self.encode(queries);
        let mut output = vec![0_u32; queries.iter().map(|query| self.result_words(query)).sum()];
        let batch = pool.acquire(Purpose::Scratch, input.len())?;
        let keys = pool.acquire(Purpose::Scratch, queries.len() * self.block.rows.len())?;
        let selections = pool.acquire(Purpose::Scratch, queries.len() * SELECTION_WORDS)?;
        let results = pool.acquire(Purpose::Scratch, output.len())?;
        let readback = pool.acquire(Purpose::Readback, output.len())?;
        driver.queue.write_buffer(&batch, 0, bytemuck::cast_slice(&input));

        let mut commands = driver.commands();
        for (number, page) in (1_usize..).zip(&copy.pages) {
            let tiles = [page.rows.len().div_ceil(TILE_ROWS), queries.len().div_ceil(TILE_QUERIES)];
            driver.dispatch(
                &mut commands,
                driver.distances(self.metric),
                &[&batch, &page.buffer, &keys],
                tiles,
            );
            if number.is_multiple_of(SUBMISSION_PAGES_MAX) {
                driver.run(std::mem::replace(&mut commands, driver.commands()))?;
            }
        }
        commands.clear_buffer(&selections, 0, None);
        commands.clear_buffer(&results, 0, None);
        let groups = [self.block.rows.len().div_ceil(GROUP_KEYS), queries.len()];
        for _ in 0..size_of::<u32>() {
            driver.dispatch(&mut commands, &driver.count, &[&batch, &selections, &keys], groups);
            driver.dispatch(&mut commands, &driver.narrow, &[&batch, &selections], [1, queries.len()]);
        }
        driver.dispatch(&mut commands, &driver.gather, &[&batch, &selections, &keys, &results], groups);
        driver.download(commands, &results, &readback, bytemuck::cast_slice_mut(&mut output))?;

        let mut stats = stats.lock();
        stats.query_bytes += size_of_val(&input[..]) as u64;
        stats.finalist_bytes += size_of_val(&output[..]) as u64;
        Ok(output)
    }

    /// Returns the hits among the finalists, if they are certainly those of the whole block.
    pub fn rescore(&self, query: &BlockQuery<'_>, finalists: Finalists) -> Result<Vec<Neighbor>, Fallback> {
        let query_norm = self.metric.norm(query.vector).ok_or(Fallback::Unsupported)?;
        let Finalists { mut rows, threshold, row_norm_max } = finalists;
        let len = self.block.rows.len();
        rows.sort_unstable();
        // Even a defective device must not reveal a row that the filter rejects.
        let are_accepted = rows
            .iter()
            .all(|row| (*row as usize) < len && query.accepted.is_none_or(|bits| bits.contains(*row)));
        if !are_accepted || !rows.is_sorted_by(|a, b| a < b) {
            return Err(wrong_scan());
        }
        let exact = VectorQuery::new(self.block.rows, self.block.distance, query.vector);
        let mut hits = exact.rescore(rows.len(), rows.into_iter(), &mut Stats::default());
        if threshold == REJECTED {
            let accepted = query
                .accepted
                .map_or(len, |bits| bits.iter().take_while(|row| (*row as usize) < len).count());
            if hits.len() != accepted {
                return Err(wrong_scan());
            }
        } else {
            let border = self.metric.distance_range(from_ordered(threshold), query_norm, row_norm_max);
            if !hits.iter().all(|hit| f64::from(hit.distance) <= border.end) {
                return Err(wrong_scan());
            }
            if hits.partition_point(|hit| f64::from(hit.distance) < border.start) < query.k {
                return Err(Fallback::Ties);
            }
        }
        hits.truncate(query.k);
        self.hardware.stats.lock().scans += 1;
        Ok(hits)
    }
}

fn wrong_scan() -> Fallback {
    Fallback::WrongResult("a scan".to_owned())
}

/// Appends `values`, cut or padded with zeros to `len` words.
fn append_resized(words: &mut Vec<u32>, values: &[u32], len: usize) {
    let end = words.len() + len;
    words.extend_from_slice(values);
    words.resize(end, 0);
}
