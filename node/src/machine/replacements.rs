//! The state of replacements in a partition's state machine: staged records, and the results of committed
//! replacements.
//!
//! ```text
//! Begin -> Stage 1, 2, 3 … -> (the meta group commits) -> Settle
//!                          -> (or cancels)             -> Forget
//! ```
//!
//! * **Staged** records are not visible to reads, digests or counts. The newest ones are buffered in the
//!   machine's state, and the store writes full buffers as [staged segments](flotilla_storage::Store::stage).
//!   Manifests and Raft snapshots contain both.
//! * **Unchanged** records are staged as their keys. Such a key represents the stored record, so the machine
//!   stages a copy of that record before another write or delete removes it.
//! * **Partly changed** records are staged as their [differences](flotilla_storage::RowDifference), with
//!   the same protection. They become patches.
//! * **The placement map decides.** Only the map shows whether a replacement was committed. `Settle`
//!   transfers this result to the partition. The partition applies committed replacements in order, with one
//!   log entry each, so that reads never see an intermediate state. Its generation is the one that the last
//!   applied replacement began.
//! * **Newer records stay.** A replacement neither overwrites nor deletes records that users wrote after its
//!   `Begin`, because those writes are already acknowledged. It does replace records that another replacement
//!   wrote in the meantime.
//! * **No slot moves** begin while records are staged, and no replacement begins while slots move. This fixes
//!   the keys that belong to the partition from `Begin` on. If the placement map moves slots nevertheless, it
//!   cancels the replacement.
//!
//! This module does not use clocks or placement maps. `server/replacements.rs` completes abandoned
//! replacements.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::filter::Filter;
use flotilla_model::ids::{Epoch, LogIndex};
use flotilla_model::limits::{REPLACES_KEPT_MAX, REPLACES_OPEN_MAX};
use flotilla_model::placement::ReplacementId;
use flotilla_model::schema::FieldType;
use flotilla_model::stored::message;
pub use flotilla_raft::machine::ReplaceRejection;
use flotilla_storage::row::StoredRow;
use serde::{Deserialize, Serialize};

/// The version of a staged row that represents the stored record of its key.
pub(super) const UNCHANGED: u64 = u64::MAX;
/// The version of a staged row that contains the difference from that record.
pub(super) const DIFFERENT: u64 = u64::MAX - 1;

/// The filter of each open replacement, with its declared fields.
pub(super) type StagedFilters = BTreeMap<ReplacementId, Arc<(Filter, BTreeMap<String, FieldType>)>>;

/// A step of a replacement; see the module documentation.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum ReplacementStep {
    /// Begins to stage records. The reply contains the partition's generation in `affected`.
    Begin {
        /// Identifies this attempt of the client's request.
        id: ReplacementId,
        /// The first epoch with a placement map that contains the replacement.
        epoch: Epoch,
        /// Selects the records to replace.
        filter: Filter,
        /// The declared fields used to interpret the filter.
        fields: BTreeMap<String, FieldType>,
    },
    /// Stages records.
    Stage {
        /// Identifies this attempt of the client's request.
        id: ReplacementId,
        /// Sequence number of the parts for this partition, from 1.
        sequence: u64,
        /// The records. A row with a version represents the stored record with that version. It contains only
        /// the key, or a difference.
        rows: Vec<StoredRow>,
    },
    /// Applies a committed replacement, which begins this generation. Replacements are applied one at a time,
    /// in order.
    Settle {
        /// Identifies the committed attempt of the client's request.
        id: ReplacementId,
        /// The partition's generation after this step.
        generation: u64,
    },
    /// Discards replacements that will not be committed.
    Forget {
        /// The IDs of the replacements.
        ids: Vec<ReplacementId>,
    },
}

/// The staged records of a replacement.
#[derive(Clone, Debug, PartialEq)]
pub struct StagedReplacement {
    /// Identifies this attempt of the client's request.
    pub id: ReplacementId,
    /// The first epoch with a placement map that contains the replacement.
    pub epoch: Epoch,
    /// Log index of `Begin`. Records written after it are newer than the staged ones. It also identifies the
    /// staged segments.
    pub begun: LogIndex,
    /// Selects the records to replace.
    pub filter: Filter,
    /// The declared fields used to interpret the filter.
    pub fields: BTreeMap<String, FieldType>,
    /// Sequence number of the last part.
    pub sequence: u64,
    /// The staged records that no segment contains, by key.
    pub buffer: BTreeMap<Vec<u8>, StoredRow>,
    /// The memory that the differences staged since the start of the replica will need as patches, in bytes.
    pub patch_bytes: u64,
}
message!(StagedReplacement {
    id = 1, epoch = 2, begun = 3, filter = 4, fields = 5, sequence = 6, buffer = 7; patch_bytes
});

/// The result of a replacement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedReplacement {
    /// Identifies the committed attempt of the client's request.
    pub id: ReplacementId,
    /// Number of records written.
    pub written: u64,
    /// Number of written records whose key did not exist before.
    pub inserted: u64,
    /// Number of records removed.
    pub removed: u64,
    /// Log index of the replacement.
    pub index: LogIndex,
    /// Number of records that equal the stored ones.
    pub unchanged: u64,
    /// Number of records that users wrote after `Begin`, and that the replacement would otherwise have
    /// written or removed.
    pub kept: u64,
}
message!(AppliedReplacement {
    id = 1, written = 2, inserted = 3, removed = 4, index = 5, unchanged = 6, kept = 7,
});

/// The staged and the applied replacements of a partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartitionReplacements {
    /// The partition's generation: the number of the collection's committed replacements, up to the last one
    /// applied here.
    pub generation: u64,
    /// Replacements that can still be committed.
    pub staged: Vec<StagedReplacement>,
    /// The last applied replacements, oldest first.
    pub applied: Vec<AppliedReplacement>,
    /// Total size of the buffers in bytes.
    pub(super) bytes: u64,
}
message!(PartitionReplacements { generation = 1, staged = 2, applied = 3, bytes = 4 });

/// The state that other components on this node see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplacementSummary {
    /// See [`PartitionReplacements::generation`].
    pub generation: u64,
    /// The staged replacements, as (ID, epoch, sequence number of the last part).
    pub staged: Vec<(ReplacementId, Epoch, u64)>,
    /// See [`PartitionReplacements::applied`].
    pub done: Arc<[AppliedReplacement]>,
    /// The sum of [`StagedReplacement::patch_bytes`].
    pub patch_bytes: u64,
}

impl PartitionReplacements {
    /// Returns the state that other components see.
    pub fn summary(&self) -> ReplacementSummary {
        let staged = self.staged.iter().map(|staged| (staged.id, staged.epoch, staged.sequence)).collect();
        let done = self.applied.as_slice().into();
        let patch_bytes = self.staged.iter().map(|staged| staged.patch_bytes).sum();
        ReplacementSummary { generation: self.generation, staged, done, patch_bytes }
    }

    /// Adds the filters of new replacements, and removes those of ended ones.
    pub(super) fn update_filters(&self, filters: &mut StagedFilters) {
        filters.retain(|id, _| self.staged.iter().any(|staged| staged.id == *id));
        for staged in &self.staged {
            filters
                .entry(staged.id)
                .or_insert_with(|| Arc::new((staged.filter.clone(), staged.fields.clone())));
        }
    }

    pub(super) fn buffered_rows(&self) -> usize {
        self.staged.iter().map(|staged| staged.buffer.len()).sum()
    }

    /// Whether a replacement is open.
    pub fn has_staged(&self) -> bool {
        !self.staged.is_empty()
    }

    /// Applies [`ReplacementStep::Begin`]. A repeated step changes nothing.
    pub(super) fn begin(&mut self, new: StagedReplacement) -> Result<(), ReplaceRejection> {
        if self.staged.iter().any(|staged| staged.id == new.id) || self.is_applied(new.id) {
            return Ok(());
        }
        if self.staged.len() >= REPLACES_OPEN_MAX {
            return Err(ReplaceRejection::Full);
        }
        self.staged.push(new);
        Ok(())
    }

    /// Returns the position of the replacement in `staged` if this is its next part, or `None` for a repeated
    /// part.
    pub(super) fn find_part(
        &self,
        id: ReplacementId,
        sequence: u64,
    ) -> Result<Option<usize>, ReplaceRejection> {
        let position =
            self.staged.iter().position(|staged| staged.id == id).ok_or(ReplaceRejection::Unknown)?;
        match sequence.saturating_sub(self.staged[position].sequence) {
            0 => Ok(None),
            1 => Ok(Some(position)),
            _ => Err(ReplaceRejection::OutOfOrder),
        }
    }

    /// Adds a row to the buffer of the replacement at this position.
    pub(super) fn buffer(&mut self, position: usize, row: StoredRow) {
        self.bytes += row.size() as u64;
        let replaced = self.staged[position].buffer.insert(row.key.clone(), row);
        self.bytes = self.bytes.saturating_sub(size(replaced.iter()));
    }

    /// Returns the position of the replacement with the largest buffer.
    pub(super) fn largest_buffer(&self) -> Option<usize> {
        (0..self.staged.len()).max_by_key(|position| size(self.staged[*position].buffer.values()))
    }

    pub(super) fn clear_buffer(&mut self, position: usize) {
        let buffer = std::mem::take(&mut self.staged[position].buffer);
        self.bytes = self.bytes.saturating_sub(size(buffer.values()));
    }

    /// Removes and returns the staged records of a replacement.
    pub(super) fn remove_staged(&mut self, id: ReplacementId) -> Option<StagedReplacement> {
        let index = self.staged.iter().position(|staged| staged.id == id)?;
        let staged = self.staged.remove(index);
        // The sum of an older version also counts the overwritten rows.
        self.bytes = size(self.staged.iter().flat_map(|staged| staged.buffer.values()));
        Some(staged)
    }

    /// Stores the result of an applied replacement.
    pub(super) fn record_applied(&mut self, applied: AppliedReplacement) {
        if self.applied.len() >= REPLACES_KEPT_MAX {
            self.applied.remove(0);
        }
        self.applied.push(applied);
    }

    /// Whether a replacement with its `Begin` at log index `begun` replaces a record that a user wrote at
    /// `index`.
    pub(super) fn is_replaceable(&self, index: LogIndex, begun: LogIndex) -> bool {
        index <= begun || self.applied.iter().any(|applied| applied.index == index)
    }

    fn is_applied(&self, id: ReplacementId) -> bool {
        self.applied.iter().any(|applied| applied.id == id)
    }
}

/// Returns the approximate size of the rows in bytes.
fn size<'a>(rows: impl Iterator<Item = &'a StoredRow>) -> u64 {
    rows.map(|row| row.size() as u64).sum()
}
