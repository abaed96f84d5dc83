//! Frees the disk space of dead data: deleted, replaced and expired records, dropped vectors, and applied log
//! entries.
//!
//! Each replica decides for itself, but a follower leaves most rewrites to its leader. A *pass* measures the
//! dead data ([`ReclaimPlan`]) and takes the steps that are possible now:
//!
//! 1. A checkpoint makes the deletions durable: the state machine freezes its state, and the worker seals it.
//! 2. A purge removes the log entries up to that state. The node then shrinks the files of the log.
//! 3. Rewrites replace the segments with much dead data.
//!
//! Passes repeat until no step remains. They keep no state between them, so they also finish the work of an
//! earlier process. The [`Urgency`] selects the limits. While writes arrive, the regular seals and merges
//! remove most dead data at a lower cost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::{random, task};
use flotilla_index::Progress;
use flotilla_model::ids::LogIndex;
use flotilla_storage::Fault;
use flotilla_storage::Store;
use flotilla_storage::store::{ReclaimGoal, ReclaimOutcome, SpaceUsage};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::write_pause::WritePause;
use super::{Track, Worker, WorkerState};
use crate::machine::RequestId;
use crate::machine::command::{Command, Operation};

/// Interval between passes while steps remain, or while the disk is nearly full.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// At rest, 1/6 of the segments may be dead, so they have at most 1.2 times the size of their live data.
const REST_DEAD_DIVISOR: u64 = 6;
/// On a nearly full disk, 1/32 of the segments may be dead.
const LOW_DISK_DEAD_DIVISOR: u64 = 32;
/// At rest, dead log entries may have 1/16 of the size of the live data. Within this limit, a large partition
/// keeps the entries for lagging replicas, and gets no tiny segments.
const REST_LOG_DIVISOR: u64 = 16;
/// Size of dead log entries that is always allowed, in bytes. The files of a new segment need about as much.
const DEAD_LOG_BYTES_MIN: u64 = 16 << 10;
/// While writes arrive, deletions of this size cause a checkpoint, because deletes alone never fill the
/// growing segment.
const BUSY_DELETED_BYTES_MAX: u64 = 64 << 20;
/// Size of the entries that a closed replica may keep. Each opening adds one, which needs no checkpoint. But
/// records must leave the log, because each start of the node reads all of it.
const CLOSED_LOG_BYTES_MAX: u64 = 1 << 10;

/// The situation of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Urgency {
    /// Writes have arrived recently.
    Busy,
    /// No write has arrived for [`reclaim_after`](super::Options::reclaim_after).
    AtRest,
    /// The node rejects writes for lack of disk space.
    LowDisk,
    /// An operator has requested the removal of all data that is dead at this log index.
    Erasure(LogIndex),
}

/// The steps of a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ReclaimPlan {
    needs_checkpoint: bool,
    needs_purge: bool,
    rewrite: Option<ReclaimGoal>,
}

impl ReclaimPlan {
    /// `log_bytes` is the size of the replica's log entries, and `durable` the log index of its durable
    /// state.
    fn new(urgency: Urgency, usage: SpaceUsage, log_bytes: u64, durable: LogIndex) -> ReclaimPlan {
        let new_dead_bytes = usage.dead_bytes.saturating_sub(usage.durable_dead_bytes);
        let live_bytes = usage.sealed_bytes.saturating_sub(usage.dead_bytes) + usage.unsealed_bytes;
        let (dead_divisor, dead_log_bytes_max) = match urgency {
            Urgency::Busy => {
                let needs_checkpoint = new_dead_bytes >= BUSY_DELETED_BYTES_MAX;
                return ReclaimPlan { needs_checkpoint, ..ReclaimPlan::default() };
            }
            Urgency::Erasure(index) => {
                return ReclaimPlan {
                    needs_checkpoint: durable < index || usage.has_unsealed_drop,
                    needs_purge: true,
                    rewrite: Some(ReclaimGoal::Erase(index)),
                };
            }
            Urgency::AtRest => (REST_DEAD_DIVISOR, DEAD_LOG_BYTES_MIN + live_bytes / REST_LOG_DIVISOR),
            Urgency::LowDisk => (LOW_DISK_DEAD_DIVISOR, DEAD_LOG_BYTES_MIN),
        };
        let was_emptied = live_bytes == 0 && (usage.has_dead_unsealed_rows || usage.dead_bytes > 0);
        let needs_purge = was_emptied
            || usage.has_unsealed_drop
            || log_bytes.saturating_sub(usage.unsealed_bytes) > dead_log_bytes_max;
        let has_dead_segments = usage.dead_bytes > usage.sealed_bytes / dead_divisor;
        ReclaimPlan {
            needs_checkpoint: needs_purge || has_dead_segments && new_dead_bytes > 0,
            needs_purge,
            rewrite: has_dead_segments.then_some(ReclaimGoal::DeadShare(dead_divisor)),
        }
    }
}

/// The state after a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PassResult {
    /// No step remains at this log index.
    Complete(LogIndex),
    /// The next pass is due after this time without writes.
    Busy(Duration),
    /// Steps are running, or wait for other work.
    Incomplete,
    /// A rewrite needs this many more bytes of free disk space.
    LacksSpace(u64),
}

/// The state of the reclaiming track.
pub(super) struct ReclaimState {
    pub wake: Notify,
    pub progress: Progress,
    /// Ignores log entries that change no rows, such as the regular comparisons of replicas.
    write_pause: WritePause,
    /// The highest log index of a requested erasure; 0 if all are complete.
    erasure: AtomicU64,
    /// The applied, the durable and the purged log index at the last attempt to close the replica.
    closing: Mutex<Option<[LogIndex; 3]>>,
    last_pass: Mutex<PassResult>,
}

impl ReclaimState {
    pub fn new(progress: Progress) -> ReclaimState {
        ReclaimState {
            wake: Notify::new(),
            progress,
            write_pause: WritePause::new(),
            erasure: AtomicU64::new(0),
            closing: Mutex::default(),
            last_pass: Mutex::new(PassResult::Incomplete),
        }
    }
}

impl Worker {
    /// Commits a change of the store outside of the tracks. [`Worker::stop`] waits for it, because the folder
    /// can be replaced afterwards.
    pub async fn change_store(
        &self,
        change: impl FnOnce(&Store) -> Result<(), Fault> + Send + 'static,
    ) -> Result<(), Fault> {
        let state = self.state.clone();
        let changing = state.changing.clone().lock_owned().await;
        let changed = task::spawn_cpu(move || {
            let _changing = changing;
            if state.is_stopping.load(Ordering::SeqCst) {
                return Err(Fault::Cancelled);
            }
            let result = change(&state.store);
            match &result {
                Ok(()) => state.notify_progress(),
                Err(Fault::Io { is_full: true, .. }) => state.permits.resources.request_space(0),
                Err(fault) => state.stop_for(fault, Track::Reclaiming),
            }
            result
        });
        changed.await.unwrap_or(Err(Fault::Cancelled))
    }

    /// Starts a pass now.
    pub fn wake_reclaiming(&self) {
        self.state.reclaim.wake.notify_one();
    }

    /// Requests the removal of all data that is dead at `index`, an applied log index, from the segments and
    /// the group's log.
    pub fn request_erasure(&self, index: LogIndex) {
        self.state.reclaim.erasure.fetch_max(index, Ordering::SeqCst);
        self.state.sharing.is_copy_unerased.store(true, Ordering::SeqCst);
        self.wake_reclaiming();
    }

    /// Whether the last pass found no work, and no command was applied since.
    pub fn has_reclaimed_all(&self) -> bool {
        *self.state.reclaim.last_pass.lock() == PassResult::Complete(self.state.group.applied())
    }

    /// Starts the work that must precede the closing of the replica. Returns whether it is complete.
    pub fn prepare_closing(&self) -> bool {
        let WorkerState { reclaim, group, store, running, .. } = &*self.state;
        if self.state.has_sharing_work() || !self.state.prepare_offloading_for_closing() {
            return false;
        }
        let progress = Some([group.applied(), store.durable_index(), group.purged_index()]);
        let has_progressed = std::mem::replace(&mut *reclaim.closing.lock(), progress) != progress;
        let is_reclaimed = self.has_reclaimed_all();
        if !is_reclaimed || group.log_bytes() > CLOSED_LOG_BYTES_MAX {
            // Passes of the replicas that only wait for their seal would take the CPU time of the seals.
            if has_progressed || is_reclaimed {
                self.wake_reclaiming();
            }
            return false;
        }
        Arc::strong_count(running) == 1
    }

    /// Returns the free disk space that the last pass lacked, in bytes.
    pub fn missing_bytes(&self) -> Option<u64> {
        match *self.state.reclaim.last_pass.lock() {
            PassResult::LacksSpace(bytes) => Some(bytes),
            _ => None,
        }
    }
}

impl WorkerState {
    /// Waits until the next pass is due. No timer runs while no step remains and no command arrives.
    pub(super) async fn wait_for_reclaim(&self) {
        let retry_interval = RETRY_INTERVAL.min(self.options.reclaim_after);
        let last_pass = *self.reclaim.last_pass.lock();
        let pause = match last_pass {
            PassResult::Complete(applied) => {
                tokio::select! {
                    () = self.reclaim.wake.notified() => return,
                    _ = self.group.wait_applied(applied + 1) => {}
                }
                // Starts to measure the time without writes.
                self.reclaim.write_pause.elapsed(self.store.last_change());
                if self.permits.resources.disk().is_low { retry_interval } else { self.options.reclaim_after }
            }
            PassResult::Busy(remaining) => remaining,
            PassResult::Incomplete | PassResult::LacksSpace(_) => retry_interval,
        };
        let _ = tokio::time::timeout(pause, self.reclaim.wake.notified()).await;
    }

    /// Whether the replica has applied no entry since the last attempt to close it.
    pub(super) fn is_closing(&self) -> bool {
        self.reclaim.closing.lock().is_some_and(|[index, ..]| index == self.group.applied())
    }

    pub(super) fn is_erasing(&self) -> bool {
        self.reclaim.erasure.load(Ordering::SeqCst) != 0
    }

    /// Runs one pass.
    pub(super) async fn reclaim(self: &Arc<WorkerState>) -> Result<(), Fault> {
        let applied = self.group.applied();
        let pause = self.reclaim.write_pause.elapsed(self.store.last_change());
        let is_closing = self.is_closing();
        let urgency = match self.reclaim.erasure.load(Ordering::SeqCst) {
            0 if self.permits.resources.disk().is_low => Urgency::LowDisk,
            0 if is_closing || pause >= self.options.reclaim_after => Urgency::AtRest,
            0 => Urgency::Busy,
            index => Urgency::Erasure(index),
        };
        let has_undeclared_drop = self.store.has_undeclared_drop();
        if has_undeclared_drop && urgency != Urgency::Busy {
            self.declare_vectors().await;
        }
        let durable = self.store.durable_index();
        let mut plan = ReclaimPlan::new(urgency, self.measure().await?, self.group.log_bytes(), durable);
        if is_closing && self.group.log_bytes() > CLOSED_LOG_BYTES_MAX {
            plan = ReclaimPlan { needs_checkpoint: true, needs_purge: true, ..plan };
        }
        let is_log_settled = self.trim_log(plan, applied, durable).await;
        // A rewrite before the checkpoint would keep the newest dead rows, and so need a second one. But on a
        // full disk, it can make room for the checkpoint.
        let can_rewrite = !plan.needs_checkpoint || durable >= applied || urgency == Urgency::LowDisk;
        let outcome = match plan.rewrite {
            Some(_) if urgency == Urgency::AtRest && (!self.builds_itself() || self.keeps_segments()) => {
                ReclaimOutcome::Reached
            }
            Some(goal) if can_rewrite => self.rewrite(goal).await?,
            _ => ReclaimOutcome::Reached,
        };
        let is_complete = is_log_settled && !has_undeclared_drop && outcome == ReclaimOutcome::Reached;
        let result = match (urgency, outcome) {
            (Urgency::Busy, _) => PassResult::Busy(self.options.reclaim_after.saturating_sub(pause)),
            (_, ReclaimOutcome::LacksSpace(bytes)) => PassResult::LacksSpace(bytes),
            (Urgency::Erasure(index), _) => {
                if outcome == ReclaimOutcome::Reached
                    && !has_undeclared_drop
                    && !plan.needs_checkpoint
                    && self.group.purged_index() >= index
                {
                    // A later request stays.
                    let _ =
                        self.reclaim.erasure.compare_exchange(index, 0, Ordering::SeqCst, Ordering::SeqCst);
                }
                PassResult::Incomplete
            }
            _ if is_complete && !self.store.has_retired() => PassResult::Complete(applied),
            _ => PassResult::Incomplete,
        };
        self.finish_pass(result);
        Ok(())
    }

    fn finish_pass(&self, result: PassResult) {
        let previous = std::mem::replace(&mut *self.reclaim.last_pass.lock(), result);
        if let PassResult::LacksSpace(missing_bytes) = result {
            self.permits.resources.request_space(missing_bytes);
            if !matches!(previous, PassResult::LacksSpace(_)) {
                let partition = self.group.id().0;
                tracing::warn!(
                    partition,
                    missing_bytes,
                    "the removal of deleted records waits for disk space"
                );
            }
        }
    }

    /// Removes the merged segments that no view uses, and measures the others.
    async fn measure(&self) -> Result<SpaceUsage, Fault> {
        let store = self.store.clone();
        let usage = task::spawn_cpu(move || {
            store.remove_retired();
            store.space_usage()
        });
        usage.await.map_err(|_| Fault::Cancelled)?
    }

    /// Requests the checkpoint and the purge of the plan. Returns true if both are complete or not needed.
    async fn trim_log(&self, plan: ReclaimPlan, applied: LogIndex, durable: LogIndex) -> bool {
        let mut needs_checkpoint = plan.needs_checkpoint;
        let lacks_purge = plan.needs_purge && self.group.purged_index() < durable;
        // Both calls fail only if the group has stopped, and then the worker stops too.
        if lacks_purge && !self.group.purge_all(durable).await.unwrap_or(true) {
            // A former leader can need a later state to complete its purge.
            needs_checkpoint |= !self.group.is_leader();
        }
        let lacks_checkpoint = needs_checkpoint && durable < applied;
        if lacks_checkpoint {
            self.update_conditions();
            self.freeze_wanted.store(true, Ordering::SeqCst);
            let _ = self.group.checkpoint().await;
        }
        !lacks_checkpoint && !lacks_purge
    }

    /// Rewrites one segment. If it has done so, the next pass starts immediately.
    async fn rewrite(self: &Arc<WorkerState>, goal: ReclaimGoal) -> Result<ReclaimOutcome, Fault> {
        let outcome = self
            .step(Track::Reclaiming, move |state| state.store.reclaim(goal, &state.reclaim.progress))
            .await?;
        if outcome == ReclaimOutcome::Rewritten {
            self.notify_progress();
            self.reclaim.wake.notify_one();
        }
        Ok(outcome)
    }

    /// Proposes a command without an effect on records, if this replica leads. Replicas drop a vector only
    /// with a command.
    async fn declare_vectors(&self) {
        if !self.group.is_leader() {
            return;
        }
        let command = Command {
            evaluation: None,
            collection: self.collection,
            // The id makes the command unique, which `flotilla_raft::History` requires.
            request: Some(RequestId::new(random::u64(), 1)),
            body: Operation::Digest { deep: false },
            vectors: self.store.spec().vector_slots.clone(),
            rejection_bytes_max: None,
            stamp: None,
            in_place: None,
        };
        let Ok(command) = command.encode() else { return };
        // The next pass retries.
        let _ = tokio::time::timeout(RETRY_INTERVAL, self.group.propose(command)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn plan(urgency: Urgency, dead_mib: u64, log_mib: u64) -> ReclaimPlan {
        let usage =
            SpaceUsage { sealed_bytes: 600 * MIB, dead_bytes: dead_mib * MIB, ..SpaceUsage::default() };
        ReclaimPlan::new(urgency, usage, log_mib * MIB, 7)
    }

    #[test]
    fn steady_writes_cause_no_additional_work() {
        // The growing segment is sealed before its rows can replace this much.
        assert_eq!(plan(Urgency::Busy, 63, 500), ReclaimPlan::default());
        assert_eq!(
            plan(Urgency::Busy, 500, 1),
            ReclaimPlan { needs_checkpoint: true, ..ReclaimPlan::default() }
        );
    }

    #[test]
    fn little_dead_data_stays_at_rest() {
        assert_eq!(plan(Urgency::AtRest, 100, 31), ReclaimPlan::default());
        let rewrite = Some(ReclaimGoal::DeadShare(6));
        assert_eq!(
            plan(Urgency::AtRest, 101, 0),
            ReclaimPlan { needs_checkpoint: true, needs_purge: false, rewrite }
        );
        assert_eq!(
            plan(Urgency::AtRest, 100, 32),
            ReclaimPlan { needs_checkpoint: true, needs_purge: true, rewrite: None }
        );
        assert_eq!(plan(Urgency::LowDisk, 19, 0).rewrite, Some(ReclaimGoal::DeadShare(32)));
    }
}
