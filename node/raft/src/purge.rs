//! Checkpoints of a group's machine, and purges of its log.
//!
//! This module requests all purges itself. openraft's own policy would keep a fixed number of entries, and
//! could replace a delayed purge with an earlier one.

use std::time::Duration;

use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;
use futures::future::BoxFuture;

use super::Group;

/// Time to wait for a checkpoint or a purge.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);
/// openraft ignores the request for a checkpoint while an earlier one runs.
const CHECKPOINT_ATTEMPTS: usize = 4;

impl Group {
    /// Requests a call of [`Machine::checkpoint`](crate::machine::Machine::checkpoint), and returns without
    /// waiting for it.
    pub fn checkpoint(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async { self.raft.trigger().snapshot().await.map_err(|error| self.stopped(&error)) })
    }

    /// Requests a purge up to `durable`, except for [`entries_kept`](super::Options::entries_kept). `durable`
    /// is the log index of the machine's durable state after its next checkpoint.
    pub fn purge(&self, durable: LogIndex) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(self.request_purge(durable, self.entries_kept))
    }

    /// Like [`Group::purge`], but keeps no entries, and waits briefly. Returns whether the purge is complete.
    ///
    /// A leader delays a purge while it sends the entries to another replica. If it loses the leadership
    /// meanwhile, only a purge with a higher index completes it.
    pub fn purge_all(&self, durable: LogIndex) -> BoxFuture<'_, Result<bool, ApiError>> {
        Box::pin(async move {
            self.request_purge(durable, 0).await?;
            let wait = self.raft.wait(Some(STEP_TIMEOUT));
            let _ = wait
                .metrics(|m| m.purged.is_some_and(|id| id.index >= durable), "waiting for the purge")
                .await;
            Ok(self.purged_index() >= durable)
        })
    }

    async fn request_purge(&self, durable: LogIndex, entries_kept: u64) -> Result<(), ApiError> {
        for _ in 0..CHECKPOINT_ATTEMPTS {
            self.checkpoint().await?;
            let wait = self.raft.wait(Some(STEP_TIMEOUT));
            let is_durable = wait
                .metrics(|m| m.snapshot.is_some_and(|id| id.index >= durable), "waiting for the checkpoint");
            if is_durable.await.is_ok() {
                break;
            }
        }
        let Some(upto) = durable.checked_sub(entries_kept) else { return Ok(()) };
        // openraft never purges beyond the last checkpoint.
        self.raft.trigger().purge_log(upto).await.map_err(|error| self.stopped(&error))?;
        // openraft keeps the entries that wait for a silent node until the next attempt has failed.
        for node in self.peers.contacts().silent() {
            self.retry_replication(node).await;
        }
        Ok(())
    }

    /// Returns the highest purged log index; 0 before the first purge.
    pub fn purged_index(&self) -> LogIndex {
        self.log.state().ok().and_then(|state| state.purged).map_or(0, |(index, _)| index)
    }

    /// Returns the size of the entries that are not purged, in bytes.
    pub fn log_bytes(&self) -> u64 {
        self.log.disk_bytes()
    }
}
