//! Word indexes for a sealed segment that lacks them: the field was declared later, or an older version wrote
//! the segment.
//!
//! The background rewrites such a segment. Until then, the first read of a field indexes its texts, and all
//! later ones use that index. A stopped read leaves its progress to the next one. Large indexes are in
//! temporary files, so that memory stays bounded.

use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::task;
use flotilla_meter as meter;
use flotilla_model::limits::FIELDS_MAX;
use flotilla_model::record::Payload;
use parking_lot::Mutex;

use super::word_index::{TextField, WordIndex, WordIndexWriter};
use super::write::PART_BYTES_MAX;
use crate::Fault;

/// A charge that ends an attempt on a thread of the runtime, before a step without checkpoints.
const LONG_STEP_WORK: usize = 3 * meter::MILLISECOND;
/// A part up to this size is written within a few milliseconds.
const SHORT_PART_BYTES_MAX: usize = 512 << 10;
/// Interval between the checkpoints of a waiting read.
const WAIT_STEP: Duration = Duration::from_millis(1);

/// Gives the temporary files different names.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// The interim indexes of one segment.
#[derive(Default)]
pub(super) struct InterimWords {
    /// The oldest is first.
    indexes: Mutex<Vec<(TextField, Arc<InterimIndex>)>>,
}

struct InterimIndex {
    complete: OnceLock<Arc<WordIndex>>,
    /// The read that builds the index holds this lock, also while it is paused. `None` at the end.
    state: Mutex<Option<InterimBuild>>,
    memory_bytes: AtomicUsize,
}

struct InterimBuild {
    writer: Box<WordIndexWriter>,
    next_row: u32,
    /// Whether the next write needs a thread of its own, so that the read can stop.
    is_large: bool,
}

impl InterimIndex {
    /// Writes a full part, or the index after its last row, unless another read has taken over.
    fn write(&self, rows: u32) -> Result<(), Fault> {
        let Some(mut state) = self.state.try_lock() else { return Ok(()) };
        let Some(build) = &mut *state else { return Ok(()) };
        if build.next_row == rows {
            let index = build.writer.finish_temporary()?;
            self.memory_bytes.store(index.memory_bytes(), Ordering::Relaxed);
            self.complete.get_or_init(|| Arc::new(index));
            *state = None;
        } else if build.writer.bytes() >= PART_BYTES_MAX {
            build.writer.end_part()?;
        }
        Ok(())
    }
}

impl InterimWords {
    /// Returns the index of a field for the `rows` rows of the payload index in `dir`. Waits while another
    /// read builds it.
    pub(super) fn get(
        &self,
        field: &TextField,
        dir: &Path,
        rows: u32,
        payload_of: impl Fn(u32) -> Result<Payload, Fault>,
    ) -> Result<Arc<WordIndex>, Fault> {
        loop {
            if let Some(index) = self.try_get(field, dir, rows, &payload_of)? {
                return Ok(index);
            }
            meter::charge(LONG_STEP_WORK);
            drop(self.entry(field, dir).state.try_lock_for(WAIT_STEP));
        }
    }

    /// Like [`InterimWords::get`], but returns `None` instead of waiting.
    pub(super) fn try_get(
        &self,
        field: &TextField,
        dir: &Path,
        rows: u32,
        payload_of: &dyn Fn(u32) -> Result<Payload, Fault>,
    ) -> Result<Option<Arc<WordIndex>>, Fault> {
        let interim = self.entry(field, dir);
        while let Some(mut state) = interim.state.try_lock()
            && let Some(build) = &mut *state
        {
            while build.next_row < rows && build.writer.bytes() < PART_BYTES_MAX {
                let payload = payload_of(build.next_row)?;
                let work = meter::uninterrupted(|| {
                    build.writer.add(&payload);
                    meter::usage().work
                });
                build.next_row += 1;
                build.is_large |= build.writer.bytes() > SHORT_PART_BYTES_MAX;
                interim.memory_bytes.store(build.writer.bytes(), Ordering::Relaxed);
                meter::charge(work as usize);
            }
            // After a stop within the write, each later read would have to repeat it.
            meter::charge(LONG_STEP_WORK);
            let is_detached = build.is_large && !task::is_simulated();
            drop(state);
            let shared = interim.clone();
            let write = move || shared.write(rows);
            if is_detached { meter::detached(write) } else { meter::uninterrupted(write) }?;
        }
        Ok(interim.complete.get().cloned())
    }

    fn entry(&self, field: &TextField, dir: &Path) -> Arc<InterimIndex> {
        let mut indexes = self.indexes.lock();
        if let Some((_, index)) = indexes.iter().find(|(other, _)| other == field) {
            return index.clone();
        }
        if indexes.len() == FIELDS_MAX {
            indexes.remove(0);
        }
        let path = dir.join(format!("interim-{}", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)));
        let writer = Box::new(WordIndexWriter::new(field.clone(), path));
        let state = Mutex::new(Some(InterimBuild { writer, next_row: 0, is_large: false }));
        let index =
            Arc::new(InterimIndex { complete: OnceLock::new(), state, memory_bytes: AtomicUsize::new(0) });
        indexes.push((field.clone(), index.clone()));
        index
    }

    /// Approximate memory size, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.indexes.lock().iter().map(|(_, index)| index.memory_bytes.load(Ordering::Relaxed)).sum()
    }

    /// Drops the indexes that use memory, except those that a read is building.
    pub(super) fn release_memory(&self) {
        self.indexes
            .lock()
            .retain(|(_, index)| index.state.is_locked() || index.memory_bytes.load(Ordering::Relaxed) == 0);
    }
}
