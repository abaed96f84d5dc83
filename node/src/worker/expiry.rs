//! Deletion of expired records by the leader.
//!
//! While there are expired records, the leader's worker proposes commands that contain a limited number of
//! their keys. All replicas therefore delete the same records at the same log index. Only the leader's clock
//! counts. If it is fast, records are deleted early by the same amount; if it is slow, late.
//!
//! A request that would meet an expired record waits for this command: see [`Worker::wait_for_expiry`].
//!
//! Followers do not check. While no record has an expiry time, the worker waits for the next write instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::{clock, task};
use flotilla_model::EncodeError;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::Fault;
use flotilla_storage::store::Store;
use tokio::sync::Notify;

use super::{Worker, WorkerState};
use crate::machine::Reply;
use crate::machine::command::{Command, Operation};
use crate::machine::timeline::{EventKind, Stamp};

/// The worker checks at the next expiry time, but within these limits. A write can set an earlier time.
const PAUSE_MS_MIN: u64 = 100;
const PAUSE_MS_MAX: u64 = 500;
/// For this time after a request has waited, others ignore what has expired within the shortest pause.
/// Otherwise, while records expire continuously, each read would wait for a write to the log.
const LENIENT_MS: u64 = 1_000;
/// Maximum number of records per command.
pub(crate) const ROWS_MAX: usize = 10_000;
/// Approximate maximum size of the keys in a command, in bytes.
const BYTES_MAX: usize = 1 << 20;

/// The signals between requests and the task that deletes expired records.
#[derive(Default)]
pub(super) struct ExpiryState {
    /// Notified to interrupt the deletion.
    pub wake: Notify,
    /// Notified by a request that waits for the deletion.
    wanted: Notify,
    /// See [`LENIENT_MS`], in milliseconds of uptime.
    lenient_until_ms: AtomicU64,
}

/// Returns the command that deletes the records expired at `now_ms`; `None` if no record has expired.
pub(crate) fn expiry_command(
    store: &Store,
    now_ms: u64,
    rows_max: usize,
) -> Result<Option<Operation>, Fault> {
    let keys = store.expired_keys(now_ms, rows_max, BYTES_MAX)?;
    Ok((!keys.is_empty()).then_some(Operation::Expire { until_ms: now_ms, keys }))
}

impl Worker {
    /// Waits until this replica has deleted the records that have expired by now.
    ///
    /// # Errors
    /// [`ApiError::Unavailable`] after the timeout, or if the replica stops.
    pub async fn wait_for_expiry(&self, timeout: Duration) -> Result<(), ApiError> {
        let WorkerState { store, group, expiry, .. } = &*self.state;
        let Some(next_ms) = store.view().next_expiry() else { return Ok(()) };
        let now = clock::read();
        let is_lenient = clock::uptime_millis() < expiry.lenient_until_ms.load(Ordering::Relaxed);
        let until_ms = now.now_ms.saturating_sub(if is_lenient { PAUSE_MS_MIN } else { 0 });
        // The view needs no lock, but only the store knows whether its records expire at all.
        if !now.is_trusted || next_ms > until_ms || store.next_expiry().is_none_or(|time| time > until_ms) {
            return Ok(());
        }
        let deletion = Box::pin(tokio::time::timeout(timeout, async {
            loop {
                let applied = group.applied();
                let due = self.state.find_expired(until_ms, 1).await;
                if due.map_err(|fault| ApiError::Unavailable(fault.to_string()))?.is_none() {
                    return Ok::<_, ApiError>(());
                }
                expiry.wanted.notify_one();
                group.wait_applied(applied + 1).await?;
            }
        }));
        deletion.await.unwrap_or_else(|_| {
            let reason = "expired records are still being deleted; retry, or read with the consistency `any`";
            Err(ApiError::Unavailable(reason.to_owned()))
        })?;
        expiry.lenient_until_ms.store(clock::uptime_millis() + LENIENT_MS, Ordering::Relaxed);
        Ok(())
    }
}

impl WorkerState {
    /// Deletes expired records until the worker stops.
    pub(super) async fn expire(self: Arc<WorkerState>) {
        loop {
            self.wait_for_check().await;
            if self.is_stopping.load(Ordering::SeqCst) {
                return;
            }
            if self.group.is_leader()
                && self.store.next_expiry().is_some_and(|time| time <= clock::unix_millis())
                && clock::read().is_trusted
                && let Err(fault) = self.expire_due().await
            {
                tracing::error!(%fault, "could not search for expired records");
                self.quarantine.enter_for_fault(&fault);
                return self.stop();
            }
        }
    }

    /// Waits for the next check. No timer runs while no record has an expiry time.
    async fn wait_for_check(&self) {
        let applied = self.group.applied();
        if self.store.next_expiry().is_none() {
            tokio::select! {
                () = self.expiry.wake.notified() => return,
                _ = self.group.wait_applied(applied + 1) => {}
            }
        }
        let next_ms = self.store.next_expiry().filter(|_| self.group.is_leader()).unwrap_or(u64::MAX);
        let pause_ms = next_ms.saturating_sub(clock::unix_millis()).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        tokio::select! {
            biased;
            () = self.expiry.wake.notified() => {}
            () = self.expiry.wanted.notified() => {}
            () = clock::sleep(Duration::from_millis(pause_ms)) => {}
        }
    }

    /// Runs [`expiry_command`] outside the runtime, because it reads the times of all rows of a segment.
    async fn find_expired(&self, now_ms: u64, rows_max: usize) -> Result<Option<Operation>, Fault> {
        let store = self.store.clone();
        task::spawn_cpu(move || expiry_command(&store, now_ms, rows_max))
            .await
            .map_err(|_| Fault::Cancelled)?
    }

    fn encode_expiry(&self, body: Operation) -> Result<Bytes, EncodeError> {
        let command = Command::new(self.collection, None, body);
        let spec = self.store.spec();
        let now = clock::read();
        let stamp = Stamp {
            time_ms: now.now_ms,
            keep_ms: clock::steady().history_length_ms(spec.history().as_millis() as u64, now),
            kind: Some(EventKind::Expire),
            is_only_partition: spec.partitions == 1,
            ..Stamp::default()
        };
        Command { stamp: Some(stamp), ..command }.encode()
    }

    /// Proposes deletions until the records that have expired by now are gone, or a proposal fails.
    async fn expire_due(&self) -> Result<(), Fault> {
        let now_ms = clock::unix_millis();
        while let Some(body) = self.find_expired(now_ms, ROWS_MAX).await? {
            let Ok(command) = self.encode_expiry(body) else { return Ok(()) };
            let result = tokio::select! {
                result = self.group.propose(command) => result,
                () = self.expiry.wake.notified() => return Ok(()),
            };
            match result {
                // The expired records were deleted, unless they had been rewritten.
                Ok(Reply::Written { .. }) => self.permits.request_moment(self.collection, &self.store.spec()),
                Ok(other) => {
                    tracing::warn!(?other, "could not delete expired records");
                    return Ok(());
                }
                // The next leader retries, or this one at its next check.
                Err(_) => return Ok(()),
            }
        }
        Ok(())
    }
}
