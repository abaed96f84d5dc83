//! The replicated state of a partition's objects. It alone decides whether an object may be deleted.
//!
//! ```text
//! Announce ──> live ──Place──> live and placed ──Place without it──> live ──Release──> released
//! ```
//!
//! The name of an object contains the log index of its announcement, and a released object never returns. So
//! any replica can [tell](StoredObjects::is_released) from any of its states that an object is garbage, also
//! for an upload that arrives after its deletion.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_env::objects::ObjectId;
use flotilla_model::ids::LogIndex;
use flotilla_model::stored::closed;
use flotilla_storage::store::StoredFile;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// A change of [`StoredObjects`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum ObjectStep {
    /// Precedes the uploads of these objects. They get the log index of the entry.
    Announce(Vec<ObjectId>),
    /// Replaces the files that the replicas may read from the store.
    Place(Vec<StoredFile>),
    /// Makes objects garbage.
    Release {
        /// No replica has used them after it had applied `placed_at`.
        objects: Vec<ObjectId>,
        /// The step has no effect unless this is the last `Place`.
        placed_at: LogIndex,
    },
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StoredObjects {
    /// The objects that are announced and not released.
    pub live: BTreeSet<ObjectId>,
    /// The files in live objects that the replicas may remove from their disks.
    pub files: Vec<StoredFile>,
    /// The log index of the last `Place`.
    pub placed_at: LogIndex,
    /// The log index of the last `Release`; 0 if no object was ever released.
    pub released_at: LogIndex,
}
closed!(StoredObjects);

impl StoredObjects {
    fn apply(&mut self, index: LogIndex, step: ObjectStep) {
        match step {
            ObjectStep::Announce(ids) => {
                self.live.extend(ids.into_iter().map(|id| ObjectId { log_index: index, ..id }));
            }
            ObjectStep::Place(mut files) => {
                // A former leader can finish an upload that its successor has released.
                files.retain(|file| self.live.contains(&file.location.object.id));
                self.files = files;
                self.placed_at = index;
            }
            ObjectStep::Release { objects, placed_at } if placed_at == self.placed_at => {
                let unplaced = self.without(&self.files);
                self.live.retain(|id| !unplaced.contains(id) || !objects.contains(id));
                self.released_at = index;
            }
            ObjectStep::Release { .. } => {}
        }
    }

    /// Returns the live objects that contain none of these files.
    pub fn without(&self, files: &[StoredFile]) -> BTreeSet<ObjectId> {
        let mut unused = self.live.clone();
        files.iter().for_each(|file| _ = unused.remove(&file.location.object.id));
        unused
    }

    /// Whether an object of the partition is garbage. This state must contain the log index `applied`.
    pub fn is_released(&self, id: ObjectId, applied: LogIndex) -> bool {
        id.log_index <= applied && !self.live.contains(&id)
    }
}

/// Connects a state machine with the work that moves segments to the object store.
#[derive(Debug, Default)]
pub struct ObjectSignals {
    /// Notified after each step.
    pub wake: Notify,
    state: Mutex<Arc<StoredObjects>>,
}

impl ObjectSignals {
    /// Returns the state after the last applied step.
    pub fn state(&self) -> Arc<StoredObjects> {
        self.state.lock().clone()
    }

    pub(super) fn restore(&self, state: StoredObjects) {
        *self.state.lock() = Arc::new(state);
    }

    pub(super) fn apply(&self, index: LogIndex, step: ObjectStep) {
        Arc::make_mut(&mut self.state.lock()).apply(index, step);
        self.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use flotilla_env::objects::{FileLocation, ObjectLayout};
    use flotilla_storage::SegmentName;

    use super::*;

    fn file_in(id: ObjectId) -> StoredFile {
        let object = ObjectLayout { id, blocks: 1, block_bytes: 4, key: None };
        let location = FileLocation { object, first_block: 0, len: 4, crc: 0 };
        StoredFile { segment: SegmentName([0; 16]), file: "vectors.0.f32".to_owned(), location }
    }

    #[test]
    fn only_unplaced_objects_are_released_and_they_never_return() {
        let [a, b] = [1, 2].map(|random| ObjectId { partition: 7, log_index: 3, random });
        let mut state = StoredObjects::default();
        assert!(!state.is_released(a, 2), "its announcement may follow");
        state.apply(3, ObjectStep::Announce([a, b].map(|id| ObjectId { log_index: 0, ..id }).into()));
        state.apply(4, ObjectStep::Place(vec![file_in(a)]));
        state.apply(5, ObjectStep::Release { objects: vec![a, b], placed_at: 2 });
        assert_eq!(state.live, [a, b].into(), "the replicas were asked before the last placement");
        state.apply(6, ObjectStep::Release { objects: vec![a, b], placed_at: 4 });
        assert_eq!([a, b].map(|id| state.is_released(id, 6)), [false, true]);
        state.apply(7, ObjectStep::Place(vec![file_in(a), file_in(b)]));
        assert_eq!(state.files, [file_in(a)]);
    }
}
