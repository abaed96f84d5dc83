//! The blocks of one object in the cache: a sparse file, and the state of each block.
//!
//! ```text
//! absent ──claim──> loading ──> present ──claim, if not pinned──> loading ──> absent
//! ```
//!
//! Only the owner of a claim writes or frees a block. A pin is possible in each state, and keeps a present
//! block present. The file is not durable, and never on a simulated disk.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_platform::file::{FileExt as _, punch_hole};
use parking_lot::{Condvar, Mutex};

use super::location::ObjectLayout;
use crate::Fault;

const PRESENT: u32 = 1;
const CLAIMED: u32 = 2;
/// A reader has used the block since eviction last visited it.
const REFERENCED: u32 = 4;
/// No reader has used the block since it was fetched.
const UNREAD: u32 = 8;
/// The remaining bits count the pins.
const PIN: u32 = 16;

#[derive(Debug)]
pub(super) struct CachedObject {
    pub layout: ObjectLayout,
    /// Number of open [`ObjectFile`](super::ObjectFile)s.
    pub holders: AtomicUsize,
    pub path: PathBuf,
    states: Box<[AtomicU32]>,
    /// The number of failed fetches, and the reason of the last one.
    failures: Mutex<(u64, Option<Fault>)>,
    claim_ended: Condvar,
}

impl CachedObject {
    /// Creates no file yet.
    pub fn new(layout: ObjectLayout, path: PathBuf) -> CachedObject {
        let states = (0..layout.blocks).map(|_| AtomicU32::new(0)).collect();
        let holders = AtomicUsize::new(0);
        CachedObject {
            layout,
            holders,
            path,
            states,
            failures: Mutex::default(),
            claim_ended: Condvar::new(),
        }
    }

    /// Opens the file, which has the length of the object.
    pub fn open(&self) -> io::Result<File> {
        let open = || File::options().read(true).write(true).create(true).truncate(false).open(&self.path);
        let file = open().or_else(|_| {
            self.path.parent().into_iter().try_for_each(flotilla_platform::private::create_dir_all)?;
            open()
        })?;
        if file.metadata()?.len() == 0 {
            file.set_len(self.layout.bytes_of(self.layout.blocks))?;
        }
        Ok(file)
    }

    fn states(&self, blocks: &Range<u32>) -> &[AtomicU32] {
        &self.states[blocks.start as usize..blocks.end as usize]
    }

    pub fn contains(&self, blocks: &Range<u32>) -> bool {
        self.states(blocks).iter().all(|state| state.load(Ordering::Acquire) & PRESENT != 0)
    }

    /// Whether each of the blocks is present or claimed.
    fn expects(&self, blocks: &Range<u32>) -> bool {
        self.states(blocks).iter().all(|state| state.load(Ordering::Acquire) & (PRESENT | CLAIMED) != 0)
    }

    /// Returns the number of blocks right before `block` that readers have used, up to `max`.
    pub fn read_before(&self, block: u32, max: u32) -> u32 {
        let states = self.states(&(block.saturating_sub(max)..block)).iter().rev();
        states.take_while(|state| state.load(Ordering::Relaxed) & (PRESENT | UNREAD) == PRESENT).count()
            as u32
    }

    /// Records a read of present blocks. Returns whether it is the first one since one of them was fetched.
    pub fn mark_read(&self, blocks: &Range<u32>) -> bool {
        let mut is_first = false;
        for state in self.states(blocks) {
            if state.load(Ordering::Relaxed) & (REFERENCED | UNREAD) != REFERENCED {
                state.fetch_or(REFERENCED, Ordering::Relaxed);
                is_first |= state.fetch_and(!UNREAD, Ordering::Relaxed) & UNREAD != 0;
            }
        }
        is_first
    }

    /// Claims a present block for its eviction, unless it is pinned. With `spares_used`, a block that was
    /// read since the last call stays (CLOCK: Corbató 1968).
    pub fn claim_present(&self, block: u32, spares_used: bool) -> bool {
        let state = &self.states[block as usize];
        if state.fetch_and(!REFERENCED, Ordering::Relaxed) & REFERENCED != 0 && spares_used {
            return false;
        }
        let claim = |bits: u32| (bits < PIN && bits & PRESENT != 0).then_some(CLAIMED);
        state.try_update(Ordering::AcqRel, Ordering::Acquire, claim).is_ok()
    }

    /// Frees the space of blocks after [`CachedObject::claim_present`], and ends their claims.
    pub fn free(&self, blocks: Range<u32>) {
        let offset = self.layout.bytes_of(blocks.start);
        let len = self.layout.bytes_of(blocks.len() as u32);
        if let Err(error) = self.open().and_then(|file| punch_hole(&file, offset, len)) {
            tracing::warn!(file = %self.path.display(), %error, "cannot free space in the cache of objects");
        }
        for state in self.states(&blocks) {
            state.fetch_and(!CLAIMED, Ordering::Release);
        }
        self.notify();
    }

    fn notify(&self) {
        // With the lock, no waiter is between its test and its wait.
        drop(self.failures.lock());
        self.claim_ended.notify_all();
    }

    /// Returns the number of failed fetches so far.
    pub fn failures(&self) -> u64 {
        self.failures.lock().0
    }

    /// Returns the reason of the last failed fetch.
    pub fn last_failure(&self) -> Fault {
        self.failures.lock().1.clone().unwrap_or(Fault::Cancelled)
    }

    /// Waits for at most `timeout` while the blocks are incomplete, and claims cover the missing ones.
    /// Returns whether that is still so.
    pub fn wait_for_claims(&self, blocks: &Range<u32>, timeout: Duration) -> bool {
        let is_pending = || !self.contains(blocks) && self.expects(blocks);
        let mut failures = self.failures.lock();
        self.claim_ended.wait_while_for(&mut failures, |_| is_pending(), timeout).timed_out()
    }
}

impl Drop for CachedObject {
    fn drop(&mut self) {
        // The file exists only if a block was ever cached.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Prevents the eviction of blocks while it exists.
#[derive(Debug)]
pub(super) struct BlockPin {
    pub object: Arc<CachedObject>,
    pub blocks: Range<u32>,
}

impl BlockPin {
    pub fn new(object: &Arc<CachedObject>, blocks: Range<u32>) -> BlockPin {
        for state in object.states(&blocks) {
            state.fetch_add(PIN, Ordering::AcqRel);
        }
        BlockPin { object: object.clone(), blocks }
    }
}

impl Drop for BlockPin {
    fn drop(&mut self) {
        for state in self.object.states(&self.blocks) {
            state.fetch_sub(PIN, Ordering::Release);
        }
    }
}

/// The right to write absent blocks. Dropping it leaves them absent.
pub(super) struct BlockClaim {
    pub object: Arc<CachedObject>,
    /// Ascending, and possibly with gaps.
    pub blocks: Vec<u32>,
}

impl BlockClaim {
    /// Claims those of the blocks that are neither present nor claimed; `None` if there are none.
    pub fn of_absent(object: &Arc<CachedObject>, blocks: Range<u32>) -> Option<BlockClaim> {
        let claim = |bits: u32| (bits & (PRESENT | CLAIMED) == 0).then_some(bits | CLAIMED);
        let is_claimed = |block: &u32| {
            object.states[*block as usize].try_update(Ordering::AcqRel, Ordering::Acquire, claim).is_ok()
        };
        let blocks: Vec<u32> = blocks.filter(is_claimed).collect();
        (!blocks.is_empty()).then(|| BlockClaim { object: object.clone(), blocks })
    }

    /// Returns the range from the first claimed block to the last one.
    pub fn span(&self) -> Range<u32> {
        self.blocks.first().map_or(0, |first| *first)..self.blocks.last().map_or(0, |last| last + 1)
    }

    /// Writes the claimed blocks from `content`, which starts at the block `first`.
    pub fn write(&self, first: u32, content: &[u8]) -> io::Result<()> {
        let layout = &self.object.layout;
        let file = self.object.open()?;
        for run in self.blocks.chunk_by(|a, b| a + 1 == *b) {
            let start = layout.bytes_of(run[0] - first) as usize;
            let bytes = &content[start..][..layout.bytes_of(run.len() as u32) as usize];
            file.write_all_at(bytes, layout.bytes_of(run[0]))?;
        }
        Ok(())
    }

    /// Makes the written blocks present, and returns them.
    pub fn complete(mut self, is_fetched: bool) -> Vec<u32> {
        let bits = PRESENT | if is_fetched { UNREAD } else { 0 };
        for block in &self.blocks {
            let state = &self.object.states[*block as usize];
            let _ = state.try_update(Ordering::AcqRel, Ordering::Acquire, |old| Some(old & !CLAIMED | bits));
        }
        std::mem::take(&mut self.blocks)
    }

    /// Ends the claim with a reason for the readers that wait.
    pub fn fail(self, reason: Fault) {
        let mut failures = self.object.failures.lock();
        *failures = (failures.0 + 1, Some(reason));
    }
}

impl Drop for BlockClaim {
    fn drop(&mut self) {
        for block in &self.blocks {
            self.object.states[*block as usize].fetch_and(!CLAIMED, Ordering::Release);
        }
        self.object.notify();
    }
}
