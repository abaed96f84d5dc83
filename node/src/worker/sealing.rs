//! The sealing track, and the backpressure on writes while it or the indexing track is too far behind.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::Fault;
use flotilla_storage::store::WriteStall;

use super::sharing::Role;
use super::{FREEZE_AFTER_IDLE, Track, Worker, WorkerState};

/// One of several replicas freezes idle rows by itself after this number of intervals without a command.
const IDLE_INTERVALS_MAX: u32 = 10;
/// While more seals wait on the node, the first write to a replica waits.
const QUEUED_SEALS_MAX: usize = 64;
/// Interval at which such a write checks the queue.
const SEAL_QUEUE_INTERVAL: Duration = Duration::from_millis(20);
/// Retry delay of a write that was rejected because background work is too far behind.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Worker {
    /// Waits while the store's background work is too far behind. This limits memory usage and the rows that
    /// searches scan.
    ///
    /// # Errors
    /// [`ApiError::Exhausted`] if the work does not catch up in time. Nothing was written.
    pub async fn wait_while_behind(&self) -> Result<(), ApiError> {
        if self.state.permits.sealing.waiting() > QUEUED_SEALS_MAX {
            Box::pin(self.wait_for_other_seals()).await;
        }
        if self.state.store.write_stall().is_none() {
            return Ok(());
        }
        let mut done = self.state.done.subscribe();
        let caught_up = async {
            loop {
                done.borrow_and_update();
                if self.state.store.write_stall().is_none() || done.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(self.state.options.behind_max, caught_up).await.is_ok() {
            return Ok(());
        }
        let what = match self.state.store.write_stall() {
            None | Some(WriteStall::LargeSeal) => return Ok(()),
            Some(WriteStall::Sealing) => "too many rows wait to be written to disk".to_owned(),
            Some(WriteStall::Indexing(count)) => {
                format!("{count} vectors of the partition wait for their index")
            }
        };
        Err(ApiError::Exhausted { what, retry_after: RETRY_AFTER })
    }

    /// Delays the first write to a replica for a limited time. Each replica with new rows needs a seal before
    /// it closes. If they arrive faster, open replicas accumulate, and their work slows the seals further.
    async fn wait_for_other_seals(&self) {
        let WorkerState { permits, store, options, .. } = &*self.state;
        let owner = self.state.tenant().unwrap_or(0);
        let started = clock::now();
        while store.last_change() == 0
            && permits.sealing.is_crowded_for(owner, QUEUED_SEALS_MAX)
            && started.elapsed() < options.behind_max
        {
            clock::sleep(SEAL_QUEUE_INTERVAL).await;
        }
    }
}

impl WorkerState {
    /// Seals the frozen states that do not wait for the leader, and purges the log up to the durable state.
    pub(super) async fn seal(self: &Arc<WorkerState>) -> Result<(), Fault> {
        loop {
            let seal = |state: &WorkerState| Ok(!state.postpones_seal() && state.store.seal()?.is_some());
            let has_sealed = self.step(Track::Sealing, seal).await?;
            if has_sealed {
                self.notify_progress();
            }
            let has_adopted = self.sharing.has_adopted.swap(false, Ordering::SeqCst);
            if !has_sealed && !has_adopted {
                return Ok(());
            }
            if let Err(error) = self.group.purge(self.store.durable_index()).await {
                tracing::warn!(%error, "could not purge the log");
            }
        }
    }

    /// Waits until rows are ready to be sealed. After a time without writes, requests a freeze of the growing
    /// rows. If there are too few of them, no timer runs until the next write.
    pub(super) async fn wait_for_frozen_rows(&self) {
        let mut written = self.group.applied();
        let mut idle_intervals = 0;
        while tokio::time::timeout(FREEZE_AFTER_IDLE, self.wake.notified()).await.is_err() {
            // Each change of the role comes with a log entry, so this loop notices it.
            let role = self.role();
            if self.store.postponable_seal().is_some() {
                return;
            }
            let now = self.group.applied();
            idle_intervals = if now == written { idle_intervals + 1 } else { 0 };
            if idle_intervals > 0 && !self.store.is_worth_sealing() {
                tokio::select! {
                    () = self.wake.notified() => return,
                    _ = self.group.wait_applied(now + 1) => idle_intervals = 0,
                }
            } else if idle_intervals > 0 && role == Role::Alone || idle_intervals >= IDLE_INTERVALS_MAX {
                self.freeze_wanted.store(true, Ordering::SeqCst);
                if let Err(error) = self.group.checkpoint().await {
                    tracing::warn!(%error, "could not freeze the growing rows");
                    return self.wake.notified().await;
                }
            } else if idle_intervals > 0 {
                self.sharing.signals.wants_freeze.store(true, Ordering::SeqCst);
                self.sharing.signals.wake.notify_one();
            }
            written = self.group.applied();
        }
    }
}
