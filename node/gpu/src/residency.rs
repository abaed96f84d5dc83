//! Keeps the most used blocks on the device.
//!
//! A block evicts others only if it is used more than twice as often as all of them together. Blocks that are
//! scanned in turn therefore never evict each other. The counts are halved regularly, as in TinyLFU (Einziger
//! et al., 2017).

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

use flotilla_index::{Rows, VectorBlock};
use parking_lot::Mutex;

use crate::Hardware;
use crate::fallback::Fallback;
use crate::metric::Metric;
use crate::pool::{BufferPool, PooledBuffer, Purpose, buffer_bytes};

/// A page has at most 64 MiB, so that it fits into a binding and its dispatch is short.
const PAGE_WORDS_MAX: usize = 16 << 20;
/// A dispatch has at most 65,535 workgroups in each direction.
const PAGE_ROWS_MAX: usize = 1 << 21;
/// The first row of a page, and its number of rows.
const PAGE_HEADER_WORDS: usize = 2;
/// Limits the delay of a search by an upload. Later searches continue it.
const UPLOAD_PAGES_MAX: usize = 2;
/// Size of one write, and of the read-ahead in files.
const WRITE_WORDS: usize = 1 << 20;
/// The counts are halved after this many uses per block.
const AGING_USES: usize = 32;

/// The content of the slot of a block.
#[derive(Debug, Default)]
pub(crate) struct BlockState {
    uses: AtomicU64,
    /// Whether the error bound is not valid for one of the rows.
    is_unsupported: AtomicBool,
    pub copy: Mutex<BlockCopy>,
}

/// The rows of a block on the device. It has no pages unless the block is resident.
#[derive(Debug, Default)]
pub(crate) struct BlockCopy {
    pub pages: Vec<Page>,
    uploaded_pages: usize,
    pub norm_max: f32,
}

#[derive(Debug)]
pub(crate) struct Page {
    pub rows: Range<usize>,
    pub buffer: PooledBuffer,
}

/// All blocks that were scanned and still exist.
#[derive(Debug, Default)]
pub(crate) struct Residency {
    blocks: Vec<Weak<BlockState>>,
    uses_since_aging: usize,
}

fn split(rows: Range<usize>, len: usize) -> impl Iterator<Item = Range<usize>> {
    rows.clone().step_by(len).map(move |start| start..rows.end.min(start + len))
}

/// Returns the rows and the number of words of each page.
fn page_layout(rows: Rows<'_>) -> impl Iterator<Item = (Range<usize>, usize)> {
    let page_rows = ((PAGE_WORDS_MAX - PAGE_HEADER_WORDS) / rows.dims()).min(PAGE_ROWS_MAX);
    split(0..rows.len(), page_rows)
        .map(move |page| (page.clone(), PAGE_HEADER_WORDS + page.len() * rows.dims()))
}

/// Returns the size of the buffers for these rows.
pub(crate) fn resident_bytes(rows: Rows<'_>) -> u64 {
    page_layout(rows).map(|(_, words)| buffer_bytes(words)).sum()
}

impl Residency {
    /// Counts a use of the block, and returns its state once all rows are on the device.
    pub fn load(
        &mut self,
        hardware: &Hardware,
        block: VectorBlock<'_>,
        metric: Metric,
    ) -> Result<Arc<BlockState>, Fallback> {
        let state = self.count_use(block).filter(|state| !state.is_unsupported.load(Relaxed));
        let state = state.ok_or(Fallback::Unsupported)?;
        if state.copy.lock().pages.is_empty() {
            self.make_room(&hardware.pool, resident_bytes(block.rows), state.uses.load(Relaxed))?;
            let pages = page_layout(block.rows).map(|(rows, words)| {
                Ok(Page { rows, buffer: hardware.pool.acquire(Purpose::Resident, words)? })
            });
            state.copy.lock().pages = pages.collect::<Result<_, Fallback>>()?;
        }
        let result = state.copy.lock().continue_upload(hardware, block.rows, metric);
        if result == Err(Fallback::Unsupported) {
            state.is_unsupported.store(true, Relaxed);
            state.evict();
        }
        result.map(|()| state)
    }

    fn count_use(&mut self, block: VectorBlock<'_>) -> Option<Arc<BlockState>> {
        let slot = block.slot.get_or_init(|| {
            let state = Arc::new(BlockState::default());
            self.blocks.retain(|block| block.strong_count() > 0);
            self.blocks.push(Arc::downgrade(&state));
            state
        });
        let state = slot.clone().downcast::<BlockState>().ok()?;
        state.uses.fetch_add(1, Relaxed);
        self.uses_since_aging += 1;
        if self.uses_since_aging >= AGING_USES * self.blocks.len() {
            self.uses_since_aging = 0;
            for block in self.blocks() {
                block.uses.store(block.uses.load(Relaxed) / 2, Relaxed);
            }
        }
        Some(state)
    }

    pub fn blocks(&self) -> impl Iterator<Item = Arc<BlockState>> {
        self.blocks.iter().filter_map(Weak::upgrade)
    }

    /// Evicts the least used blocks for one with this size and count. Evicts nothing if it fails.
    fn make_room(&self, pool: &BufferPool, bytes: u64, uses: u64) -> Result<(), Fallback> {
        let mut resident: Vec<_> = self.blocks().filter(|block| block.bytes() > 0).collect();
        resident.sort_by_key(|block| block.uses.load(Relaxed));
        let mut free_bytes = pool.resident_bytes_max().saturating_sub(pool.resident_bytes.load(Relaxed));
        let mut victims = 0;
        let mut victim_uses = 0;
        while free_bytes < bytes {
            let victim = resident.get(victims).ok_or(Fallback::OverBudget)?;
            victim_uses += victim.uses.load(Relaxed);
            if uses <= 2 * (victim_uses + 1) {
                return Err(Fallback::OverBudget);
            }
            free_bytes += victim.bytes();
            victims += 1;
        }
        resident[..victims].iter().for_each(|victim| victim.evict());
        Ok(())
    }
}

impl BlockState {
    fn bytes(&self) -> u64 {
        self.copy.lock().pages.iter().map(|page| page.buffer.size()).sum()
    }

    pub fn evict(&self) {
        *self.copy.lock() = BlockCopy::default();
    }
}

impl BlockCopy {
    fn continue_upload(
        &mut self,
        hardware: &Hardware,
        rows: Rows<'_>,
        metric: Metric,
    ) -> Result<(), Fallback> {
        for page in self.pages[self.uploaded_pages..].iter().take(UPLOAD_PAGES_MAX) {
            let norm_max = page.write(hardware, rows, metric);
            // This also frees the staging memory of an incomplete page.
            hardware.driver.run(hardware.driver.commands())?;
            self.norm_max = self.norm_max.max(norm_max.ok_or(Fallback::Unsupported)?);
            self.uploaded_pages += 1;
        }
        if self.uploaded_pages < self.pages.len() { Err(Fallback::Uploading) } else { Ok(()) }
    }
}

impl Page {
    /// Queues the writes of the page. Returns the largest norm, or `None` if a row is not supported.
    fn write(&self, hardware: &Hardware, rows: Rows<'_>, metric: Metric) -> Option<f32> {
        let mut words = vec![self.rows.start as u32, self.rows.len() as u32];
        let mut offset = 0;
        let mut norm_max = 0.0_f32;
        for part in split(self.rows.clone(), WRITE_WORDS / rows.dims()) {
            rows.will_read(part.start..part.end + part.len());
            for row in part.clone().map(|row| rows.row(row as u32)) {
                norm_max = norm_max.max(metric.norm(row)?);
                words.extend_from_slice(bytemuck::cast_slice(row));
            }
            rows.release(part);
            let bytes: &[u8] = bytemuck::cast_slice(&words);
            hardware.driver.queue.write_buffer(&self.buffer, offset, bytes);
            hardware.stats.lock().block_bytes += bytes.len() as u64;
            offset += bytes.len() as u64;
            words.clear();
        }
        Some(norm_max)
    }
}
