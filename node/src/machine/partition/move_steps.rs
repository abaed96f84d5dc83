//! Applies the steps of slot moves to the rows, the touched keys and the deduplication windows.
//! [`SlotMoves`](crate::machine::moves::SlotMoves) manages the state of the moves.

use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_raft::machine::{Rejection, Reply};

use super::PartitionMachine;
use super::apply_error::ApplyResult;
use crate::machine::moves::{ImportBatch, ImportCursor, IncomingMove, MoveStep, OutgoingMove, StepRejection};

impl PartitionMachine {
    pub(super) fn apply_move_step(&mut self, index: LogIndex, step: MoveStep) -> ApplyResult {
        let result = self.dispatch(index, step);
        // A rejected step can also change the state: it can discard an import that starts again.
        self.has_new_moves = true;
        self.update_presence();
        Ok(Reply::Written { affected: result?, inserted: 0, log_index: index })
    }

    fn dispatch(&mut self, index: LogIndex, step: MoveStep) -> ApplyResult<u64> {
        let result = match step {
            // Staged records are assigned to partitions by the current slots, so slots must not move.
            MoveStep::Begin { .. } | MoveStep::BeginImport { .. } if self.replaces.has_staged() => {
                Err(StepRejection::Busy)
            }
            MoveStep::Begin { id, to, area, epoch, touched_max } => {
                let new = OutgoingMove {
                    id,
                    to,
                    area,
                    epoch,
                    touched_max,
                    begun: index,
                    fence: index,
                    frozen: None,
                    is_handed_over: false,
                    is_overflowed: false,
                };
                self.moves.begin(index, new).map(|is_new| self.forget_touched(is_new))
            }
            MoveStep::Shipped { id, upto } => self.shipped(id, upto),
            MoveStep::Freeze { id } => self.moves.freeze(index, id),
            MoveStep::HandOver { id } => self.moves.hand_over(id),
            MoveStep::End { id, is_committed } => {
                self.end(id, is_committed);
                Ok(())
            }
            MoveStep::BeginImport { id, from, area, epoch, begun, fence } => {
                let cursor = ImportCursor::default();
                let new = IncomingMove { id, from, area, epoch, begun, fence, sequence: 0, cursor, rows: 0 };
                let had_incoming = self.moves.incoming.is_some();
                let result = self.moves.begin_import(new);
                if had_incoming && self.moves.incoming.is_none() {
                    self.published_state.dedup.lock().remove_move(id);
                }
                result
            }
            MoveStep::Import(import) => return self.import(index, import),
            MoveStep::RaiseVersions { id, version_max } => self.moves.raise_versions(index, id, version_max),
            MoveStep::EndImport { id, is_committed } => self.end_import(id, is_committed),
            MoveStep::Drop { id, keys, is_last } => return self.drop_rows(index, id, &keys, is_last),
        };
        Ok(result.map(|()| 0).map_err(Rejection::Step)?)
    }

    fn forget_touched(&mut self, all: bool) {
        if all {
            self.published_state.touched.lock().clear();
        }
    }

    fn shipped(&mut self, id: u64, upto: LogIndex) -> Result<(), StepRejection> {
        if self.moves.outgoing.as_ref().is_none_or(|o| o.id != id) {
            return Err(StepRejection::Ended);
        }
        self.published_state.touched.lock().retain(|_, log_index| *log_index > upto);
        Ok(())
    }

    fn end(&mut self, id: u64, is_committed: bool) {
        if self.moves.outgoing.as_ref().is_none_or(|o| o.id != id) {
            return;
        }
        self.forget_touched(true);
        if let Some(area) = self.moves.end(id, is_committed) {
            self.published_state.dedup.lock().remove_area(&area);
        }
    }

    fn end_import(&mut self, id: u64, is_committed: bool) -> Result<(), StepRejection> {
        if !self.moves.end_import(id, is_committed) {
            return Err(StepRejection::OutOfOrder);
        }
        if !is_committed {
            self.published_state.dedup.lock().remove_move(id);
        }
        Ok(())
    }

    fn import(&mut self, index: LogIndex, import: ImportBatch) -> ApplyResult<u64> {
        let Some(incoming) = self.moves.next_import(&import).map_err(Rejection::Step)? else { return Ok(0) };
        let ImportBatch { id, sequence, rows, deleted_keys, replies, cursor, rejections, .. } = import;
        incoming.sequence = sequence;
        incoming.cursor = cursor;
        let deleted_keys: Vec<Key> = deleted_keys.iter().filter_map(|key| Key::from_bytes(key)).collect();
        let received = self.store.upsert(index, rows)?.affected;
        incoming.rows += received;
        self.store.delete(index, &deleted_keys)?;
        let mut dedup = self.published_state.dedup.lock();
        replies.into_iter().for_each(|part| dedup.import_replies(id, index, part));
        rejections.into_iter().for_each(|part| dedup.import_rejections(id, index, part));
        Ok(received)
    }

    fn drop_rows(&mut self, index: LogIndex, id: u64, keys: &[Vec<u8>], is_last: bool) -> ApplyResult<u64> {
        let Some(position) = self.moves.dropping.iter().position(|(move_id, _)| *move_id == id) else {
            return Err(Rejection::Step(StepRejection::Ended).into());
        };
        let area = &self.moves.dropping[position].1;
        let keys: Vec<Key> =
            keys.iter().filter(|key| area.contains(key)).filter_map(|key| Key::from_bytes(key)).collect();
        let dropped = self.store.delete(index, &keys)?;
        if is_last {
            self.moves.dropping.remove(position);
        }
        Ok(dropped)
    }
}
