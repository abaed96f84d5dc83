//! Errors of a group that has stopped or waits for disk space.

use std::time::Duration;

use flotilla_log::GroupLog;
use flotilla_model::ids::{META_GROUP, PartitionId};
use flotilla_proto::api_error::ApiError;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::error::{Fatal, RaftError};

use super::Group;
use super::log_store::LogStore;
use super::state_machine::StateMachine;
use super::types::Types;

/// Retry delay for clients while the disk is full.
const RETRY_FULL: Duration = Duration::from_secs(1);

/// See [`Group::stopped`].
pub(super) fn stop_error(group: PartitionId, log: &GroupLog, error: &Fatal<Types>) -> ApiError {
    if let Some(poisoned) = log.poison_error() {
        return ApiError::Unavailable(format!(
            "partition {group}: {poisoned}; acknowledged writes are safe, and the other replicas serve requests"
        ));
    }
    match error {
        Fatal::Stopped => ApiError::Unavailable(format!("partition {group} is closed on this node")),
        error => ApiError::DataLoss(format!("partition {group} has stopped on this node: {error}")),
    }
}

/// Waits until the group stops, and returns the cause; `None` if the group ends without reporting one.
pub(super) fn wait_stopped(
    raft: &openraft::Raft<Types, StateMachine>,
) -> BoxFuture<'_, Option<Fatal<Types>>> {
    let mut metrics = raft.metrics();
    Box::pin(async move {
        loop {
            let state = metrics.borrow_watched().running_state.clone();
            if let Err(cause) = state {
                return Some(cause);
            }
            metrics.changed().await.ok()?;
        }
    })
}

/// See [`Group::quorum_lost`].
fn quorum_error(group: PartitionId, responsive: usize, voters: usize) -> ApiError {
    let subject = match group {
        META_GROUP => "the cluster cannot change collections, nodes and replicas: the meta group".to_owned(),
        group => format!("partition {group}"),
    };
    ApiError::Unavailable(format!(
        "{subject} has lost its quorum: {responsive} of its {voters} voters answer"
    ))
}

impl Group {
    /// Rejects writes while the disk is full, instead of queueing them.
    pub fn check_disk_space(&self) -> Result<(), ApiError> {
        let Some(reason) = self.log.disk_full_reason() else { return Ok(()) };
        Err(ApiError::Exhausted {
            what: format!(
                "partition {}: {reason}; the node accepts writes again once the disk has free space",
                self.id
            ),
            retry_after: RETRY_FULL,
        })
    }

    /// Returns [`ApiError::NotLeader`] if the disk is full and this replica has voted for another node.
    /// openraft cannot report this itself, because it waits until the vote is durable.
    pub fn redirect_if_disk_full(&self) -> Result<(), ApiError> {
        if self.log.disk_full_reason().is_some()
            && let Ok(Some(vote)) = LogStore::new(self.log.clone()).latest_vote()
            && vote.leader_id.node_id != self.node.0
        {
            // The replica has missed all later elections, so it names no leader.
            return Err(self.not_leader(None));
        }
        Ok(())
    }

    /// Returns the error of a leader that does not reach a majority of the voters.
    pub(super) fn quorum_lost(&self) -> ApiError {
        let voters = self.members().voters();
        let responsive = voters.iter().filter(|node| self.is_responsive(**node)).count();
        quorum_error(self.id, responsive, voters.len())
    }

    /// Returns the error of a stopped group. Only a broken state machine or log counts as data loss: after a
    /// poisoned log lane, all acknowledged writes exist and the next start reads them.
    pub(super) fn stopped(&self, error: &Fatal<Types>) -> ApiError {
        stop_error(self.id, &self.log, error)
    }

    /// Like [`Group::stopped`], for calls without an error type of their own.
    pub(super) fn raft_error(&self, error: &RaftError<Types>) -> ApiError {
        match error {
            RaftError::Fatal(error) => self.stopped(error),
            RaftError::APIError(never) => match *never {},
        }
    }

    /// Waits until a fault of this replica stops the group, and returns the fault. Never completes if the
    /// cause is a poisoned log lane, which is a fault of the node, or a requested stop.
    pub async fn wait_failed(&self) -> String {
        match wait_stopped(&self.raft).await {
            Some(error @ (Fatal::StorageError(_) | Fatal::Panicked)) if self.log.poison_error().is_none() => {
                error.to_string()
            }
            _ => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_quorum_is_described_in_words() {
        let text = |group| quorum_error(group, 1, 3).to_string();
        assert_eq!(text(PartitionId(7)), "partition 7 has lost its quorum: 1 of its 3 voters answer");
        assert!(text(META_GROUP).contains("the meta group has lost its quorum"), "{}", text(META_GROUP));
    }
}
