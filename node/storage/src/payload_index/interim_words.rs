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

use flotilla_meter as meter;
use flotilla_model::limits::FIELDS_MAX;
use flotilla_model::record::Payload;
use parking_lot::Mutex;

use super::word_index::{TextField, WordIndex, WordIndexWriter};
use super::write::PART_BYTES_MAX;
use crate::Fault;

/// A charge that ends an attempt on a thread of the runtime, before a step without checkpoints.
const LONG_STEP_WORK: usize = 3 * meter::MILLISECOND;
/// Interval between the checkpoints of a waiting read.
const WAIT_STEP: Duration = Duration::from_millis(1);

/// The interim indexes of one segment.
#[derive(Default)]
pub(super) struct InterimWords {
    /// The oldest is first.
    indexes: Mutex<Vec<(TextField, Arc<InterimIndex>)>>,
    /// Gives the temporary files different names.
    next_number: AtomicU64,
}

struct InterimIndex {
    complete: OnceLock<Arc<WordIndex>>,
    /// The read that builds the index holds this lock, also while it is paused.
    state: Mutex<BuildState>,
    memory_bytes: AtomicUsize,
}

enum BuildState {
    Building { writer: Box<WordIndexWriter>, next_row: u32 },
    Complete,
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
        let Some(mut state) = interim.state.try_lock() else { return Ok(interim.complete.get().cloned()) };
        let (writer, next_row) = match &mut *state {
            BuildState::Complete => return Ok(interim.complete.get().cloned()),
            BuildState::Building { writer, next_row } => (writer, next_row),
        };
        while *next_row < rows {
            if writer.bytes() >= PART_BYTES_MAX {
                meter::charge(LONG_STEP_WORK);
                meter::uninterrupted(|| writer.end_part())?;
            }
            let payload = payload_of(*next_row)?;
            let work = meter::uninterrupted(|| {
                writer.add(&payload);
                meter::usage().work
            });
            *next_row += 1;
            interim.memory_bytes.store(writer.bytes(), Ordering::Relaxed);
            meter::charge(work as usize);
        }
        // After a stop within this step, each later read would have to repeat it.
        meter::charge(LONG_STEP_WORK);
        let index = Arc::new(meter::uninterrupted(|| writer.finish_temporary())?);
        interim.memory_bytes.store(index.memory_bytes(), Ordering::Relaxed);
        *state = BuildState::Complete;
        Ok(Some(interim.complete.get_or_init(|| index).clone()))
    }

    fn entry(&self, field: &TextField, dir: &Path) -> Arc<InterimIndex> {
        let mut indexes = self.indexes.lock();
        if let Some((_, index)) = indexes.iter().find(|(other, _)| other == field) {
            return index.clone();
        }
        if indexes.len() == FIELDS_MAX {
            indexes.remove(0);
        }
        let path = dir.join(format!("interim-{}", self.next_number.fetch_add(1, Ordering::Relaxed)));
        let writer = Box::new(WordIndexWriter::new(field.clone(), path));
        let state = Mutex::new(BuildState::Building { writer, next_row: 0 });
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
