//! The state that a self-running cluster must reach after the faults.

use std::collections::BTreeSet;

use flotilla_model::ids::NodeId;
use flotilla_model::placement::{NodeKind, NodeState, PlacementMap};
use flotilla_node::meta::catalogue::scaling;

use super::SelfRunning;
use crate::fault_injector::FaultInjector;
use crate::plan::NODES_MIN;
use crate::workload::COLLECTION;

impl SelfRunning<'_> {
    /// Returns the first goal that the cluster has not reached.
    pub(super) fn check_goals(&self, injector: &FaultInjector<'_>) -> Result<(), String> {
        let map = self.members.map().ok_or("no node runs")?;
        let running = self.members.running();
        let live: BTreeSet<NodeId> = running.values().map(|node| node.id()).collect();
        for (index, name) in
            self.members.names.iter().enumerate().filter(|(index, _)| !injector.is_absent(*index))
        {
            let node = running.get(&index).ok_or_else(|| format!("{name} does not run"))?;
            if map.node(node.id()).is_none() || !self.members.is_ready(index) {
                return Err(format!("{name} is not a ready member: {:?}", node.unready_reason()));
            }
            if let Some(open) = node.moves().iter().find(|queued| !queued.has_ended()) {
                return Err(format!("a move is open: {open:?}"));
            }
        }
        self.check_replicas(&map, &live)?;
        self.set.as_ref().map_or(Ok(()), |set| set.lock().check_steady())?;
        check_members(&map, &live, self.set.is_some())?;
        check_balance(&map, &live)
    }

    /// Checks that each group has its full number of voters, all on running nodes.
    fn check_replicas(&self, map: &PlacementMap, live: &BTreeSet<NodeId>) -> Result<(), String> {
        let is_complete = |voters: &[NodeId], count: usize| {
            voters.len() == count && voters.iter().all(|node| live.contains(node))
        };
        for (collection, partition) in map.partitions() {
            let factor = if collection.spec.name == COLLECTION {
                self.replication_factor()
            } else {
                NODES_MIN as usize
            };
            if !is_complete(&partition.replicas, factor) {
                return Err(format!("{partition:?} does not have {factor} replicas on the nodes {live:?}"));
            }
        }
        if !is_complete(&map.meta, NODES_MIN as usize) {
            return Err(format!("the meta group has the voters {:?}, but the nodes {live:?} run", map.meta));
        }
        match self.oracle.configurations().find(|voters| !voters.is_subset(live)) {
            Some(voters) => Err(format!("a group has the voters {voters:?}, but the nodes {live:?} run")),
            None => Ok(()),
        }
    }
}

/// Checks that the nodes that are gone have left the map. Only a healed shard node remains, because it may
/// return.
fn check_members(map: &PlacementMap, live: &BTreeSet<NodeId>, has_operator: bool) -> Result<(), String> {
    for node in &map.nodes {
        let has_successor = map.nodes.iter().any(|other| other.id > node.id && other.address == node.address);
        let may_return = node.role == NodeKind::Shard && !has_successor && !has_operator;
        if node.state == NodeState::Draining || !(live.contains(&node.id) || may_return) {
            return Err(format!("a member has not left: {node:?}"));
        }
    }
    Ok(())
}

/// Checks that no running node is empty while another one has several replicas. Other differences can result
/// from the load.
fn check_balance(map: &PlacementMap, live: &BTreeSet<NodeId>) -> Result<(), String> {
    let nodes = map.nodes.iter().filter(|node| node.accepts_replicas() && live.contains(&node.id));
    let counts: Vec<usize> = nodes.map(|node| scaling::voting_replicas(map, node.id)).collect();
    if counts.contains(&0) && counts.iter().any(|count| *count > 1) {
        return Err(format!("the nodes are not balanced: they have {counts:?} replicas"));
    }
    Ok(())
}
