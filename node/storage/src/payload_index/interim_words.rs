//! Word indexes for a sealed segment that lacks them: the field was declared later, or an older version wrote
//! the segment.
//!
//! The background rewrites such a segment. Until then, the first read of a field indexes its texts, and all
//! later ones use that index. A cancelled read leaves its progress to the next one. Large indexes are in
//! temporary files, so that memory stays bounded.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use flotilla_model::limits::FIELDS_MAX;
use flotilla_model::record::Payload;
use parking_lot::Mutex;

use super::word_index::{TextField, WordIndex, WordIndexWriter};
use super::write::PART_BYTES_MAX;
use crate::{Fault, cancellation};

/// The interim indexes of one segment.
#[derive(Default)]
pub(super) struct InterimWords {
    /// The oldest is first.
    indexes: Mutex<Vec<(TextField, Arc<InterimIndex>)>>,
    /// Gives the temporary files different names.
    next_number: AtomicU64,
}

struct InterimIndex {
    /// Other reads of the field wait for the one that builds the index.
    state: Mutex<BuildState>,
    memory_bytes: AtomicUsize,
}

enum BuildState {
    Building { writer: Box<WordIndexWriter>, next_row: u32 },
    Complete(Arc<WordIndex>),
}

impl InterimWords {
    /// Returns the index of a field for the `rows` rows of the payload index in `dir`.
    pub(super) fn get(
        &self,
        field: &TextField,
        dir: &Path,
        rows: u32,
        payload_of: impl Fn(u32) -> Result<Payload, Fault>,
    ) -> Result<Arc<WordIndex>, Fault> {
        let interim = self.entry(field, dir);
        let mut state = interim.state.lock();
        let (writer, next_row) = match &mut *state {
            BuildState::Complete(index) => return Ok(index.clone()),
            BuildState::Building { writer, next_row } => (writer, next_row),
        };
        while *next_row < rows {
            cancellation::check()?;
            if writer.bytes() >= PART_BYTES_MAX {
                writer.end_part()?;
            }
            writer.add(&payload_of(*next_row)?);
            *next_row += 1;
            interim.memory_bytes.store(writer.bytes(), Ordering::Relaxed);
        }
        let index = Arc::new(writer.finish_temporary()?);
        interim.memory_bytes.store(index.memory_bytes(), Ordering::Relaxed);
        *state = BuildState::Complete(index.clone());
        Ok(index)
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
        let index = Arc::new(InterimIndex { state, memory_bytes: AtomicUsize::new(0) });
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
