//! Checks the files of a replica, and repairs those that can be derived from its rows. Damaged rows
//! quarantine the replica.
//!
//! The merging track checks one segment per interval, or a piece of a large one. A deep verification, a
//! backup that has met damage, and the first request after another program's write, check all files.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::{clock, task};
use flotilla_storage::Fault;
use flotilla_storage::store::SegmentCheck;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Track, VerifyProgress, Worker, WorkerState};

/// Maximum number of repairs that a replica remembers for the next deep verification.
const REPAIRS_MAX: usize = 32;
/// A periodic check reads at most this much of a segment's indexes, and as much of its data, in bytes.
/// Reading all of a large segment would evict the page cache.
pub(super) const PERIODIC_CHECK_BYTES: u64 = 64 << 20;
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state of the checks of one replica.
#[derive(Default)]
pub(super) struct FileChecks {
    /// Locked during a check of all files.
    running: Arc<tokio::sync::Mutex<()>>,
    /// Descriptions of the repaired files.
    repairs: Mutex<Vec<String>>,
    /// Set from the report of a damaged index until its removal, so that further searches do not wake the
    /// worker.
    is_index_reported: AtomicBool,
    /// The last write of another program that a complete check has followed.
    checked_write: AtomicU64,
}

impl FileChecks {
    /// A Raft snapshot replaces the folder after the worker has stopped. A running check would report the new
    /// files as damage.
    pub(super) async fn wait_for_end(&self) {
        drop(self.running.lock().await);
    }

    pub(super) fn record(&self, fault: &Fault) {
        tracing::error!(%fault, "found a damaged file, which is rebuilt from the other data of the replica");
        let description = fault.to_string();
        let mut repairs = self.repairs.lock();
        if repairs.len() < REPAIRS_MAX && !repairs.contains(&description) {
            repairs.push(description);
        }
    }
}

impl Worker {
    /// Reads all files of the replica, and returns when it uses no damaged file any more. Removed graphs are
    /// built later.
    ///
    /// # Errors
    /// If the damage cannot be repaired. The replica is then quarantined, unless its disk is full or only a
    /// read has failed.
    pub async fn check_files(&self) -> Result<(), Fault> {
        self.check_files_after(None).await
    }

    /// Like [`Worker::check_files`]. After a [write](flotilla_storage::store::Store::last_foreign_write), one
    /// check of the local files serves all callers, and it continues without them.
    pub async fn check_files_after(&self, write: Option<u64>) -> Result<(), Fault> {
        let is_checked = |write| write <= self.state.file_checks.checked_write.load(Ordering::Acquire);
        if write.is_some_and(is_checked) {
            return Ok(());
        }
        let running = self.state.file_checks.running.clone().lock_owned().await;
        if write.is_some_and(is_checked) {
            return Ok(());
        }
        let state = self.state.clone();
        let (sender, result) = oneshot::channel();
        // The lock must outlive the reads, also if the caller leaves.
        drop(task::spawn(async move {
            let mut checked = state.check_local_files(|| write.is_none() && sender.is_closed()).await;
            if checked.is_ok() && write.is_none() {
                checked = state.check_objects(|| sender.is_closed()).await;
            }
            // A failed read, for example for lack of file descriptors, does not prove damage.
            if let Err(fault @ Fault::Damaged { .. }) = &checked {
                state.quarantine.enter_for_fault(fault);
            }
            drop(running);
            let _ = sender.send(checked);
        }));
        result.await.unwrap_or(Err(Fault::Cancelled))
    }

    /// Lets the worker replace the indexes in which searches have found damage.
    pub fn report_damaged_index(&self) {
        if !self.state.file_checks.is_index_reported.swap(true, Ordering::SeqCst) {
            self.state.index_wake.notify_one();
        }
    }

    /// Returns the descriptions of the files that were repaired since the last call.
    pub fn take_repairs(&self) -> Vec<String> {
        std::mem::take(&mut self.state.file_checks.repairs.lock())
    }
}

impl WorkerState {
    /// Checks the next sealed segment, if the interval has passed.
    pub(super) async fn verify_if_due(self: &Arc<WorkerState>) -> Result<(), Fault> {
        let every = self.options.verify_every;
        if every.is_zero() || self.verified.lock().at.elapsed() < every {
            return Ok(());
        }
        let check = self.step(Track::Merging, |state| {
            let last = state.verified.lock().segment;
            let next = state.check_segment_after(last, Some(PERIODIC_CHECK_BYTES))?.map(|check| check.number);
            *state.verified.lock() = VerifyProgress { segment: next.unwrap_or(0), at: clock::now() };
            Ok(next.is_some())
        });
        check.await.map(drop)
    }

    /// Removes the indexes in which searches have found damage. Blocks.
    pub(super) fn drop_damaged_indexes(&self) -> Result<(), Fault> {
        self.store.drop_damaged_indexes()?.iter().for_each(|fault| self.file_checks.record(fault));
        self.file_checks.is_index_reported.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Checks the next segment, and starts its repair. Blocks.
    pub(super) fn check_segment_after(
        &self,
        after: u64,
        bytes_max: Option<u64>,
    ) -> Result<Option<SegmentCheck>, Fault> {
        let Some(mut check) = self.store.verify_next(after, bytes_max)? else { return Ok(None) };
        check.faults().for_each(|fault| self.file_checks.record(fault));
        self.continue_repair(&mut check)?;
        Ok(Some(check))
    }

    /// Returns whether the repair is complete. Blocks.
    fn continue_repair(&self, check: &mut SegmentCheck) -> Result<bool, Fault> {
        if check.faults().next().is_none() {
            return Ok(true);
        }
        let is_complete =
            self.store.repair(check).inspect_err(|fault| self.quarantine.enter_for_fault(fault))?;
        self.index_wake.notify_one();
        self.merge_wake.notify_one();
        Ok(is_complete)
    }

    async fn check_local_files(self: &Arc<Self>, has_caller_left: impl Fn() -> bool) -> Result<(), Fault> {
        let write = self.store.last_foreign_write();
        let manifest = self.run_check(|state| state.store.repair_manifest()).await;
        if let Some(fault) = manifest.inspect_err(|fault| self.quarantine.enter_for_fault(fault))? {
            self.file_checks.record(&fault);
        }
        let mut after = 0;
        // A rewritten segment has a higher number than its source, so the loop also checks the new files.
        while let Some(mut check) =
            self.run_check(move |state| state.check_segment_after(after, None)).await?
        {
            after = check.number;
            let mut is_complete = check.faults().next().is_none();
            while !is_complete && !has_caller_left() {
                clock::sleep(REPAIR_POLL_INTERVAL).await;
                (is_complete, check) =
                    self.run_check(move |state| Ok((state.continue_repair(&mut check)?, check))).await?;
            }
            if has_caller_left() {
                return Err(Fault::Cancelled);
            }
        }
        if write > 0 {
            self.run_check(|state| state.store.verify_past_and_staged()).await?;
        }
        self.file_checks.checked_write.fetch_max(write, Ordering::Release);
        Ok(())
    }

    /// Runs `work` on a CPU thread, unless the worker has stopped. Needs no permit, so a check does not wait
    /// for long merges.
    async fn run_check<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&WorkerState) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        if self.is_stopping.load(Ordering::SeqCst) {
            return Err(Fault::Cancelled);
        }
        let state = self.clone();
        task::spawn_background(move || work(&state)).await.map_err(|_| Fault::Cancelled)?
    }
}
