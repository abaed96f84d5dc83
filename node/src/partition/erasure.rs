//! Erasure on request: removes all data that is dead at a log index from the segments and the log of a
//! replica.
//!
//! The replica stores no job. The caller repeats [`Replica::erase`] with the same log index until no work
//! remains, so an erasure also continues after a restart or a Raft snapshot.

use std::time::Duration;

use flotilla_env::task;
use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;

use super::freshness::{Consistency, ReadFreshness};
use super::{ReadTerms, Replica};
use crate::machine::command::Operation;

/// Maximum age of the views for the second phase of searches, while they keep deleted data.
const VIEW_AGE_MAX: Duration = Duration::from_secs(1);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    /// Waits until this replica has applied all writes that were acknowledged before the call, and returns
    /// its log index.
    pub(super) async fn catch_up(&self, timeout: Duration) -> Result<LogIndex, ApiError> {
        let fresh =
            ReadFreshness { consistency: Consistency::Bounded(Duration::ZERO), log_index_min: 0, timeout };
        Ok(self.view_for(ReadTerms { at: 0, fresh, ownership: &self.ownership() }).await?.at)
    }

    /// Starts or continues the erasure up to `index`. Returns the remaining work as a predicate, or `None` if
    /// it is complete.
    pub(super) async fn erase(&self, index: LogIndex) -> Result<Option<String>, ApiError> {
        let applied = self.group.applied();
        let Some(index) = self.published_state().index_without_rejected_keys(index) else {
            if self.group.is_leader() {
                // The next call retries.
                let proposal = self.propose(Operation::EraseRejectedKeys(index));
                _ = tokio::time::timeout(PROPOSAL_TIMEOUT, proposal).await;
            }
            return Ok(Some("erases the keys of rejected records".to_owned()));
        };
        if applied < index {
            return Ok(Some(format!("has not applied log index {index} yet")));
        }
        if let Err(fault) = self.worker.change_store(move |store| store.erase_history(index)).await {
            return Ok(Some(format!("cannot end its history: {fault}")));
        }
        if self.store.has_retired() {
            self.views.evict_finished(VIEW_AGE_MAX);
        }
        let store = self.store.clone();
        // In this order, a segment that is merged meanwhile appears in one of the results.
        let checked = task::spawn_cpu(move || (store.is_erased(index), store.retains_dead_data(index))).await;
        let (is_erased, is_retained) = checked.map_err(|error| ApiError::Internal(error.to_string()))?;
        if is_erased && self.group.purged_index() >= index {
            if self.worker.is_copy_unerased() {
                return Ok(Some("copies segments from another replica".to_owned()));
            }
            if is_retained {
                return Ok(Some("keeps old segments for a running scan, search or backup".to_owned()));
            }
            return Ok(self.worker.has_former_objects().then(|| "deletes objects from the store".to_owned()));
        }
        self.worker.request_erasure(index);
        Ok(Some(match self.worker.missing_bytes() {
            Some(bytes) => format!("needs {bytes} more bytes of free disk space"),
            None if is_erased => "purges its log".to_owned(),
            None => "rewrites its segments".to_owned(),
        }))
    }
}
