//! Plans the moves for an operator's goal. Pure functions, so that a plan can be shown before it is applied.
//!
//! [`plan_behind`] takes the moves into account that have not ended. So a repeated request does not queue the
//! same moves again.

pub mod balance;
mod open_moves;
mod scale;

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Node, NodeKind, NodeState, Partition, PlacementMap};
use flotilla_model::schema::Strategy;
use flotilla_model::{Violation, ring};
use flotilla_proto::api_error::ApiError;

pub use self::open_moves::plan_behind;
pub use self::scale::{SCALE_REASON, ScalePlan, plan_scale};
use super::catalogue::moves::{MoveKind, PlannedMove};
use super::catalogue::replica_placement::{self, PlacementLoad};

/// Goal of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Spreads the replicas evenly, by their bytes and requests, and by node weight and zone.
    Rebalance,
    /// The same, with at most this number of moves, and without moves from draining nodes.
    Balance(usize),
    /// Moves all replicas away from this node.
    Drain(NodeId),
    /// Moves all replicas of the first node to the second, or to any node with capacity. Other nodes also
    /// receive the replicas of partitions that already have one on the second node.
    Replace(NodeId, Option<NodeId>),
    /// Moves a replica of the partition from the first node to the second.
    Move(PartitionId, NodeId, NodeId),
    /// Rebuilds the replica of the partition on the same node.
    Rebuild(PartitionId, NodeId),
}

/// State of the cluster that the map does not contain.
#[derive(Clone, Debug, Default)]
pub struct PlanInput {
    /// Reachable nodes.
    pub alive: BTreeSet<NodeId>,
    /// Size of each partition in bytes.
    pub bytes: BTreeMap<PartitionId, u64>,
    /// Free disk space of each node in bytes.
    pub free: BTreeMap<NodeId, u64>,
    /// Recent requests of each partition, over all replicas.
    pub requests_per_second: BTreeMap<PartitionId, f64>,
}

impl PlanInput {
    /// Returns whether a majority of the replicas responds. Otherwise, the replicas of the partition cannot
    /// change.
    pub fn has_quorum(&self, partition: &Partition) -> bool {
        let responsive = partition.replicas.iter().filter(|node| self.alive.contains(node)).count();
        responsive * 2 > partition.replicas.len()
    }

    /// Returns the reachable nodes that accept replicas.
    pub fn available_nodes<'a>(&self, map: &'a PlacementMap) -> Vec<&'a Node> {
        map.nodes.iter().filter(|node| node.accepts_replicas() && self.alive.contains(&node.id)).collect()
    }

    /// Returns the partitions in which at most half of the replicas respond.
    pub fn partitions_without_quorum(&self, map: &PlacementMap) -> BTreeSet<PartitionId> {
        let without_quorum = map.partitions_where(|partition, _| !self.has_quorum(partition));
        without_quorum.map(|(_, partition)| partition.id).collect()
    }
}

/// The resulting plan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Moves, in this order.
    pub moves: Vec<PlannedMove>,
    /// Risks, and parts of the goal that are not possible.
    pub warnings: Vec<String>,
    /// Number of replicas that must leave a node but that no other node can accept.
    pub without_target: usize,
    /// Number of replicas that must leave a node but that cannot move, because their partitions have lost
    /// their quorum.
    pub without_quorum: usize,
    /// Ids of earlier moves that serve the same goal and have not ended.
    pub open_moves: Vec<u64>,
    /// Ids of earlier moves that the goal makes impossible: abort them, because later moves of the same
    /// partitions wait for them.
    pub impossible_moves: Vec<u64>,
}

impl Plan {
    /// Whether the plan moves all replicas that the goal requires.
    pub fn is_complete(&self) -> bool {
        self.without_target == 0 && self.without_quorum == 0
    }

    /// Checks that applying the plan reaches `goal`. Otherwise a drained node would stay in the state
    /// `draining` forever. A replacement only has to move some replicas, because each of them restores
    /// redundancy.
    ///
    /// # Errors
    /// The reason and the next step for the operator.
    pub fn check_possible(&self, goal: &Goal) -> Result<(), ApiError> {
        let has_effect = !self.moves.is_empty() || !self.open_moves.is_empty();
        let (field, node) = match goal {
            Goal::Drain(node) if !self.is_complete() => ("drain", node),
            Goal::Replace(node, _) if !self.is_complete() && !has_effect => ("replace.node", node),
            _ => return Ok(()),
        };
        let mut reasons = Vec::new();
        if self.without_target > 0 {
            let replicas = replica_count_text(self.without_target);
            reasons
                .push(format!("no other node can receive {replicas} of node {node}. Add a shard node first"));
        }
        if self.without_quorum > 0 {
            let replicas = replica_count_text(self.without_quorum);
            reasons.push(format!(
                "{replicas} of node {node} cannot move, because most replicas of the same partition do not answer. Start their nodes, \
                 or delete the collection"
            ));
        }
        Err(Violation::new(field, format!("nothing was changed: {}", reasons.join(". "))).into())
    }
}

fn replica_count_text(replicas: usize) -> String {
    if replicas == 1 { "1 replica".to_owned() } else { format!("{replicas} replicas") }
}

/// Maximum number of moves in one plan.
const MOVES_MAX: usize = 5_000;

/// Returns the moves that reach `goal`, without queuing them.
pub fn plan(map: &PlacementMap, goal: &Goal, input: &PlanInput) -> Result<Plan, ApiError> {
    plan_from(map, input.partitions_without_quorum(map), goal, input)
}

/// As [`plan`], from a map that the cluster will have later. `without_quorum` contains the partitions that
/// cannot change, because most of their present replicas do not respond.
fn plan_from(
    map: &PlacementMap,
    without_quorum: BTreeSet<PartitionId>,
    goal: &Goal,
    input: &PlanInput,
) -> Result<Plan, ApiError> {
    let loads = replica_placement::loads(map);
    let mut planner = Planner { map, without_quorum, input, loads, planned: Plan::default() };
    match *goal {
        Goal::Rebalance => planner.rebalance(),
        Goal::Balance(moves_max) => planner.balance_replicas(moves_max),
        Goal::Drain(node) => {
            planner.find_leaving_node(node, "drain")?;
            planner.drain_node(node, None, "drain");
        }
        Goal::Replace(node, None) => {
            planner.find_leaving_node(node, "replace.node")?;
            planner.drain_node(node, None, "replace");
        }
        Goal::Replace(node, Some(successor)) => planner.replace_by(node, successor)?,
        Goal::Move(partition, from, to) => planner.move_replica(partition, from, to)?,
        Goal::Rebuild(partition, node) => planner.rebuild(partition, node)?,
    }
    planner.check_space();
    if let Goal::Replace(node, _) = goal
        && !planner.planned.is_complete()
        && !planner.planned.moves.is_empty()
    {
        planner.planned.warnings.push(format!(
            "node {node} keeps these replicas and cannot be removed yet: run the command again when they can move"
        ));
    }
    Ok(planner.planned)
}

struct Planner<'a> {
    map: &'a PlacementMap,
    without_quorum: BTreeSet<PartitionId>,
    input: &'a PlanInput,
    loads: BTreeMap<NodeId, PlacementLoad>,
    planned: Plan,
}

impl<'a> Planner<'a> {
    fn find_node(&self, node: NodeId, field: &str) -> Result<&'a Node, ApiError> {
        self.map.node(node).ok_or_else(|| Violation::new(field, format!("node {node} does not exist")).into())
    }

    /// Returns the node whose replicas will move. Adds a warning if it can have none.
    fn find_leaving_node(&mut self, node: NodeId, field: &str) -> Result<&'a Node, ApiError> {
        let found = self.find_node(node, field)?;
        if found.role == NodeKind::Replica {
            self.planned.warnings.push(format!(
                "node {node} is a read replica, so no replica has to move: stop its process, and remove the node"
            ));
        }
        Ok(found)
    }

    fn push(
        &mut self,
        collection: &CollectionPlacement,
        partition: &Partition,
        add: Option<NodeId>,
        remove: Option<NodeId>,
        reason: &str,
    ) {
        let bytes = if add.is_some() { self.input.bytes.get(&partition.id).copied().unwrap_or(0) } else { 0 };
        if let Some(load) = remove.and_then(|node| self.loads.get_mut(&node)) {
            load.replicas -= 1.0;
        }
        if let Some(load) = add.and_then(|node| self.loads.get_mut(&node)) {
            load.replicas += 1.0;
        }
        let kind = MoveKind::Replica { partition: partition.id, add, remove };
        self.planned.moves.push(PlannedMove {
            collection: collection.id,
            kind,
            bytes,
            reason: reason.to_owned(),
        });
    }

    /// Moves all replicas away from `node`: to `successor`, except those of partitions that already have a
    /// replica there.
    ///
    /// # Errors
    /// The reason why `successor` cannot receive any of them.
    fn replace_by(&mut self, node: NodeId, successor: NodeId) -> Result<(), ApiError> {
        const FIELD: &str = "replace.new_node";
        let replaced = self.find_leaving_node(node, "replace.node")?;
        let target = self.find_node(successor, FIELD)?;
        let reject = |reason: &str| -> Result<(), ApiError> {
            let reason = format!(
                "node {successor} cannot receive the replicas of node {node}: {reason}. Choose another node, or none to let the \
                 cluster choose"
            );
            Err(Violation::new(FIELD, reason).into())
        };
        if successor == node {
            return reject("it is the same node");
        }
        if let Some(reason) = exclusion_reason(target) {
            return reject(reason);
        }
        if !self.input.alive.contains(&successor) {
            return reject("it does not answer");
        }
        let leaving: Vec<&Partition> = self
            .map
            .partitions()
            .map(|(_, partition)| partition)
            .filter(|partition| partition.target_replicas().contains(&node))
            .collect();
        let (present, moving): (Vec<&Partition>, Vec<&Partition>) =
            leaving.into_iter().partition(|partition| partition.target_replicas().contains(&successor));
        if moving.is_empty() && !present.is_empty() {
            return reject("it already has a replica of the same partitions");
        }
        let bytes: u64 = moving.iter().filter_map(|partition| self.input.bytes.get(&partition.id)).sum();
        // The learners of the successor become voters, or make room.
        let learned = self.map.partitions_where(|partition, _| partition.learners.contains(&successor));
        let spare: u64 = learned.filter_map(|(_, partition)| self.input.bytes.get(&partition.id)).sum();
        if let Some(free) = self.missing_space(successor, bytes.saturating_sub(spare)) {
            return reject(&format!("they need {bytes} bytes, and it has only {free} free"));
        }
        if !present.is_empty() {
            self.planned.warnings.push(format!(
                "node {successor} already has a replica of {} of the {} partitions: the cluster chooses other nodes for them",
                present.len(),
                present.len() + moving.len()
            ));
        }
        let same_zone =
            moving.iter().filter(|p| !self.keeps_zones(&p.target_replicas(), replaced, target)).count();
        self.warn_of_zone(target, same_zone);
        self.drain_node(node, Some(successor), "replace");
        Ok(())
    }

    /// Adds a warning if this number of partitions will have two replicas in the zone of `target`.
    fn warn_of_zone(&mut self, target: &Node, partitions: usize) {
        if partitions > 0 {
            self.planned.warnings.push(format!(
                "node {} is in zone `{}`, which already has a replica of {partitions} of the partitions: a failure of this zone \
                 would affect both replicas",
                target.id, target.zone
            ));
        }
    }

    /// Moves all replicas away from `node`: to `successor`, if possible.
    fn drain_node(&mut self, node: NodeId, successor: Option<NodeId>, reason: &str) {
        let mut candidates = self.input.available_nodes(self.map);
        candidates.retain(|candidate| candidate.id != node);
        for (collection, partition) in self.map.partitions_where(|p, _| p.target_replicas().contains(&node)) {
            if self.planned.moves.len() >= MOVES_MAX {
                self.planned.warnings.push(format!(
                    "a plan has at most {MOVES_MAX} moves: the other replicas of node {node} need another one after these"
                ));
                return;
            }
            self.planned.warnings.truncate(MOVES_MAX);
            let replicas = partition.target_replicas();
            if self.without_quorum.contains(&partition.id) {
                self.planned.without_quorum += 1;
                self.planned.warnings.push(format!(
                    "partition {} of `{}` has lost its quorum: its replica on node {node} cannot move until more of its nodes answer",
                    partition.id, collection.spec.name
                ));
                continue;
            }
            let target = successor
                .filter(|successor| !replicas.contains(successor))
                .or_else(|| self.best_target(&candidates, partition, node));
            match target {
                Some(target) => self.push(collection, partition, Some(target), Some(node), reason),
                None => {
                    self.planned.without_target += 1;
                    self.planned.warnings.push(format!(
                        "no node can accept the replica of partition {} of `{}` from node {node}",
                        partition.id, collection.spec.name
                    ));
                }
            }
        }
    }

    /// Returns the best of `candidates` for the replica on `leaving`. Nodes with enough disk space come
    /// first.
    fn best_target(&self, candidates: &[&Node], partition: &Partition, leaving: NodeId) -> Option<NodeId> {
        // Without the leaving replica, so that its zone gets the new one.
        let mut remaining = partition.target_replicas();
        remaining.retain(|node| *node != leaving);
        let with_space: Vec<&Node> =
            candidates.iter().copied().filter(|node| self.has_space(node.id, partition.id)).collect();
        replica_placement::best_node(self.map, &with_space, &remaining, &self.loads)
            .or_else(|| replica_placement::best_node(self.map, candidates, &remaining, &self.loads))
    }

    fn has_space(&self, node: NodeId, partition: PartitionId) -> bool {
        self.missing_space(node, self.input.bytes.get(&partition).copied().unwrap_or(0)).is_none()
    }

    /// Empties the draining nodes, and evens out the others.
    fn rebalance(&mut self) {
        let leaving: Vec<NodeId> =
            self.map.nodes.iter().filter(|node| !node.accepts_replicas()).map(|node| node.id).collect();
        for node in leaving {
            self.drain_node(node, None, "rebalance: the node is draining");
        }
        self.balance_replicas(balance::transfers_max(self.map));
    }

    /// Whether the replica stays in its zone, or moves to a zone without another replica of its partition.
    fn keeps_zones(&self, replicas: &[NodeId], from: &Node, to: &Node) -> bool {
        if to.zone.is_empty() || to.zone == from.zone {
            return true;
        }
        let others = replicas.iter().filter(|node| **node != from.id).filter_map(|node| self.map.node(*node));
        others.into_iter().all(|node| node.zone != to.zone)
    }

    fn move_replica(&mut self, id: PartitionId, from: NodeId, to: NodeId) -> Result<(), ApiError> {
        let (collection, partition) = self.map.partition(id).ok_or_else(|| {
            Violation::new("move_replica.partition", format!("partition {id} does not exist"))
        })?;
        let target = self.find_node(to, "move_replica.to")?;
        if !partition.replicas.contains(&from) {
            let reason = format!("node {from} has no replica of partition {id}");
            return Err(Violation::new("move_replica.from", reason).into());
        }
        if partition.replicas.contains(&to) {
            let reason = format!("node {to} already has a replica of partition {id}");
            return Err(Violation::new("move_replica.to", reason).into());
        }
        if let Some(reason) = exclusion_reason(target) {
            let reason = format!("node {to} cannot receive the replica: {reason}. Choose another node");
            return Err(Violation::new("move_replica.to", reason).into());
        }
        if !self.input.alive.contains(&to) {
            self.planned.warnings.push(format!("node {to} does not answer, so the move waits for it"));
        }
        if self.without_quorum.contains(&id) {
            self.planned.warnings.push(format!(
                "partition {id} has lost its quorum, so the move waits until more of its nodes answer"
            ));
        }
        if let Some(source) = self.map.node(from) {
            let is_worse = !self.keeps_zones(&partition.target_replicas(), source, target);
            self.warn_of_zone(target, usize::from(is_worse));
        }
        self.push(collection, partition, Some(to), Some(from), "move");
        Ok(())
    }

    /// Removes the replica and adds it again, so that it never votes without the entries that it lost.
    fn rebuild(&mut self, id: PartitionId, node: NodeId) -> Result<(), ApiError> {
        let (collection, partition) =
            self.map.partition(id).ok_or_else(|| ApiError::NotFound("partition", id.to_string()))?;
        let is_learner_node = self.map.node(node).is_some_and(|node| node.role == NodeKind::Replica);
        let has_replica =
            partition.replicas.contains(&node) || is_learner_node && partition.learners.contains(&node);
        let shard_nodes = self.map.nodes.iter().filter(|node| node.role == NodeKind::Shard).count();
        let replicas = replica_placement::replica_count(collection.spec.replication_factor, shard_nodes);
        let lacks_replica = partition.replicas.len() < replicas as usize;
        if !has_replica && !is_learner_node && !lacks_replica {
            return Err(ApiError::NotFound("replica", format!("partition {id} on node {node}")));
        }
        if has_replica {
            self.push(collection, partition, None, Some(node), "rebuild");
        }
        self.push(collection, partition, Some(node), None, "rebuild");
        Ok(())
    }

    /// Returns the free space of a node in bytes if its disk is too small for this many further bytes.
    fn missing_space(&self, node: NodeId, bytes: u64) -> Option<u64> {
        self.input.free.get(&node).copied().filter(|free| *free < bytes.saturating_mul(6) / 5)
    }

    /// Adds a warning for each disk that is too small for the new replicas.
    fn check_space(&mut self) {
        let mut incoming: BTreeMap<NodeId, u64> = BTreeMap::new();
        for planned in &self.planned.moves {
            if let MoveKind::Replica { add: Some(node), .. } = planned.kind {
                *incoming.entry(node).or_default() += planned.bytes;
            }
        }
        for (node, bytes) in incoming {
            if let Some(free) = self.missing_space(node, bytes) {
                self.planned.warnings.push(format!(
                    "node {node} would receive {bytes} bytes but has only {free} free, so moves wait for space"
                ));
            }
        }
    }
}

/// Returns why a node accepts no voting replicas; `None` if it does.
fn exclusion_reason(node: &Node) -> Option<&'static str> {
    match (node.role, node.state) {
        (NodeKind::Replica, _) => Some("it is a read replica, which never votes"),
        (NodeKind::Shard, NodeState::Draining) => Some("it is draining"),
        (NodeKind::Shard, NodeState::Active) => None,
    }
}

/// Returns the slot moves that balance a collection, as (from, to, slots) with ordinals of partitions. The
/// target is the layout that the ring proposes for this number of partitions. With strategy `range`, whole
/// ranges move from the fullest to the emptiest partition.
pub fn slot_moves(placement: &CollectionPlacement) -> Vec<(u16, u16, Vec<u16>)> {
    let balanced = match placement.spec.strategy {
        Strategy::ConsistentHash | Strategy::ShardKey { .. } => {
            let members: Vec<(u64, f64)> = (0..placement.partitions.len() as u64).map(|n| (n, 1.0)).collect();
            ring::assign_slots(&members)
        }
        Strategy::Range { .. } => even_ranges(&placement.slots, placement.partitions.len()),
    };
    let mut moves: BTreeMap<(u16, u16), Vec<u16>> = BTreeMap::new();
    for (slot, (current, target)) in placement.slots.iter().zip(&balanced).enumerate() {
        if current != target
            && let Ok(slot) = u16::try_from(slot)
        {
            moves.entry((*current, *target)).or_default().push(slot);
        }
    }
    moves.into_iter().map(|((from, to), slots)| (from, to, slots)).collect()
}

/// Keeps ranges where they are, except that the partitions with the fewest ranges take the last ranges of
/// those with the most.
fn even_ranges(slots: &[u16], partitions: usize) -> Vec<u16> {
    let mut owners = slots.to_vec();
    loop {
        let fullest = (0..partitions)
            .max_by_key(|ordinal| (slot_count(&owners, *ordinal), std::cmp::Reverse(*ordinal)));
        let emptiest = (0..partitions).min_by_key(|ordinal| (slot_count(&owners, *ordinal), *ordinal));
        let (Some(full), Some(empty)) = (fullest, emptiest) else { return owners };
        if slot_count(&owners, full) < slot_count(&owners, empty) + 2 {
            return owners;
        }
        let last = owners.iter().rposition(|owner| usize::from(*owner) == full);
        match (last, u16::try_from(empty)) {
            (Some(last), Ok(empty)) => owners[last] = empty,
            _ => return owners,
        }
    }
}

fn slot_count(owners: &[u16], ordinal: usize) -> usize {
    owners.iter().filter(|owner| usize::from(**owner) == ordinal).count()
}

#[cfg(test)]
pub(crate) mod tests;
