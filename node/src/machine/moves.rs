//! The state of slot moves in a partition's state machine.
//!
//! ```text
//! source A: Begin ─> (Shipped)* ─> Freeze ─> HandOver ─> meta commits ─> End{committed} ─> Drop* ─> settled
//! target B: BeginImport ─> Import* ─> (last: complete) ─> meta commits ─> EndImport{committed} ─> settled
//! ```
//!
//! Every step is a command in the log, so all replicas have the same state, and a restart loses nothing. A
//! step can arrive twice, late, or from a former leader. The following rules keep moves correct:
//!
//! * **Fence.** Each driver of a move first proposes `Begin` in A; the log index of that command is its
//!   fence. B accepts imports only with the newest fence, and each sequence number only once per fence.
//!   Imports of two drivers therefore never mix: B applies those of one driver, and then those of the next
//!   one, which continues at B's cursor.
//! * **Touched keys.** After `Begin`, A stores each key written in the area, with the log index of its last
//!   write, until B has received it (`Shipped`). If there are too many, the move starts again with the same
//!   ID.
//! * **Freeze** rejects writes to the area in A. **HandOver** also rejects reads, because from then on the
//!   meta group can assign the area to B at any time, and A does not see the writes that B then accepts.
//! * **The placement map decides.** Only a map of the move's epoch or later shows whether the move was
//!   committed: it was if A does not own the area any more, or if B owns it.
//! * **Areas that were given away stay closed.** A rejects writes to them and does not return their rows,
//!   even to callers with an old map, until another move brings the area back.
//!
//! This module does not use clocks, placement maps or rows. [`crate::worker::slot_moves`] drives the moves.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::ids::{Epoch, LogIndex, PartitionId};
use flotilla_model::key_set::KeySet;
use flotilla_model::stored::{closed, message};
pub use flotilla_raft::machine::StepRejection;
use flotilla_storage::OwnershipDiff;
use flotilla_storage::row::StoredRow;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::dedup::{Dedup, TransferredRejections, TransferredReplies};
use super::replacements::{ReplacementSummary, StagedFilters};

/// A step of a slot move; see the module documentation.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum MoveStep {
    /// A: begins to give the area to `to`. Each new driver repeats this step; the log index is its fence.
    Begin {
        /// The ID of the move.
        id: u64,
        /// The target partition.
        to: PartitionId,
        /// The keys to move.
        area: KeySet,
        /// Epoch of the placement map that contains the move.
        epoch: Epoch,
        /// Maximum number of touched keys to store.
        touched_max: u32,
    },
    /// A: B has received all changes up to a log index.
    Shipped {
        /// The ID of the move.
        id: u64,
        /// The last log index of A that B has received.
        upto: LogIndex,
    },
    /// A: rejects writes to the area from now on.
    Freeze {
        /// The ID of the move.
        id: u64,
    },
    /// A: also rejects reads of the area from now on. The meta group can then commit the move.
    HandOver {
        /// The ID of the move.
        id: u64,
    },
    /// A: ends the move with the result from the placement map.
    End {
        /// The ID of the move.
        id: u64,
        /// Whether the move was committed.
        is_committed: bool,
    },
    /// B: begins to receive an area.
    BeginImport {
        /// The ID of the move.
        id: u64,
        /// The source partition.
        from: PartitionId,
        /// The keys to receive.
        area: KeySet,
        /// Epoch of the placement map that contains the move.
        epoch: Epoch,
        /// Log index at which A began to store touched keys. If it changes, B discards the rows received so
        /// far.
        begun: LogIndex,
        /// The driver's fence.
        fence: LogIndex,
    },
    /// B: applies changes received from A.
    Import(ImportBatch),
    /// B: ends the move with the result from the placement map.
    EndImport {
        /// The ID of the move.
        id: u64,
        /// Whether the move was committed.
        is_committed: bool,
    },
    /// Deletes rows of an area that was given away, or that an aborted move left behind.
    Drop {
        /// The ID of the move.
        id: u64,
        /// The keys of the rows.
        keys: Vec<Vec<u8>>,
        /// Whether these are the last rows of the area.
        is_last: bool,
    },
    /// B: gives later writes to the area higher versions than all that A has assigned, also to records that
    /// are deleted by now.
    RaiseVersions {
        /// The ID of the move.
        id: u64,
        /// An upper bound of the versions in A.
        version_max: u64,
    },
}

/// A batch of changes that B receives from A.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ImportBatch {
    /// The ID of the move.
    pub id: u64,
    /// The driver's fence.
    pub fence: LogIndex,
    /// Sequence number of the driver's imports, from 1.
    pub sequence: u64,
    /// Current rows of A.
    pub rows: Vec<StoredRow>,
    /// Keys that A does not contain.
    pub deleted_keys: Vec<Vec<u8>>,
    /// Replies of A to client requests, for deduplication.
    pub replies: Vec<TransferredReplies>,
    /// Progress of the move after this import.
    pub cursor: ImportCursor,
    /// Records that A rejected in those requests. Sent after the replies.
    pub rejections: Vec<TransferredRejections>,
}

/// Progress of an import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportCursor {
    /// Rows up to this key have been copied; empty at the start.
    Copy(Vec<u8>),
    /// All rows have been copied, with all changes up to this log index of A.
    Tail(LogIndex),
    /// All data has arrived, and no changes will follow.
    Complete,
}
closed!(ImportCursor);

impl Default for ImportCursor {
    fn default() -> ImportCursor {
        ImportCursor::Copy(Vec::new())
    }
}

/// The slot moves of a partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SlotMoves {
    /// The move that gives an area away.
    pub outgoing: Option<OutgoingMove>,
    /// The move that receives an area.
    pub incoming: Option<IncomingMove>,
    /// Areas with rows that must be deleted, as (move, area).
    pub dropping: Vec<(u64, KeySet)>,
    /// Keys that the partition received by moves and still owns.
    pub received: KeySet,
    /// Keys that the partition gave away by moves and did not receive again.
    pub moved_away: KeySet,
    /// Increases whenever the right to write some key changes.
    pub layout: u64,
    /// The amount by which the version of a write to the `received` keys exceeds its log index.
    pub version_offset: u64,
}
message!(SlotMoves {
    outgoing = 1, incoming = 2, dropping = 3, received = 4, moved_away = 5, layout = 6, version_offset = 7,
});

/// A move of an area to another partition.
#[derive(Clone, Debug, PartialEq)]
pub struct OutgoingMove {
    /// ID of the move in the placement map.
    pub id: u64,
    /// The target partition.
    pub to: PartitionId,
    /// The keys to move.
    pub area: KeySet,
    /// Epoch of the newest placement map that contains the move.
    pub epoch: Epoch,
    /// Log index from which touched keys are stored.
    pub begun: LogIndex,
    /// The newest driver's fence.
    pub fence: LogIndex,
    /// Log index from which writes are rejected.
    pub frozen: Option<LogIndex>,
    /// Whether reads are rejected.
    pub is_handed_over: bool,
    /// Maximum number of touched keys.
    pub touched_max: u32,
    /// Whether that maximum was exceeded.
    pub is_overflowed: bool,
}
message!(OutgoingMove {
    id = 1, to = 2, area = 3, epoch = 4, begun = 5, fence = 6, frozen = 7, is_handed_over = 8,
    touched_max = 9, is_overflowed = 10,
});

/// A move of an area to this partition.
#[derive(Clone, Debug, PartialEq)]
pub struct IncomingMove {
    /// ID of the move in the placement map.
    pub id: u64,
    /// The source partition.
    pub from: PartitionId,
    /// The keys to receive.
    pub area: KeySet,
    /// Epoch of the newest placement map that contains the move.
    pub epoch: Epoch,
    /// See [`MoveStep::BeginImport`].
    pub begun: LogIndex,
    /// The newest driver's fence.
    pub fence: LogIndex,
    /// Sequence number of that driver's last import.
    pub sequence: u64,
    /// Progress of the import.
    pub cursor: ImportCursor,
    /// Number of received rows, including repeated ones.
    pub rows: u64,
}
message!(IncomingMove {
    id = 1, from = 2, area = 3, epoch = 4, begun = 5, fence = 6, sequence = 7, cursor = 8, rows = 9,
});

impl SlotMoves {
    /// Returns the differences between the keys that the partition owns and its stored rows.
    pub fn presence(&self) -> OwnershipDiff {
        let mut dropping = KeySet::Empty;
        self.dropping.iter().for_each(|(_, area)| dropping = dropping.union(area));
        let outgoing = self.outgoing.as_ref();
        let incoming = self.incoming.as_ref().map_or(&KeySet::Empty, |i| &i.area);
        let incomplete = self.incoming.as_ref().filter(|i| i.cursor != ImportCursor::Complete);
        let handed_over = outgoing.filter(|o| o.is_handed_over).map_or(&KeySet::Empty, |o| &o.area);
        let frozen = outgoing.filter(|o| o.frozen.is_some()).map_or(&KeySet::Empty, |o| &o.area);
        let leaving = outgoing.map_or(&KeySet::Empty, |o| &o.area);
        OwnershipDiff {
            not_owned: self.received.union(leaving).union(&dropping).union(incoming),
            incomplete: self
                .moved_away
                .union(handed_over)
                .union(incomplete.map_or(&KeySet::Empty, |i| &i.area)),
            write_closed: self.moved_away.union(frozen).union(incoming).union(&dropping),
            write_paused: frozen.clone(),
            ownership_version: self.layout,
            generation: 0,
        }
    }

    /// Returns the amount by which the version of a write to this key exceeds its log index.
    pub fn version_offset_of(&self, key: &[u8]) -> u64 {
        if self.version_offset != 0 && self.received.contains(key) { self.version_offset } else { 0 }
    }

    /// Applies [`MoveStep::RaiseVersions`].
    pub(super) fn raise_versions(
        &mut self,
        index: LogIndex,
        id: u64,
        version_max: u64,
    ) -> Result<(), StepRejection> {
        self.incoming.as_ref().filter(|incoming| incoming.id == id).ok_or(StepRejection::Ended)?;
        self.version_offset = self.version_offset.max(version_max.saturating_sub(index));
        Ok(())
    }

    /// Whether no move is in progress and no rows must be deleted.
    pub fn is_settled(&self) -> bool {
        self.outgoing.is_none() && self.incoming.is_none() && self.dropping.is_empty()
    }

    fn outgoing_mut(&mut self, id: u64) -> Result<&mut OutgoingMove, StepRejection> {
        self.outgoing.as_mut().filter(|o| o.id == id).ok_or(StepRejection::Ended)
    }

    fn is_dropping(&self, area: &KeySet) -> bool {
        self.dropping.iter().any(|(_, dropped)| dropped.overlaps(area))
    }

    /// Applies [`MoveStep::Begin`]. Returns true if touched keys are stored from `index` on, and earlier ones
    /// must be removed.
    pub(super) fn begin(&mut self, index: LogIndex, new: OutgoingMove) -> Result<bool, StepRejection> {
        if let Some(current) = &mut self.outgoing {
            if current.id != new.id {
                return Err(StepRejection::Busy);
            }
            current.fence = index;
            current.epoch = current.epoch.max(new.epoch);
            let is_new = current.is_overflowed;
            if is_new {
                current.begun = index;
                current.is_overflowed = false;
            }
            return Ok(is_new);
        }
        if self.moved_away.overlaps(&new.area) {
            return Err(StepRejection::Ended);
        }
        let is_incoming = self.incoming.as_ref().is_some_and(|incoming| incoming.area.overlaps(&new.area));
        if is_incoming || self.is_dropping(&new.area) {
            return Err(StepRejection::Busy);
        }
        self.outgoing = Some(OutgoingMove { begun: index, fence: index, ..new });
        Ok(true)
    }

    pub(super) fn freeze(&mut self, index: LogIndex, id: u64) -> Result<(), StepRejection> {
        let outgoing = self.outgoing_mut(id)?;
        if outgoing.is_overflowed {
            return Err(StepRejection::Overflowed);
        }
        if outgoing.frozen.is_none() {
            outgoing.frozen = Some(index);
            self.layout += 1;
        }
        Ok(())
    }

    pub(super) fn hand_over(&mut self, id: u64) -> Result<(), StepRejection> {
        let outgoing = self.outgoing_mut(id)?;
        if outgoing.frozen.is_none() {
            return Err(StepRejection::OutOfOrder);
        }
        outgoing.is_handed_over = true;
        Ok(())
    }

    /// Applies [`MoveStep::End`]. Returns the area if the partition gives it away.
    pub(super) fn end(&mut self, id: u64, is_committed: bool) -> Option<KeySet> {
        let ended = self.outgoing.take_if(|o| o.id == id)?;
        self.layout += 1;
        if !is_committed {
            return None;
        }
        self.moved_away = self.moved_away.union(&ended.area);
        self.received = self.received.difference(&ended.area);
        self.dropping.push((id, ended.area.clone()));
        Some(ended.area)
    }

    /// Applies [`MoveStep::BeginImport`]. If `begun` has changed, it discards the rows received so far and
    /// returns [`StepRejection::Busy`], so that the driver retries.
    pub(super) fn begin_import(&mut self, new: IncomingMove) -> Result<(), StepRejection> {
        if self.received.overlaps(&new.area) {
            return Err(StepRejection::Ended);
        }
        let is_outgoing = self.outgoing.as_ref().is_some_and(|o| o.area.overlaps(&new.area));
        if is_outgoing || self.is_dropping(&new.area) {
            return Err(StepRejection::Busy);
        }
        let has_restarted = self.incoming.as_ref().is_some_and(|current| {
            current.id == new.id && current.fence <= new.fence && current.begun != new.begun
        });
        if has_restarted {
            self.end_import(new.id, false);
            return Err(StepRejection::Busy);
        }
        match &mut self.incoming {
            Some(current) if current.id != new.id => Err(StepRejection::Busy),
            Some(current) if current.fence > new.fence => Err(StepRejection::Superseded),
            Some(current) => {
                current.epoch = current.epoch.max(new.epoch);
                if current.fence != new.fence {
                    current.fence = new.fence;
                    current.sequence = 0;
                }
                Ok(())
            }
            None => {
                self.incoming = Some(new);
                self.layout += 1;
                Ok(())
            }
        }
    }

    /// Returns the incoming move if this import is the next one; `None` if the import was already applied.
    pub(super) fn next_import(
        &mut self,
        import: &ImportBatch,
    ) -> Result<Option<&mut IncomingMove>, StepRejection> {
        let incoming = self.incoming.as_mut().filter(|i| i.id == import.id).ok_or(StepRejection::Ended)?;
        if incoming.fence != import.fence {
            return Err(StepRejection::Superseded);
        }
        if import.sequence <= incoming.sequence {
            return Ok(None);
        }
        let keys = import.rows.iter().map(|row| &row.key).chain(&import.deleted_keys);
        let is_next = import.sequence == incoming.sequence + 1 && incoming.cursor != ImportCursor::Complete;
        if !is_next || !keys.into_iter().all(|key| incoming.area.contains(key)) {
            return Err(StepRejection::OutOfOrder);
        }
        Ok(Some(incoming))
    }

    /// Applies [`MoveStep::EndImport`]. Returns false if the move was committed but the import is incomplete.
    pub(super) fn end_import(&mut self, id: u64, is_committed: bool) -> bool {
        let Some(incoming) = self.incoming.take_if(|i| i.id == id) else { return true };
        if is_committed && incoming.cursor != ImportCursor::Complete {
            self.incoming = Some(incoming);
            return false;
        }
        self.layout += 1;
        if is_committed {
            self.received = self.received.union(&incoming.area);
            self.moved_away = self.moved_away.difference(&incoming.area);
        } else {
            self.dropping.push((id, incoming.area));
        }
        true
    }
}

/// Encoded keys written since a move began, with the log index of their last write.
pub type TouchedKeys = BTreeMap<Vec<u8>, LogIndex>;

/// The state that a state machine publishes to other components on this node. It updates `moves` and
/// `replaces` at the end of a batch, and the other fields with each command.
#[derive(Debug, Default)]
pub struct PublishedState {
    /// The moves as of the last published batch.
    pub moves: watch::Sender<Arc<SlotMoves>>,
    /// The replacements as of the last published batch.
    pub replaces: watch::Sender<Arc<ReplacementSummary>>,
    /// Contains all writes that a view contains, and possibly newer ones.
    pub touched: Mutex<TouchedKeys>,
    /// Contains all writes that a view contains, and possibly newer ones.
    pub timeline: Mutex<super::timeline::Timeline>,
    /// Results of client requests, for deduplication.
    pub(super) dedup: Mutex<Dedup>,
    /// The log index at which `dedup` last erased rejected keys. Older manifests contain them.
    pub(super) keys_erased_at: Mutex<LogIndex>,
    /// The filters of the open replacements.
    pub(super) staged_filters: Mutex<StagedFilters>,
}

impl PublishedState {
    /// Returns the moves as of the last published batch.
    pub fn moves(&self) -> Arc<SlotMoves> {
        self.moves.borrow().clone()
    }

    /// Returns the first log index from `index` on whose state lacks the rejected keys of all requests up
    /// to `index`. Returns `None` while the partition stores some.
    pub fn index_without_rejected_keys(&self, index: LogIndex) -> Option<LogIndex> {
        let dedup = self.dedup.lock();
        (!dedup.has_rejected_keys(index)).then(|| index.max(*self.keys_erased_at.lock()))
    }

    /// Returns the replies to transfer with an area, in parts that fit a message. There is always at least
    /// one part.
    pub fn export_replies(&self, area: &KeySet) -> Vec<TransferredReplies> {
        self.dedup.lock().export_replies(area)
    }

    /// Returns the rejected records that belong to those replies, in parts that fit a message.
    pub fn export_rejections(&self, area: &KeySet) -> Vec<TransferredRejections> {
        self.dedup.lock().export_rejections(area)
    }
}
