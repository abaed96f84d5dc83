//! Deletion of expired records by the leader.
//!
//! The leader's worker checks its clock every [`CHECK_INTERVAL`]. While there are expired records, it
//! proposes commands that contain a limited number of their keys. All replicas therefore delete the same
//! records at the same log index. A record can stay visible for a short time after its expiry: until the next
//! check and its command, or longer if the leader changes. Only the leader's clock counts. If it is fast,
//! records are deleted early by the same amount; if it is slow, late.
//!
//! Followers do not check. While no record has an expiry time, the worker waits for the next write instead.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::clock;
use flotilla_model::EncodeError;
use flotilla_storage::Fault;
use flotilla_storage::store::Store;

use super::WorkerState;
use crate::machine::Reply;
use crate::machine::command::{Command, Operation};
use crate::machine::timeline::{EventKind, Stamp};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of records per command.
pub(crate) const ROWS_MAX: usize = 10_000;
/// Approximate maximum size of the keys in a command, in bytes.
const BYTES_MAX: usize = 1 << 20;

/// Returns the command that deletes the records expired at `now_ms`; `None` if no record has expired.
pub(crate) fn expiry_command(
    store: &Store,
    now_ms: u64,
    rows_max: usize,
) -> Result<Option<Operation>, Fault> {
    let keys = store.expired_keys(now_ms, rows_max, BYTES_MAX)?;
    Ok((!keys.is_empty()).then_some(Operation::Expire { until_ms: now_ms, keys }))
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
                && self.store.next_expiry().is_some()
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
                () = self.expiry_wake.notified() => return,
                _ = self.group.wait_applied(applied + 1) => {}
            }
        }
        let _ = tokio::time::timeout(CHECK_INTERVAL, self.expiry_wake.notified()).await;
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

    /// Proposes deletions until no expired record is left, or a proposal fails.
    async fn expire_due(&self) -> Result<(), Fault> {
        while let Some(body) = expiry_command(&self.store, clock::unix_millis(), ROWS_MAX)? {
            let Ok(command) = self.encode_expiry(body) else { return Ok(()) };
            let result = tokio::select! {
                result = self.group.propose(command) => result,
                () = self.expiry_wake.notified() => return Ok(()),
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
