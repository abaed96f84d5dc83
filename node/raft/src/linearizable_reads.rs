//! Linearizable reads: a read sees all writes acknowledged before it started.
//!
//! While a leader's **lease** is valid, no other node has been the leader since a quorum last responded. All
//! acknowledged writes were therefore acknowledged by this leader, and it publishes a write before it
//! acknowledges it. Such a leader serves reads from its current state, once it has applied the commit index
//! that it sent to others. It decides this from openraft's published metrics and does not call the Raft core.
//! The metrics may be old, but then the lease only appears shorter. Three cases need more:
//! - A leadership transfer ends the leadership before the lease expires. [`Group::transfer_leadership`]
//!   therefore records the transfer before it starts.
//! - A new leader may lack writes that the old leader acknowledged, until it has applied an entry of its own
//!   term.
//! - The monotonic clock can stop while the machine is suspended. So a jump of the wall clock also ends the
//!   lease.
//!
//! Without a valid lease the replica asks the Raft core. After a hibernation it first renews the lease
//! ([`Group::resume`]). The only voter of a group needs no lease, because no other node can become the leader
//! before a membership change. [`Group::change`] records the change before it starts.
//!
//! Measured on 2026-11-21 with 64 idle partitions: three nodes query the replica lag 690 times per second
//! (computed), and the Raft cores used 25 % of a node's CPU time (profiled).

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::error::{LinearizableReadError, RaftError};
use openraft::vote::RaftLeaderId as _;
use openraft::{Instant as _, ReadPolicy, ServerState};

use super::{DurableProgress, Group};

impl Group {
    /// Waits until this replica has applied all writes acknowledged before the call. A view created
    /// afterwards is linearizable. Returns the log index that was required. Returns an error if this node is
    /// not the leader.
    pub async fn read_fence(&self) -> Result<LogIndex, ApiError> {
        let index = self.read_index().await?;
        self.wait_applied(index).await?;
        Ok(index)
    }

    /// Returns the log index that a replica must have applied to serve a read that starts now. Returns an
    /// error if this node is not the leader.
    pub async fn read_index(&self) -> Result<LogIndex, ApiError> {
        if self.is_confirmed_leader() {
            // A follower may apply a committed entry and show it to readers before this replica does, as soon
            // as it has received the commit index. openraft's metrics may be older, if its core waits for a
            // disk.
            return Ok(self.applied().max(self.sent_commit_index.load(Ordering::SeqCst)));
        }
        self.request_read_index().await
    }

    /// Boxed, because every read contains this future.
    fn request_read_index(&self) -> BoxFuture<'_, Result<LogIndex, ApiError>> {
        Box::pin(self.confirmed_read_index())
    }

    async fn confirmed_read_index(&self) -> Result<LogIndex, ApiError> {
        self.resume().await;
        // openraft measures its lease only with the monotonic clock.
        let policy =
            if self.reliable_lease() < self.lease { ReadPolicy::ReadIndex } else { ReadPolicy::LeaseRead };
        let log_id = match self.raft.get_read_log_id(policy).await {
            Ok((log_id, _)) => log_id,
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                return Err(self.not_leader(forward.leader_id));
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                return Err(self.quorum_lost());
            }
            Err(RaftError::Fatal(error)) => return Err(self.stopped(&error)),
        };
        Ok(log_id.index().max(self.gate.index))
    }

    /// Returns the part of the log that must exist after a crash.
    pub fn durable_progress(&self) -> DurableProgress {
        let flushed = self.raft.watch_log_progress().get().and_then(|point| point.last_log_id);
        let committed = self.raft.watch_commit_progress().get();
        let log_index = match (flushed, committed) {
            (Some(flushed), Some(committed)) if flushed >= committed => committed.index,
            // Entries from another leader may still be replaced.
            (Some(flushed), Some(committed)) if flushed.leader_id == committed.leader_id => flushed.index,
            _ => 0,
        };
        let vote = self.raft.watch_vote_progress().get();
        let term = self.raft.metrics().borrow_watched().current_term;
        let voted_term = vote.map_or(0, |vote| vote.leader_id().term());
        DurableProgress { boot_index: self.boot_index, log_index, term, voted_term }
    }

    /// Whether this replica has a valid leader lease and has applied all acknowledged writes.
    pub fn is_confirmed_leader(&self) -> bool {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::LocalRead) && self.is_leader() {
            return true;
        }
        self.has_lease()
    }

    /// Returns the age up to which an answer of a quorum proves the leadership.
    fn reliable_lease(&self) -> Duration {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::LeaseSurvivesSuspension) {
            return self.lease;
        }
        self.lease.min(clock::time_since_jump())
    }

    /// See [`Group::is_confirmed_leader`].
    pub(crate) fn has_lease(&self) -> bool {
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        if current.state != ServerState::Leader {
            return false;
        }
        let has_applied_own_term = current.last_applied.is_some_and(|last| {
            self.gate.is_passed(current.current_term, last.committed_leader_id().term(), last.index)
        });
        let is_only_voter = !self.has_changed_members.load(Ordering::SeqCst)
            && matches!(current.membership_config.membership().get_joint_config().as_slice(),
                [voters] if voters.len() == 1 && voters.contains(&self.node.0));
        let has_valid_lease = is_only_voter
            || current.last_quorum_acked.is_some_and(|acked_at| self.reliable_lease() > acked_at.elapsed());
        has_applied_own_term
            && has_valid_lease
            && current.running_state.is_ok()
            && self.transfer_term.load(Ordering::SeqCst) < current.current_term
    }
}
