//! Plans behind the open moves: those that are queued or running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_model::ids::{CollectionId, NodeId, PartitionId};
use flotilla_model::placement::{NodeKind, PlacementMap, ReplicaChange};
use flotilla_proto::api_error::ApiError;

use super::{Goal, Plan, PlanInput, plan_from};
use crate::catalogue::moves::{Move, MoveKind, MoveState};
use crate::catalogue::replica_placement;

/// Returns the moves that `goal` still requires after the open moves, without queuing them. The plan also
/// contains the open moves that serve the same goal, and those that have become impossible.
pub fn plan_behind(
    open: &[Move],
    map: Arc<PlacementMap>,
    goal: &Goal,
    input: &PlanInput,
) -> Result<Plan, ApiError> {
    let (impossible, open): (Vec<&Move>, Vec<&Move>) =
        open.iter().partition(|m| is_impossible(m, goal, &map, input));
    let serving: Vec<&Move> = open.iter().copied().filter(|m| serves_goal(&m.planned.kind, goal)).collect();
    let open_moves = move_ids(&serving);
    if matches!(goal, Goal::Move(..)) && !open_moves.is_empty() {
        return Ok(Plan { open_moves, ..Plan::default() });
    }
    // The present replicas have to commit each change, also that of an open move.
    let without_quorum = input.partitions_without_quorum(&map);
    let has_open_moves = !open.is_empty() || !impossible.is_empty();
    let map = if has_open_moves { map_after(&open, map) } else { map };
    let mut planned = plan_from(&map, without_quorum, goal, input)?;
    let (additions, relocations): (Vec<&Move>, Vec<&Move>) =
        impossible.iter().copied().partition(|m| is_addition(&m.planned.kind));
    if !relocations.is_empty() {
        planned.warnings.push(
            "the moves of other replicas to this node end, because it does not answer. `flotilla ctl rebalance` plans them again"
                .to_owned(),
        );
    }
    if !additions.is_empty() {
        planned
            .warnings
            .push("the cluster adds missing replicas to other nodes instead of this one".to_owned());
    }
    Ok(Plan { open_moves, impossible_moves: move_ids(&impossible), ..planned })
}

fn move_ids(moves: &[&Move]) -> Vec<u64> {
    moves.iter().map(|m| m.id).collect()
}

/// Whether a move brings a replica to the node that must become empty, and has to end before that.
fn is_impossible(m: &Move, goal: &Goal, map: &PlacementMap, input: &PlanInput) -> bool {
    let (Goal::Drain(node) | Goal::Replace(node, _)) = goal else { return false };
    let MoveKind::Replica { add, .. } = m.planned.kind else { return false };
    // Read replicas keep their learners.
    if add != Some(*node) || map.node(*node).is_none_or(|node| node.role == NodeKind::Replica) {
        return false;
    }
    let is_lost = !input.alive.contains(node);
    if is_addition(&m.planned.kind) {
        // A running addition to a reachable node ends first. The plan then moves the replica away.
        (is_lost || m.state == MoveState::Queued)
            && can_add_elsewhere(m.planned.collection, *node, map, input)
    } else {
        is_lost
    }
}

/// Whether the move adds a replica without removing another one.
fn is_addition(kind: &MoveKind) -> bool {
    matches!(kind, MoveKind::Replica { add: Some(_), remove: None, .. })
}

/// Whether the cluster adds the missing replicas of a collection again, without `node`. As in
/// [`crate::replication::missing_replicas`], this requires enough nodes for all replicas.
fn can_add_elsewhere(collection: CollectionId, node: NodeId, map: &PlacementMap, input: &PlanInput) -> bool {
    let others = input.available_nodes(map).into_iter().filter(|other| other.id != node).count();
    let placement = map.collection_by_id(collection);
    let replicas = placement.map(|c| replica_placement::full_replica_count(c.spec.replication_factor));
    replicas.is_some_and(|replicas| others >= replicas)
}

fn serves_goal(kind: &MoveKind, goal: &Goal) -> bool {
    let MoveKind::Replica { partition, add, remove } = kind else { return false };
    match goal {
        Goal::Rebalance | Goal::Balance(_) => add.is_some() && remove.is_some(),
        Goal::Drain(node) | Goal::Replace(node, _) => *remove == Some(*node),
        Goal::Move(moved, from, to) => (*partition, *add, *remove) == (*moved, Some(*to), Some(*from)),
        Goal::Rebuild(..) => false,
    }
}

/// Returns the map as it will be when these moves of voting replicas have ended. All other changes are
/// removed.
fn map_after(open: &[&Move], mut map: Arc<PlacementMap>) -> Arc<PlacementMap> {
    let mut changes: BTreeMap<PartitionId, Vec<ReplicaChange>> = BTreeMap::new();
    for m in open {
        if let MoveKind::Replica { partition, add, remove } = m.planned.kind
            && add.iter().chain(&remove).flat_map(|id| map.node(*id)).all(|node| node.role == NodeKind::Shard)
        {
            changes.entry(partition).or_default().push(ReplicaChange { id: m.id, add, remove });
        }
    }
    let running = map.partitions_where(|partition, _| partition.change.is_some());
    let affected = running.chain(changes.keys().filter_map(|id| map.partition(*id)));
    let ids: BTreeSet<CollectionId> = affected.map(|(collection, _)| collection.id).collect();
    for id in ids {
        let Some(mut collection) = Arc::make_mut(&mut map).collections.by_id_mut(id) else { continue };
        for partition in &mut collection.partitions {
            for change in changes.remove(&partition.id).unwrap_or_default() {
                partition.change = Some(change);
                partition.replicas = partition.target_replicas();
            }
            partition.change = None;
        }
    }
    map
}
