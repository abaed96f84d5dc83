//! Patches: new versions of a row that share its unchanged fields and vectors. Decision 0021 has the reasons.
//!
//! ```text
//! write ──> log of the segment ──manifest──> patch file ──fold──> field group, layers, history file
//!           (in memory)                      (for a restart)      (indexed)            (former values)
//! ```
//!
//! A patch does not delete its row. The row keeps its number, so the vector indexes and the word indexes of
//! its segment stay valid. [Layers](crate::layers) replace their entries for the changed vectors and texts.
//! Like deletion marks, patches belong to one replica, and follow their rows into a new segment.
//!
//! **Origins.** The *origin* of a row is the log index of the command that wrote it as a whole. Its write
//! index is that of its last patch. All replicas patch the same rows, so the key and the origin identify a
//! row on all of them, whichever of its versions their files contain.
//!
//! **Earlier states.** Each patch also contains the values that it has replaced. A read of the past starts
//! with the present state, and reverts the later patches.

mod file;
mod log;
mod runs;
mod view;

use flotilla_model::ids::LogIndex;
use serde::{Deserialize, Serialize};

pub(crate) use self::file::{PatchFile, PatchFileEntry, PatchFileWriter};
pub(crate) use self::log::PatchLog;
pub(crate) use self::runs::INCLUDED_ROWS_FACTOR;
pub(crate) use self::view::{PatchedView, SegmentBuilders};
use crate::field_changes::FieldChanges;
use crate::row::split_expiry;
use crate::{Fault, SegmentView};

/// One version of a row, relative to another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RowState<'a> {
    pub write_index: LogIndex,
    pub version: u64,
    /// In milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
    #[serde(borrow)]
    pub fields: FieldChanges<'a>,
}

impl<'a> RowState<'a> {
    /// Returns the state of a row with this stored payload.
    pub fn of(segment: &dyn SegmentView, row: u32, payload: &[u8], fields: &'a [u8]) -> RowState<'a> {
        RowState {
            write_index: segment.write_index(row),
            version: segment.version(row),
            expires_at_ms: split_expiry(payload).0,
            fields: FieldChanges(fields),
        }
    }
}

/// A change of one row. Files contain it, so its layout must not change.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Patch<'a> {
    pub row: u32,
    #[serde(borrow)]
    pub after: RowState<'a>,
    /// `None` if the patch is no write, and only corrects files that another replica or the parent of a
    /// branch has written.
    #[serde(borrow)]
    pub before: Option<RowState<'a>>,
}

impl Patch<'_> {
    /// Returns a log index at or before which the replaced values were overwritten.
    pub fn overwrite_index(&self) -> LogIndex {
        if self.before.is_some() { self.after.write_index } else { 1 }
    }
}

/// Receives a patch, and the [time](PatchFileEntry::time_ms) of its file if it is in the history.
pub(crate) type PatchCallback<'a> = dyn FnMut(Patch<'_>, Option<u64>) -> Result<(), Fault> + 'a;

/// Encodes a patch or a state. Their serialization cannot fail.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, Vec::with_capacity(64)).unwrap_or_default()
}
