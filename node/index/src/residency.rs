//! Keeps the codes of the most used blocks in the memory of a device.
//!
//! **Eviction.** A block evicts others only if it is used more than twice as often as all of them together.
//! Blocks that are scanned in turn therefore never evict each other. The counts are halved regularly, as in
//! TinyLFU (Einziger et al., 2017).
//!
//! **Encoding.** The searches of a block create its codes, one chunk after the other. Each of them may
//! contribute as much time as it can afford, and a search that is stopped loses no chunk.

use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};

use flotilla_meter as meter;
use parking_lot::Mutex;

use crate::block_scan::VectorBlock;
use crate::byte_vectors::ByteVectors;
use crate::quantizer::Quantizer;

/// Rows per chunk. The tiles of both devices divide it.
pub const CHUNK_ROWS: usize = 768;
/// The counts are halved after this many uses per block.
const AGING_USES: usize = 32;

/// The memory of a device for the codes of one block. Dropping it frees that memory.
pub trait CodeStore: Send + Sync + 'static {
    /// Whether the device is an accelerator. Each block has one slot for those, and one for the processor.
    const IS_ACCELERATOR: bool;

    /// Stores the rows from `chunk * CHUNK_ROWS` on. It is called once for each chunk, on any thread.
    fn write(&self, chunk: usize, rows: ByteVectors);
}

/// The codes of one block.
#[derive(Debug)]
pub struct BlockCodes<S> {
    /// Encodes the queries.
    pub quantizer: Quantizer,
    /// Contains the rows.
    pub store: S,
    written: Vec<OnceLock<()>>,
    next_chunk: AtomicUsize,
    is_complete: AtomicBool,
    bytes: u64,
    resident_bytes: Arc<AtomicU64>,
}

impl<S> Drop for BlockCodes<S> {
    fn drop(&mut self) {
        self.resident_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

/// The content of the slot of a block.
#[derive(Debug)]
struct BlockState<S> {
    uses: AtomicU64,
    codes: Mutex<Option<Arc<BlockCodes<S>>>>,
}

/// See the module.
#[derive(Debug)]
pub struct Residency<S> {
    blocks: Mutex<KnownBlocks<S>>,
    resident_bytes: Arc<AtomicU64>,
}

/// All blocks that were scanned and still exist.
#[derive(Debug)]
struct KnownBlocks<S> {
    states: Vec<Weak<BlockState<S>>>,
    uses_since_aging: usize,
    /// Until the next aging, the size at which the device has refused further memory.
    refused_at: Option<u64>,
}

/// The conditions under which a block gets codes.
#[derive(Clone, Copy, Debug)]
pub struct Admission {
    /// Number of queries in this use of the block.
    pub queries: usize,
    /// Maximum size of the codes of all blocks.
    pub bytes_max: u64,
}

/// Returns the size of the codes of this number of rows, with their terms.
pub fn code_bytes(rows: usize, width: usize) -> u64 {
    (rows.next_multiple_of(256) * (width + 16)) as u64
}

impl<S> Default for Residency<S> {
    fn default() -> Residency<S> {
        let blocks = KnownBlocks { states: Vec::new(), uses_since_aging: 0, refused_at: None };
        Residency { blocks: Mutex::new(blocks), resident_bytes: Arc::default() }
    }
}

impl<S: CodeStore> Residency<S> {
    /// Returns the size of all codes, including evicted ones that a scan still reads.
    pub fn resident_bytes(&self) -> u64 {
        self.resident_bytes.load(Relaxed)
    }

    /// Returns the codes of a block if they are complete.
    pub fn codes(&self, block: VectorBlock<'_>) -> Option<Arc<BlockCodes<S>>> {
        let slot = block.slots.0[usize::from(S::IS_ACCELERATOR)].get()?;
        let codes = slot.downcast_ref::<BlockState<S>>()?.codes.lock().clone()?;
        codes.is_complete.load(Acquire).then_some(codes)
    }

    /// Counts a use of the block, and returns its codes, which may be incomplete. Returns `None` if the block
    /// gets no memory. `allocate` receives the width of the codes, and returns `None` if the device is full.
    pub fn admit(
        &self,
        block: VectorBlock<'_>,
        admission: Admission,
        allocate: impl FnOnce(usize) -> Option<S>,
    ) -> Option<Arc<BlockCodes<S>>> {
        let width = Quantizer::width_for(block.rows, block.distance)?;
        let bytes = code_bytes(block.rows.len(), width);
        let mut blocks = self.blocks.lock();
        let state = blocks.count_use(block, admission.queries)?;
        // Further searches of this block wait here for the one that creates the codes.
        let Some(mut slot) = state.codes.try_lock().filter(|codes| codes.is_none()) else {
            drop(blocks);
            return state.codes.lock().clone();
        };
        let uses = state.uses.load(Relaxed);
        let bytes_max = admission.bytes_max.min(blocks.refused_at.unwrap_or(u64::MAX));
        let missing_bytes = (self.resident_bytes() + bytes).saturating_sub(bytes_max);
        if !blocks.evict(missing_bytes, uses) {
            return None;
        }
        let Some(store) = allocate(width) else {
            blocks.refused_at = Some(self.resident_bytes());
            return None;
        };
        self.resident_bytes.fetch_add(bytes, Relaxed);
        // The sample can wait for the disk.
        drop(blocks);
        let codes = BlockCodes {
            quantizer: Quantizer::new(block.rows, block.distance, width),
            store,
            written: vec![OnceLock::new(); block.rows.len().div_ceil(CHUNK_ROWS)],
            next_chunk: AtomicUsize::new(0),
            is_complete: AtomicBool::new(false),
            bytes,
            resident_bytes: self.resident_bytes.clone(),
        };
        Some(slot.insert(Arc::new(codes)).clone())
    }

    /// Evicts all blocks.
    pub fn clear(&self) {
        let states: Vec<_> = self.blocks.lock().states.iter().filter_map(Weak::upgrade).collect();
        states.iter().for_each(|state| drop(state.codes.lock().take()));
    }
}

impl<S: CodeStore> KnownBlocks<S> {
    fn count_use(&mut self, block: VectorBlock<'_>, queries: usize) -> Option<Arc<BlockState<S>>> {
        let slot = block.slots.0[usize::from(S::IS_ACCELERATOR)].get_or_init(|| {
            let state = Arc::new(BlockState::<S> { uses: AtomicU64::new(0), codes: Mutex::new(None) });
            self.states.retain(|state| state.strong_count() > 0);
            self.states.push(Arc::downgrade(&state));
            state
        });
        self.uses_since_aging += 1;
        if self.uses_since_aging > AGING_USES * self.states.len() {
            self.uses_since_aging = 0;
            self.refused_at = None;
            for state in self.states.iter().filter_map(Weak::upgrade) {
                state.uses.store(state.uses.load(Relaxed).div_ceil(2), Relaxed);
            }
        }
        let state = slot.clone().downcast::<BlockState<S>>().ok()?;
        state.uses.fetch_add(queries as u64, Relaxed);
        Some(state)
    }

    /// Evicts the least used blocks, to free `bytes` for one with this count. Evicts nothing if it fails.
    fn evict(&self, bytes: u64, uses: u64) -> bool {
        if bytes == 0 {
            return true;
        }
        let resident = self.states.iter().filter_map(Weak::upgrade).filter_map(|state| {
            let bytes = state.codes.try_lock()?.as_ref()?.bytes;
            Some((state.uses.load(Relaxed), bytes, state))
        });
        let mut resident: Vec<_> = resident.collect();
        resident.sort_by_key(|(uses, ..)| *uses);
        let mut freed_bytes = 0;
        let mut victim_uses = 0;
        let last_victim = resident.iter().position(|(own_uses, own_bytes, _)| {
            victim_uses += own_uses;
            freed_bytes += own_bytes;
            freed_bytes >= bytes
        });
        let Some(last_victim) = last_victim.filter(|_| uses > 2 * (victim_uses + 1)) else { return false };
        resident[..=last_victim].iter().for_each(|(.., state)| drop(state.codes.lock().take()));
        true
    }
}

impl<S: CodeStore> BlockCodes<S> {
    /// Encodes about `rows_max` further rows of the block, at least one chunk. Returns whether the codes are
    /// complete.
    pub fn encode(&self, block: VectorBlock<'_>, rows_max: usize) -> bool {
        if self.is_complete.load(Acquire) {
            return true;
        }
        for _ in 0..rows_max.div_ceil(CHUNK_ROWS).max(1) {
            meter::read(CHUNK_ROWS * block.rows.dims() * size_of::<f32>());
            let chunk = self.next_chunk.fetch_add(1, Relaxed);
            if chunk < self.written.len() {
                self.write_once(block, chunk);
            }
            if chunk + 1 >= self.written.len() {
                // Waits for the chunks that other threads still encode.
                (0..self.written.len()).for_each(|chunk| self.write_once(block, chunk));
                self.is_complete.store(true, Release);
                return true;
            }
        }
        false
    }

    /// It has no checkpoint, so a thread that waits for the chunk never waits for a paused one.
    fn write_once(&self, block: VectorBlock<'_>, chunk: usize) {
        self.written[chunk].get_or_init(|| {
            let rows = chunk_rows(chunk, block.rows.len());
            block.rows.will_read(rows.start..rows.end + CHUNK_ROWS);
            // The codes of a damaged row would hide it from all later searches.
            block.rows.verify(rows.clone());
            let vectors = rows.clone().map(|row| block.rows.unverified(row..row + 1));
            self.store.write(chunk, self.quantizer.rows(vectors));
            block.rows.release(rows);
        });
    }
}

/// Returns the rows of a chunk in a block with `len` rows.
pub(crate) fn chunk_rows(chunk: usize, len: usize) -> Range<usize> {
    chunk * CHUNK_ROWS..len.min((chunk + 1) * CHUNK_ROWS)
}
