//! The membership of a group, the progress of its members, and membership changes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_proto::api_error::ApiError;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::error::{ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{BasicNode, ChangeMembers};

use super::Group;
use super::types::LogId;

/// Timeout of a membership change.
const CHANGE_MAX: Duration = Duration::from_secs(20);
/// Timeout until a group that has just been opened has read its membership.
const READ_MAX: Duration = Duration::from_secs(10);

/// Membership of a group, from the view of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The voters of each active configuration: two during a joint membership (joint consensus), otherwise
    /// one.
    pub configurations: Vec<BTreeSet<NodeId>>,
    /// Learners, which replicate without a vote.
    pub learners: BTreeSet<NodeId>,
    /// Whether the entry of this membership is committed.
    pub is_committed: bool,
    /// Log id of the entry of this membership.
    pub log_id: Option<LogId>,
}

impl Members {
    /// Returns the voters. During a joint membership, these are the voters of both configurations.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.configurations.iter().flatten().copied().collect()
    }

    /// Whether two configurations are active (joint consensus).
    pub fn is_joint(&self) -> bool {
        self.configurations.len() > 1
    }

    /// Whether `node` forms a majority alone, because no other node votes.
    pub fn is_only_voter(&self, node: NodeId) -> bool {
        self.voters().iter().eq([&node])
    }

    /// Whether `node` is a voter or learner.
    pub fn contains(&self, node: NodeId) -> bool {
        self.learners.contains(&node) || self.configurations.iter().any(|voters| voters.contains(&node))
    }
}

impl Group {
    /// Whether the log or the state of this replica contains other members. Waits until a new group has read
    /// them.
    pub fn has_other_members(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let wait = self.raft.wait(Some(READ_MAX));
            let is_read =
                wait.metrics(|m| m.membership_config.log_id().is_some(), "reading the membership").await;
            is_read.is_ok() && self.replica_nodes().into_iter().any(|member| member != self.node)
        })
    }

    /// Returns the current membership.
    pub fn members(&self) -> Members {
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        let stored = &current.membership_config;
        let membership = stored.membership();
        Members {
            configurations: membership.get_joint_config().iter().map(node_ids).collect(),
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            is_committed: stored.log_id() == current.committed_membership_config.log_id(),
            log_id: *stored.log_id(),
        }
    }

    /// Returns the nodes with a replica: voters and learners.
    pub fn replica_nodes(&self) -> Vec<NodeId> {
        let members = self.members();
        members.voters().into_iter().chain(members.learners).collect()
    }

    /// Returns the current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader_in(&self.raft.metrics().borrow_watched())
    }

    /// Also knows the leader of a [released vote](crate::log_store::LogStore::release_vote).
    pub(crate) fn leader_in(&self, metrics: &openraft::RaftMetrics<crate::types::Types>) -> Option<NodeId> {
        let released = self.released_vote.filter(|vote| *vote == metrics.vote);
        let former = released.map(|vote| vote.leader_id.node_id).filter(|leader| *leader != self.node.0);
        metrics.current_leader.or(former).map(NodeId)
    }

    /// Whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.raft.is_leader()
    }

    /// Returns the number of entries that `node` lacks. `None` if this node is not the leader or has no
    /// response from `node` yet.
    pub fn lag_of(&self, node: NodeId) -> Option<u64> {
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        let last = current.last_log_index.unwrap_or(0);
        let match_index: LogIndex = (*current.replication.as_ref()?.get(&node.0)?)?.index;
        Some(last.saturating_sub(match_index))
    }

    /// Whether `node` responded to this leader within the last three heartbeat intervals.
    pub fn is_responsive(&self, node: NodeId) -> bool {
        if node == self.node {
            return self.is_leader();
        }
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        let last_response =
            current.heartbeat.as_ref().and_then(|responses| responses.get(&node.0).copied().flatten());
        last_response
            .is_some_and(|responded_at| openraft::Instant::elapsed(&*responded_at) < self.heartbeat * 3)
    }

    /// Sends the missing entries to `node` now. Call it when a silent node answers again.
    pub fn retry_replication(&self, node: NodeId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.is_leader() {
                // An error means that the group has stopped.
                let _ = self.raft.trigger().reset_backoff([node.0]).await;
            }
        })
    }

    /// Adds a learner, which then starts to replicate.
    pub async fn add_learner(&self, node: NodeId) -> Result<(), ApiError> {
        let members = [(node.0, BasicNode::default())].into();
        self.change(ChangeMembers::AddNodes(members), true).await
    }

    /// Removes a learner from the group.
    pub async fn remove_learner(&self, node: NodeId) -> Result<(), ApiError> {
        self.change(ChangeMembers::RemoveNodes([node.0].into()), false).await
    }

    /// Changes the voters in one step, or completes a joint membership. The new voters must be members. With
    /// `keeps_removed`, removed voters stay in the group as learners.
    ///
    /// Before the call, check that a majority of the present and of the new voters responds. Otherwise the
    /// group accepts no further change until enough of them return.
    pub async fn set_voters(&self, voters: &BTreeSet<NodeId>, keeps_removed: bool) -> Result<(), ApiError> {
        let voters = voters.iter().map(|node| node.0).collect();
        self.change(ChangeMembers::ReplaceAllVoters(voters), keeps_removed).await
    }

    pub(super) fn change(
        &self,
        change: ChangeMembers<u64, BasicNode>,
        retain: bool,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            // From now on another node may become the leader before this replica's metrics show the new
            // membership.
            self.has_changed_members.store(true, Ordering::SeqCst);
            self.wake();
            self.resume().await;
            let precondition =
                Precondition::LastMembershipLogId { last_membership_log_id: self.members().log_id };
            let changing = self.raft.change_membership_if(change, retain, [precondition]);
            match tokio::time::timeout(CHANGE_MAX, changing).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                    Err(self.not_leader(forward.leader_id))
                }
                Ok(Err(RaftError::APIError(error))) => Err(ApiError::Unavailable(format!(
                    "partition {}: cannot change members: {error}",
                    self.id
                ))),
                Ok(Err(RaftError::Fatal(error))) => Err(self.stopped(&error)),
                Err(_) => {
                    let message = format!(
                        "the membership change of partition {} has not completed yet; it may still complete",
                        self.id
                    );
                    Err(ApiError::DeadlineExceeded(message))
                }
            }
        })
    }

    /// Starts a transfer of the leadership to `to`, which takes over once it has all entries. Does nothing if
    /// this node is not the leader.
    pub fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            // From now on the lease is invalid, because the others vote before it expires.
            let term = self.raft.metrics().borrow_watched().current_term;
            self.transfer_term.fetch_max(term, Ordering::SeqCst);
            if self.is_leader() {
                self.wake();
            }
            self.raft.trigger().transfer_leader(to.0).await.map_err(|error| self.stopped(&error))
        })
    }

    /// Starts a transfer of the leadership to the most up-to-date other voter, if possible to one that is
    /// neither slow nor stopping. Returns false if this node is not the leader or no other voter responds.
    pub async fn transfer_to_best_follower(&self) -> Result<bool, ApiError> {
        if !self.is_leader() {
            return Ok(false);
        }
        // Wakes the group, so that the others respond.
        let _ = self.read_index().await;
        let others = self
            .members()
            .voters()
            .into_iter()
            .filter(|node| *node != self.node && self.is_responsive(*node));
        let contacts = self.peers.contacts();
        match others.min_by_key(|node| (contacts.is_unfit(*node), self.lag_of(*node).unwrap_or(u64::MAX))) {
            Some(next) => self.transfer_leadership(next).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Waits up to `timeout` until this node is not the leader. Returns false on timeout.
    pub fn wait_not_leader(&self, timeout: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let wait = self.raft.wait(Some(timeout));
            wait.metrics(|m| m.current_leader != Some(self.node.0), "waiting for another leader")
                .await
                .is_ok()
        })
    }
}

pub(crate) fn node_ids(voters: &BTreeSet<u64>) -> BTreeSet<NodeId> {
    voters.iter().copied().map(NodeId).collect()
}
