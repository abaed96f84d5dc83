//! The state of replacements in a partition's state machine: staged records, and the results of committed replacements.
//!
//! ```text
//! Begin -> Stage 1, 2, 3 … -> (the meta group commits) -> Settle
//!                          -> (or cancels)             -> Forget
//! ```
//!
//! * **Staged** records are not visible to reads, digests or counts. They are part of the machine's state, so manifests and
//!   Raft snapshots contain them. Their total size is limited.
//! * **The placement map decides.** Only the map shows whether a replacement was committed. `Settle` transfers this result to
//!   the partition. The partition applies committed replacements in order, with one log entry each, so that reads never see
//!   an intermediate state. Its generation is the one that the last applied replacement began.
//! * **Newer records stay.** A replacement neither overwrites nor deletes records that clients wrote after its `Begin`,
//!   because those writes are already acknowledged. It does replace records that another replacement wrote in the meantime.
//! * **No slot moves** begin while records are staged, and no replacement begins while slots move. This fixes the keys that
//!   belong to the partition from `Begin` on. If the placement map moves slots nevertheless, it cancels the replacement.
//!
//! This module does not use clocks or placement maps. `server/replacements.rs` completes abandoned replacements.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::filter::Filter;
use flotilla_model::ids::{Epoch, LogIndex};
use flotilla_model::limits::{REPLACE_BYTES_MAX, REPLACES_KEPT_MAX, REPLACES_OPEN_MAX};
use flotilla_model::placement::ReplacementId;
use flotilla_model::schema::FieldType;
pub use flotilla_raft::machine::ReplaceRejection;
use flotilla_storage::row::StoredRow;
use serde::{Deserialize, Serialize};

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
        /// The records.
        rows: Vec<StoredRow>,
    },
    /// Applies a committed replacement, which begins this generation. Replacements are applied one at a time, in order.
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
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StagedReplacement {
    /// Identifies this attempt of the client's request.
    pub id: ReplacementId,
    /// The first epoch with a placement map that contains the replacement.
    pub epoch: Epoch,
    /// Log index of `Begin`. Records written after it are newer than the staged ones.
    pub begun: LogIndex,
    /// Selects the records to replace.
    pub filter: Filter,
    /// The declared fields used to interpret the filter.
    pub fields: BTreeMap<String, FieldType>,
    /// Sequence number of the last part.
    pub sequence: u64,
    /// The staged records.
    pub rows: Vec<StoredRow>,
}

/// The result of a replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedReplacement {
    /// Identifies the committed attempt of the client's request.
    pub id: ReplacementId,
    /// Number of records written.
    pub written: u64,
    /// Number of written records whose key did not exist before.
    pub inserted: u64,
    /// Number of records removed.
    pub removed: u64,
    /// Log index of the replacement, which is also the version of its records.
    pub index: LogIndex,
}

/// The staged and the applied replacements of a partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PartitionReplacements {
    /// The partition's generation: the number of the collection's committed replacements, up to the last one applied here.
    pub generation: u64,
    /// Replacements that can still be committed.
    pub staged: Vec<StagedReplacement>,
    /// The last applied replacements, oldest first.
    pub applied: Vec<AppliedReplacement>,
    /// Total size of the staged records in bytes.
    pub(super) bytes: u64,
}

/// The state that other components on this node see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplacementSummary {
    /// See [`PartitionReplacements::generation`].
    pub generation: u64,
    /// The staged replacements, as (ID, epoch, sequence number of the last part).
    pub staged: Vec<(ReplacementId, Epoch, u64)>,
    /// See [`PartitionReplacements::applied`].
    pub done: Arc<[AppliedReplacement]>,
}

impl PartitionReplacements {
    /// Returns the state that other components see.
    pub fn summary(&self) -> ReplacementSummary {
        let staged = self.staged.iter().map(|staged| (staged.id, staged.epoch, staged.sequence)).collect();
        ReplacementSummary { generation: self.generation, staged, done: self.applied.as_slice().into() }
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

    /// Applies [`ReplacementStep::Stage`]. Returns the number of new records, which is 0 for a repeated part.
    pub(super) fn stage(
        &mut self,
        id: ReplacementId,
        sequence: u64,
        rows: Vec<StoredRow>,
    ) -> Result<u64, ReplaceRejection> {
        let staged = self.staged.iter_mut().find(|staged| staged.id == id);
        let staged = staged.ok_or(ReplaceRejection::Unknown)?;
        if sequence <= staged.sequence {
            return Ok(0);
        }
        if sequence != staged.sequence + 1 {
            return Err(ReplaceRejection::OutOfOrder);
        }
        let bytes = size(&rows);
        if self.bytes + bytes > REPLACE_BYTES_MAX {
            return Err(ReplaceRejection::Full);
        }
        self.bytes += bytes;
        staged.sequence = sequence;
        let count = rows.len() as u64;
        staged.rows.extend(rows);
        Ok(count)
    }

    /// Removes and returns the staged records of a replacement.
    pub(super) fn remove_staged(&mut self, id: ReplacementId) -> Option<StagedReplacement> {
        let index = self.staged.iter().position(|staged| staged.id == id)?;
        let staged = self.staged.remove(index);
        self.bytes = self.bytes.saturating_sub(size(&staged.rows));
        Some(staged)
    }

    /// Stores the result of an applied replacement.
    pub(super) fn record_applied(&mut self, applied: AppliedReplacement) {
        if self.applied.len() >= REPLACES_KEPT_MAX {
            self.applied.remove(0);
        }
        self.applied.push(applied);
    }

    /// Whether a replacement with its `Begin` at log index `begun` replaces a record of this version.
    pub(super) fn is_replaceable(&self, version: LogIndex, begun: LogIndex) -> bool {
        version <= begun || self.applied.iter().any(|applied| applied.index == version)
    }

    fn is_applied(&self, id: ReplacementId) -> bool {
        self.applied.iter().any(|applied| applied.id == id)
    }
}

/// Returns the approximate size of the rows in bytes.
fn size(rows: &[StoredRow]) -> u64 {
    rows.iter().map(|row| row.size() as u64).sum()
}
