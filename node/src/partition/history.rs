//! Stamps the writes of a replica for its [timeline](crate::machine::timeline), reads its earlier states, and
//! ends its history.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::clock;
use flotilla_model::history::format_time;
use flotilla_model::ids::LogIndex;
use flotilla_model::placement::CollectionPlacement;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::{PastState, View};
use parking_lot::MutexGuard;

use super::freshness::{Consistency, ReadFreshness};
use super::{Ownership, PastRead, ReadTerms, Replica, WriteRole};
use crate::machine::command::{Author, DeleteTarget, Operation, PatchTarget};
use crate::machine::replacements::ReplacementStep;
use crate::machine::timeline::{EventKind, HistoryStep, SPAN_MS, Stamp, Timeline};
use crate::machine::{Rejection, Reply, RequestId};

/// Maximum size of a caller's name in the history, in characters.
const CALLER_CHARS_MAX: usize = 100;

/// Returns the number that identifies a call in all partitions.
pub fn call_of(request: RequestId) -> u64 {
    (request.client ^ request.serial.rotate_left(32)).max(1)
}

fn kind_of(operation: &Operation, role: WriteRole) -> Option<EventKind> {
    Some(match (operation, role) {
        (Operation::Upsert(_), WriteRole::Step(_)) => EventKind::StepUpsert,
        (Operation::Upsert(_), _) => EventKind::Upsert,
        (Operation::Patch(PatchTarget::Keys(.., Author::Server), _), _) => EventKind::Fill,
        (Operation::Patch(PatchTarget::Keys(..), _), WriteRole::Step(_)) => EventKind::StepPatch,
        (Operation::Patch(PatchTarget::Keys(..), _), _) => EventKind::Patch,
        (Operation::Patch(PatchTarget::Matching(..), _), _) => EventKind::PatchMatching,
        (Operation::Delete(_), WriteRole::Automatic) => EventKind::SyncDelete,
        (Operation::Delete(DeleteTarget::Keys(_)), WriteRole::Step(_)) => EventKind::StepDelete,
        (Operation::Delete(DeleteTarget::Keys(_)), _) => EventKind::Delete,
        (Operation::Delete(DeleteTarget::Matching { .. }), _) => EventKind::DeleteMatching,
        (Operation::Replace(ReplacementStep::Settle { .. }), _) => EventKind::Replace,
        (Operation::History(HistoryStep::Event), WriteRole::Automatic) => EventKind::EndOfFill,
        (Operation::History(HistoryStep::Event), _) => EventKind::UpdateSchema,
        _ => return None,
    })
}

impl Replica {
    /// Locks the timeline after all commands so far.
    pub fn timeline(&self) -> MutexGuard<'_, Timeline> {
        self.published_state.timeline.lock()
    }

    /// Collects the facts for the history that a state machine must not read itself, such as the time.
    pub(super) fn stamp(
        &self,
        operation: &Operation,
        request: Option<RequestId>,
        ownership: &Ownership,
    ) -> Stamp {
        let (schema_hash, schema) = ownership.schema.clone().unwrap_or_default();
        let kind = kind_of(operation, ownership.role);
        let call = match ownership.role {
            // A write first applies the committed replacements of other calls.
            WriteRole::Step(step) if kind != Some(EventKind::Replace) => step,
            _ => request.map_or_else(flotilla_env::random::u64, call_of),
        };
        if kind.is_some_and(EventKind::is_server_work) {
            self.shared.work_permits.request_moment(self.collection, &self.spec());
        }
        let now = clock::read();
        Stamp {
            time_ms: now.now_ms.max(ownership.after_ms.saturating_add(1)),
            epoch: ownership.epoch,
            keep_ms: clock::steady().history_length_ms(ownership.history.as_millis() as u64, now),
            caller: ownership.caller.chars().take(CALLER_CHARS_MAX).collect(),
            kind,
            call,
            is_only_partition: ownership.is_only_partition,
            schema_hash,
            schema: if ownership.history.is_zero() || self.timeline().has_schema(schema_hash) {
                Bytes::new()
            } else {
                schema
            },
        }
    }

    /// Proposes a step, and returns the time of the resulting moment.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`] if a fence finds a newer write.
    pub async fn history_step(&self, step: HistoryStep, ownership: &Ownership) -> Result<u64, ApiError> {
        self.check_serving()?;
        self.apply_committed_replacements(ownership).await?;
        let body = Operation::History(step);
        let stamp = self.stamp(&body, None, ownership);
        match self.propose_stamped(None, body, Some(stamp)).await? {
            Reply::Written { affected, .. } => Ok(affected),
            Reply::Rejected(Rejection::Moved) => Err(ApiError::FailedPrecondition(format!(
                "collection `{}` has changed since the branch: compare both, and force the promotion to discard these changes",
                self.spec().name
            ))),
            other => Err(self.reply_to_error(other)),
        }
    }

    /// Starts the election in a new branch. Its members have a log, so each one would wait for a leader.
    pub(super) fn elect_first_leader(self: &Arc<Replica>, collection: &CollectionPlacement) {
        let preferred = collection.partition(self.id).and_then(|partition| partition.replicas.first());
        if self.timeline().forked_at == self.group.applied()
            && self.group.applied() > 0
            && preferred == Some(&self.group.node())
        {
            let group = self.group.clone();
            drop(flotilla_env::task::spawn(async move { group.find_leader().await }));
        }
    }

    /// Returns the state that a read would use, so that later reads can select it again.
    pub async fn present_state(&self, read_terms: ReadTerms<'_>) -> Result<PastState, ApiError> {
        let read = self.read_view(read_terms).await?;
        Ok(PastState {
            at: read.view.at,
            hidden: read.ownership_filter.map(|mask| mask.hidden().clone()).unwrap_or_default(),
        })
    }

    /// Returns the view for a read of an earlier state. Any replica that has applied it can answer.
    pub(super) async fn past_view(
        &self,
        past: &PastRead,
        read_terms: ReadTerms<'_>,
    ) -> Result<View, ApiError> {
        let PastRead { state, base, other } = past;
        let Some((other, shared_until)) = other else {
            return self.own_past_view(state, base, read_terms.fresh).await;
        };
        let empty = PastState::default();
        let view = self.own_past_view(state, &empty, read_terms.fresh).await?;
        // Without the base, the caller compares all records.
        let Ok(base) = other.own_past_view(base, &empty, read_terms.fresh).await else { return Ok(view) };
        let shared_until = *shared_until;
        self.compute(move || view.without(&base, shared_until)).await
    }

    /// Waits until the replica has applied this log index.
    pub(super) async fn wait_for_index(&self, index: LogIndex, fresh: ReadFreshness) -> Result<(), ApiError> {
        if self.store.view().at < index {
            self.view(ReadFreshness { consistency: Consistency::Any, log_index_min: index, ..fresh }).await?;
        }
        self.check_serving()
    }

    async fn own_past_view(
        &self,
        state: &PastState,
        base: &PastState,
        fresh: ReadFreshness,
    ) -> Result<View, ApiError> {
        self.wait_for_index(state.at.max(base.at), fresh).await?;
        let states = [state.clone(), base.clone()];
        let is_readable = states.iter().all(|state| state.at == 0 || state.at >= self.store.history_start());
        if let Some(view) = self.views.find_past(&states).filter(|_| is_readable) {
            return Ok(view);
        }
        let store = self.store.clone();
        let key = states.clone();
        let view = self.compute_unless_cheap(true, move || store.past_view(&states[0], &states[1])).await?;
        let view = view.ok_or_else(|| self.outside_history())?;
        self.views.insert_past(key, &view);
        Ok(view)
    }

    pub(super) fn outside_history(&self) -> ApiError {
        let starts = [self.store.history_start()];
        let timeline = self.timeline();
        let oldest_ms = timeline
            .readable_moments(&starts)
            .next()
            .map_or(timeline.last_write_ms, |(moment, _)| moment.time_ms);
        ApiError::FailedPrecondition(format!(
            "the history of collection `{}` does not contain this state any more; it starts at about {}",
            self.spec().name,
            format_time(oldest_ms)
        ))
    }

    /// Returns when a part of the history ends that needs space, in milliseconds since 1970.
    pub(super) fn history_due_ms(&self) -> Option<u64> {
        let (time_ms, _) = self.store.history_size().oldest?;
        Some(match self.spec().history().as_millis() as u64 {
            0 => 0,
            // The last moment before the limit can lack the writes of two spans.
            keep_ms => time_ms + keep_ms + 2 * SPAN_MS,
        })
    }

    /// Returns the time of the oldest part of the history that needs space, and the size of all parts.
    pub(crate) fn history_usage(&self) -> Option<(u64, u64)> {
        let size = self.store.history_size();
        // Dropped vectors stay in the present segments.
        Some((size.oldest?.0, if size.disk_bytes == 0 { self.status().disk_bytes } else { size.disk_bytes }))
    }

    /// Ends the history that is older than the collection keeps it.
    pub(crate) async fn expire_history(&self) {
        let now = clock::read();
        let keep_ms = self.spec().history().as_millis() as u64;
        if !now.is_trusted && keep_ms > 0 {
            return;
        }
        let oldest_ms = now.now_ms.saturating_sub(clock::steady().history_length_ms(keep_ms, now));
        self.timeline().find_wrong_times(now.now_ms);
        let start = self.timeline().start_at(oldest_ms);
        self.store.raise_history_start(start);
        let is_due = |due_ms| due_ms <= oldest_ms + keep_ms;
        while self.history_due_ms().is_some_and(is_due) && self.forget_oldest().await {}
    }

    /// Ends the oldest part of the history that needs space. Returns false if there is none, or after a
    /// failure.
    pub(crate) async fn forget_oldest(&self) -> bool {
        let Some((_, index)) = self.store.history_size().oldest else { return false };
        self.views.evict_past();
        self.worker.change_store(move |store| store.forget(index)).await.is_ok()
    }
}
