//! Decommissioning this node: it moves its replicas to other nodes before its process stops for good.

use std::time::Duration;

use flotilla_env::clock;
use flotilla_meta::catalogue::{Change, Outcome, scaling};
use flotilla_model::placement::NodeKind;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::Fault;
use futures::future::BoxFuture;
use prometheus::IntCounter;

use super::Node;

/// Progress of the decommissioning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecommissionStatus {
    /// Whether the node is draining.
    pub is_leaving: bool,
    /// Number of voting replicas on the node.
    pub replicas: usize,
    /// Whether the process can stop for good without data loss.
    pub is_released: bool,
}

impl Node {
    /// Returns the current state.
    ///
    /// # Errors
    /// If the meta group does not answer within `timeout`.
    pub fn decommission_status(
        &self,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<DecommissionStatus, ApiError>> {
        Box::pin(self.change_and_report(Change::ReadEpoch, timeout))
    }

    /// Drains this node and all nodes with higher ordinals.
    ///
    /// # Errors
    /// If the node has no ordinal, if too few nodes would remain, or if the meta group does not answer within
    /// `timeout`.
    pub fn leave(&self, timeout: Duration) -> BoxFuture<'_, Result<DecommissionStatus, ApiError>> {
        Box::pin(self.change_and_report(Change::Leave(self.id()), timeout))
    }

    /// Cancels the draining of this node and of all nodes with lower ordinals.
    ///
    /// # Errors
    /// If the meta group does not answer within `timeout`.
    pub fn stay(&self, timeout: Duration) -> BoxFuture<'_, Result<DecommissionStatus, ApiError>> {
        Box::pin(self.change_and_report(Change::Stay(self.id()), timeout))
    }

    /// Returns the minimum number of shard nodes without data loss.
    ///
    /// # Errors
    /// If this node does not lead the meta group.
    pub fn shard_nodes_min(&self) -> BoxFuture<'_, Result<u32, ApiError>> {
        Box::pin(async {
            self.meta.read_fence().await?;
            Ok(scaling::floor(&self.meta.map()))
        })
    }

    /// If the cluster has removed this node and its folder contains no data of value, lets the next start
    /// join as a new node. Returns whether it has. That is the case for a read replica, and for a shard node
    /// with nothing but learners. Call it after [`Node::stop`].
    ///
    /// # Errors
    /// If the folder is not writable.
    pub fn reset_if_removed(&self) -> Result<bool, Fault> {
        let map = self.map();
        let is_read_replica = map.node(self.id()).is_some_and(|node| node.role == NodeKind::Replica);
        let has_only_learners = scaling::voting_replicas(&map, self.id()) == 0
            && map.count_partitions(|partition, _| partition.learners.contains(&self.id())) > 0;
        let can_reset = self.join_rejection.is_removed()
            && (is_read_replica || has_only_learners || !self.folder.has_replicas());
        if can_reset {
            self.folder.mark_for_reset()?;
        }
        Ok(can_reset)
    }

    /// Counts a failed update of the Kubernetes policy that contains the minimum number of shard nodes.
    pub fn record_policy_failure(&self) {
        self.policy_failures.iter().for_each(IntCounter::inc);
    }

    async fn change_and_report(
        &self,
        change: Change,
        timeout: Duration,
    ) -> Result<DecommissionStatus, ApiError> {
        let deadline = clock::now() + timeout;
        let Outcome::Epoch(epoch) = self.meta.submit(change, timeout).await? else {
            return Err(ApiError::Internal("the change returned no epoch".to_owned()));
        };
        let map = self.meta.wait_for_map(epoch, deadline - clock::now()).await?;
        let node = map.node(self.id()).ok_or_else(|| ApiError::NotFound("node", self.id().to_string()))?;
        Ok(DecommissionStatus {
            is_leaving: !node.accepts_replicas(),
            replicas: scaling::voting_replicas(&map, node.id),
            is_released: scaling::is_released(&map, node),
        })
    }
}
