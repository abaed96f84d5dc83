//! Members of the cluster and voters of the meta group.

use std::collections::BTreeSet;

use flotilla_model::ids::{META_GROUP, NodeId};
use flotilla_model::limits::NODES_MAX;
use flotilla_model::placement::{Node, NodeKind, NodeState, Partition};

use super::{Catalogue, ChangeError, Outcome, scaling};

/// Number of voters of the meta group in a cluster with enough nodes.
const META_VOTERS: usize = 3;

impl Catalogue {
    /// Adds a node, or updates a known one. A new node gets an id. Rejects a removed node, an ordinal that
    /// belongs to another node, and a known identity with another id.
    pub(super) fn add_node(&mut self, mut node: Node) -> Result<Outcome, ChangeError> {
        if let Some(id) = self.removed_nodes.get(&node.uuid) {
            let reason =
                format!("node {id} has left the cluster and cannot rejoin: start with an empty data folder");
            return Err(ChangeError::Invalid("node.uuid".into(), reason));
        }
        let existing = self.map.nodes.iter().find(|existing| existing.uuid == node.uuid);
        if let Some(holder) =
            self.map.nodes.iter().find(|other| {
                node.ordinal.is_some() && other.ordinal == node.ordinal && other.uuid != node.uuid
            })
        {
            let reason = format!(
                "ordinal {} belongs to node {id} with another volume; to replace that node, start with an empty data folder",
                node.ordinal.unwrap_or_default(),
                id = holder.id
            );
            return Err(ChangeError::Invalid("node.ordinal".into(), reason));
        }
        match existing {
            Some(existing) if node.id.0 != 0 && existing.id != node.id => {
                let reason = format!("the identity {} belongs to node {}", node.uuid, existing.id);
                return Err(ChangeError::Invalid("node.uuid".into(), reason));
            }
            Some(existing) => {
                node.id = existing.id;
                node.state = existing.state;
                node.role = existing.role;
                if *existing == node {
                    return Ok(Outcome::Node(node.id));
                }
            }
            None if self.map.nodes.len() >= NODES_MAX => {
                let reason = format!("the limit of {NODES_MAX} nodes is reached: remove one first");
                return Err(ChangeError::Invalid("node".into(), reason));
            }
            None if node.id.0 != 0 && node.id.0 < self.next_node => {
                let reason = match self.map.node(node.id) {
                    Some(_) => format!("node {} is a member with another data folder", node.id),
                    None => format!("node {} is not a member", node.id),
                };
                return Err(ChangeError::Invalid("node.id".into(), reason));
            }
            None => {
                node.id = NodeId(node.id.0.max(self.next_node));
                self.next_node = node.id.0 + 1;
            }
        }
        let id = node.id;
        let is_learner = node.role == NodeKind::Replica;
        self.map.nodes.retain(|other| other.id != id);
        self.map.nodes.push(node);
        self.map.nodes.sort_by_key(|node| node.id);
        let epoch = self.next_epoch();
        if is_learner {
            self.map.collections.update_all(|collection| {
                for partition in &mut collection.partitions {
                    if !partition.learners.contains(&id) {
                        partition.learners.push(id);
                        collection.epoch = epoch;
                    }
                }
            });
        }
        Ok(Outcome::Node(id))
    }

    pub(super) fn set_node_state(&mut self, node: NodeId, state: NodeState) -> Result<Outcome, ChangeError> {
        let found = self.map.nodes.iter_mut().find(|other| other.id == node);
        let found = found.ok_or(ChangeError::NoNode(node.0))?;
        if found.state != state {
            found.state = state;
            self.next_epoch();
        }
        Ok(Outcome::Epoch(self.map.epoch))
    }

    /// Removes a node that has no voting replicas. Its learners are dropped.
    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<Outcome, ChangeError> {
        let found = self.map.node(node).ok_or(ChangeError::NoNode(node.0))?;
        let uuid = found.uuid;
        let replicas = scaling::voting_replicas(&self.map, node);
        if replicas > 0 {
            let reason =
                format!("node {node} still has {replicas} voting replicas; drain or replace it first");
            return Err(ChangeError::Invalid("remove".into(), reason));
        }
        if self.map.meta.contains(&node) {
            // A reachable node keeps its vote until it is drained.
            if found.state == NodeState::Active {
                let reason = format!(
                    "node {node} still votes in the meta group: run `flotilla ctl drain {node}`, then retry"
                );
                return Err(ChangeError::Invalid("remove".into(), reason));
            }
            let reason =
                format!("node {node} still votes in the meta group; this ends within seconds, so retry");
            return Err(ChangeError::Stale(reason));
        }
        self.map.nodes.retain(|other| other.id != node);
        self.removed_nodes.insert(uuid, node);
        self.scaling.node_left(node);
        let epoch = self.next_epoch();
        self.map.collections.update_all(|collection| {
            for partition in &mut collection.partitions {
                if partition.learners.contains(&node) {
                    partition.learners.retain(|learner| *learner != node);
                    collection.epoch = epoch;
                }
            }
        });
        Ok(Outcome::Epoch(epoch))
    }

    pub(super) fn set_voters(&mut self, voters: Vec<NodeId>) -> Result<Outcome, ChangeError> {
        if let Some(unknown) = voters.iter().find(|node| self.map.node(**node).is_none()) {
            return Err(ChangeError::NoNode(unknown.0));
        }
        if voters != self.map.meta {
            self.map.meta = voters;
            self.next_epoch();
        }
        Ok(Outcome::Epoch(self.map.epoch))
    }

    /// Returns the replicas that the meta group should have: voters on three shard nodes, or on one if fewer
    /// than three can vote, and learners on all other nodes. `leader` is one of the present `voters`.
    ///
    /// Active nodes vote first. The voters are spread over the zones, so that the group survives the loss of
    /// one of three zones. Otherwise, present voters stay. A draining node can vote as long as it stores
    /// replicas, so that three running nodes have three voters. An unreachable voter stays until a reachable
    /// node can replace it.
    pub fn desired_meta_group(
        &self,
        voters: &BTreeSet<NodeId>,
        leader: NodeId,
        is_alive: impl Fn(NodeId) -> bool,
    ) -> Partition {
        let candidates = self.map.nodes.iter().filter(|node| {
            node.accepts_replicas()
                || node.role == NodeKind::Shard && scaling::voting_replicas(&self.map, node.id) > 0
        });
        let mut candidates: Vec<&Node> =
            candidates.filter(|node| is_alive(node.id) || voters.contains(&node.id)).collect();
        let count = if candidates.len() >= META_VOTERS { META_VOTERS } else { candidates.len().min(1) };
        let mut chosen: Vec<&Node> = Vec::with_capacity(count);
        while chosen.len() < count {
            candidates.sort_by_key(|node| {
                let in_zone = chosen.iter().filter(|other| other.zone == node.zone).count();
                let is_voter = voters.contains(&node.id);
                (!is_alive(node.id), !node.accepts_replicas(), in_zone, !is_voter, node.id != leader, node.id)
            });
            chosen.push(candidates.remove(0));
        }
        let mut desired: Vec<NodeId> = chosen.iter().map(|node| node.id).collect();
        if desired.is_empty() {
            desired.push(leader);
        }
        desired.sort_unstable();
        let others = self.map.nodes.iter().map(|node| node.id).filter(|node| !desired.contains(node));
        Partition { learners: others.collect(), ..Partition::new(META_GROUP, desired) }
    }
}
