//! One attempt to give slots away, from the fence to the commit.

use std::ops::Bound;
use std::sync::Arc;

use flotilla_model::ids::{Epoch, LogIndex};
use flotilla_model::key_set::KeySet;
use flotilla_model::placement::CollectionPlacement;
use flotilla_storage::row::StoredRow;

use super::{MoveContext, MoveSource, MoveTarget, SlotMover, StepError, StepResult, rows};
use crate::machine::moves::{ImportBatch, ImportCursor, MoveStep, OutgoingMove, StepRejection};

/// Number of rounds after which the area is frozen in any case, because clients write faster than the rounds
/// can send.
const ROUNDS_MAX: usize = 32;

/// A move in progress, with its fence and sequence number.
struct MoveAttempt<'a, H, R: MoveContext> {
    mover: &'a SlotMover<H, R>,
    target: R::Target,
    id: u64,
    area: Arc<KeySet>,
    fence: LogIndex,
    sequence: u64,
}

impl<H: MoveSource, R: MoveContext> SlotMover<H, R> {
    /// Drives the move in the placement map up to its commit.
    pub(super) async fn run_move(&self, placement: &CollectionPlacement, epoch: Epoch) -> StepResult<()> {
        let Some(slot_move) = &placement.slot_move else { return Ok(()) };
        let id = slot_move.id;
        let to = slot_move.to;
        let area = placement.moving_keys();
        let begin = MoveStep::Begin { id, to, area, epoch, touched_max: self.limits.touched_max };
        let fence = self.source.step(begin).await?;
        let Some(outgoing) = self.outgoing(id) else { return Ok(()) };
        let target = self.context.target(placement, to);
        let OutgoingMove { area, begun, .. } = outgoing;
        let from = self.source.id();
        let import = MoveStep::BeginImport { id, from, area: area.clone(), epoch, begun, fence };
        let cursor = target.step(import).await?;
        let area = Arc::new(area);
        let mut attempt = MoveAttempt { mover: self, target, id, area, fence, sequence: 0 };
        self.report_progress(id, "copy", 0.0, 0);
        attempt.send_all(cursor, begun).await?;
        self.report_progress(id, "commit", 1.0, 0);
        self.source.step(MoveStep::HandOver { id }).await?;
        self.context.commit(placement, id).await?;
        tracing::info!(partition = self.source.id().0, to = to.0, id, "moved slots to another partition");
        Ok(())
    }

    fn outgoing(&self, id: u64) -> Option<OutgoingMove> {
        self.source.published_state().moves().outgoing.clone().filter(|outgoing| outgoing.id == id)
    }

    fn report_progress(&self, id: u64, phase: &'static str, share: f64, rows: u64) {
        let mut progress = self.progress.lock();
        if progress.id != id {
            *progress = super::MoveProgress { id, ..Default::default() };
        }
        progress.phase = phase;
        progress.share = share.clamp(0.0, 1.0);
        progress.rows += rows;
    }
}

impl<H: MoveSource, R: MoveContext> MoveAttempt<'_, H, R> {
    /// Sends all data that the target does not have yet.
    async fn send_all(&mut self, cursor: ImportCursor, start_index: LogIndex) -> StepResult<()> {
        let sent_index = match cursor {
            ImportCursor::Complete => return Ok(()),
            ImportCursor::Copy(after) => {
                self.copy_rows(after, start_index).await?;
                start_index
            }
            ImportCursor::Tail(upto) => upto,
        };
        let sent_index = self.send_touched_keys(sent_index).await?;
        let frozen_at = self.mover.source.step(MoveStep::Freeze { id: self.id }).await?;
        self.raise_versions(frozen_at).await?;
        self.mover.report_progress(self.id, "last round", 0.99, 0);
        self.send_round(sent_index).await?;
        self.send_replies().await
    }

    /// Makes the target's new versions higher than those of the source up to this log index.
    async fn raise_versions(&self, index: LogIndex) -> StepResult<()> {
        let version_max = index.saturating_add(self.mover.source.published_state().moves().version_offset);
        self.target.step(MoveStep::RaiseVersions { id: self.id, version_max }).await.map(drop)
    }

    /// Copies the current rows. Rows that change later are stored as touched keys.
    async fn copy_rows(&mut self, after: Vec<u8>, start_index: LogIndex) -> StepResult<()> {
        let mut after = (!after.is_empty()).then_some(after);
        let mut scanned = 0;
        let limits = self.mover.limits;
        loop {
            self.check_move()?;
            let view = self.mover.source.state();
            let area = self.area.clone();
            let start = after.take();
            let batch =
                rows::run_on_cpu(move || rows::next_rows(&view, &area, start, limits.rows, limits.bytes))
                    .await?;
            scanned += batch.scanned;
            let cursor = batch.after.clone().map_or(ImportCursor::Tail(start_index), ImportCursor::Copy);
            let count = batch.rows.len() as u64;
            let is_last = batch.after.is_none();
            self.mover.context.wait_for_rate_limit(batch.rows.iter().map(StoredRow::size).sum()).await;
            self.import(ImportBatch { rows: batch.rows, cursor, ..ImportBatch::default() }).await?;
            let share = scanned as f64 / batch.live.max(1) as f64;
            self.mover.report_progress(self.id, "copy", 0.95 * share, count);
            if is_last {
                return Ok(());
            }
            after = batch.after;
        }
    }

    /// Returns the state of the move, or an error if the move cannot continue.
    fn check_move(&self) -> StepResult<OutgoingMove> {
        match self.mover.outgoing(self.id) {
            None => Err(StepError::Rejected(StepRejection::Ended)),
            Some(outgoing) if outgoing.is_overflowed => Err(StepError::Rejected(StepRejection::Overflowed)),
            Some(outgoing) => Ok(outgoing),
        }
    }

    /// Sends the touched keys in rounds, until few are left. Returns the log index up to which the target has
    /// all changes.
    async fn send_touched_keys(&mut self, mut sent_index: LogIndex) -> StepResult<LogIndex> {
        for _ in 0..ROUNDS_MAX {
            let outgoing = self.check_move()?;
            let state = self.mover.source.published_state();
            let remaining = state.touched.lock().values().filter(|index| **index > sent_index).count();
            if outgoing.frozen.is_some() || remaining < self.mover.limits.tail_min {
                break;
            }
            self.mover.report_progress(self.id, "changes", 0.95, 0);
            sent_index = self.send_round(sent_index).await?;
        }
        Ok(sent_index)
    }

    /// Sends the current state of every key touched after `sent_index`. Returns the log index of that state.
    async fn send_round(&mut self, sent_index: LogIndex) -> StepResult<LogIndex> {
        // Get the view first: the published state then contains all keys touched up to its log index.
        let view = self.mover.source.state();
        let upto = view.at;
        let limits = self.mover.limits;
        let mut after: Option<Vec<u8>> = None;
        loop {
            let keys = self.touched(sent_index, upto, after.take());
            let is_last = keys.len() < limits.rows;
            let state = view.clone();
            let batch_keys = keys.clone();
            let (rows, deleted_keys, examined) =
                rows::run_on_cpu(move || rows::rows_of_keys(&state, &batch_keys, limits.bytes)).await?;
            let is_last = is_last && examined == keys.len();
            let cursor = ImportCursor::Tail(if is_last { upto } else { sent_index });
            let count = rows.len() as u64;
            self.import(ImportBatch { rows, deleted_keys, cursor, ..ImportBatch::default() }).await?;
            self.mover.report_progress(self.id, "changes", 0.96, count);
            if is_last {
                break;
            }
            after = examined.checked_sub(1).and_then(|last| keys.get(last).cloned());
        }
        self.mover.source.step(MoveStep::Shipped { id: self.id, upto }).await?;
        Ok(upto)
    }

    /// Returns the keys touched after `sent_index` and up to `upto`, in key order.
    fn touched(&self, sent_index: LogIndex, upto: LogIndex, after: Option<Vec<u8>>) -> Vec<Vec<u8>> {
        let published_state = self.mover.source.published_state();
        let touched = published_state.touched.lock();
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let range = touched.range::<Vec<u8>, _>((start, Bound::Unbounded));
        let keys = range.filter(|(_, index)| **index > sent_index && **index <= upto);
        keys.take(self.mover.limits.rows).map(|(key, _)| key.clone()).collect()
    }

    /// Sends the replies to client requests, so that the target can recognize repeated requests. This
    /// completes the import.
    async fn send_replies(&mut self) -> StepResult<()> {
        let published_state = self.mover.source.published_state();
        let replies = published_state.export_replies(&self.area).into_iter();
        let reply_batches =
            replies.map(|batch| ImportBatch { replies: vec![batch], ..ImportBatch::default() });
        let rejections = published_state.export_rejections(&self.area).into_iter();
        let rejection_batches =
            rejections.map(|batch| ImportBatch { rejections: vec![batch], ..ImportBatch::default() });
        let batches: Vec<ImportBatch> = reply_batches.chain(rejection_batches).collect();
        let last = batches.len().saturating_sub(1);
        for (n, batch) in batches.into_iter().enumerate() {
            let frozen =
                self.mover.outgoing(self.id).and_then(|outgoing| outgoing.frozen).unwrap_or(self.fence);
            let cursor = if n == last { ImportCursor::Complete } else { ImportCursor::Tail(frozen) };
            self.import(ImportBatch { cursor, ..batch }).await?;
        }
        Ok(())
    }

    async fn import(&mut self, import: ImportBatch) -> StepResult<()> {
        self.sequence += 1;
        let import = ImportBatch { id: self.id, fence: self.fence, sequence: self.sequence, ..import };
        self.target.step(MoveStep::Import(import)).await.map(drop)
    }
}
