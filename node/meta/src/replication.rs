//! Adds missing replicas, and removes those above the replication factor. Pure functions.
//!
//! A collection with the replication factor 0 has the default number of replicas,
//! [`REPLICATION_FACTOR_DEFAULT`]. A smaller cluster creates it with one replica per node. A partition can
//! also lose a replica: the rebuild of a damaged one first removes it, and an operator can abort the move
//! that adds it again.
//!
//! Partitions get their missing replicas when the cluster has enough nodes for all of them. A second replica
//! alone would not help: with two, each write needs both nodes. With enough nodes, an added replica also
//! never takes the last node that a drained one can move to. The number decreases only for a collection with
//! a fixed replication factor.
//!
//! If only a silent node can take the last replica, it gets the vote at once, and the data when it returns.
//! Two voters would both be needed, also after its return.
//!
//! [`REPLICATION_FACTOR_DEFAULT`]: flotilla_model::limits::REPLICATION_FACTOR_DEFAULT

use std::collections::BTreeSet;

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{Node, NodeKind, Partition, PlacementMap};

use super::catalogue::moves::{ABSENT_VOTER_REASON, Move, MoveKind, MoveState, PlannedMove};
use super::catalogue::replica_placement;
use super::plan::PlanInput;

/// Maximum number of queued additions. Later plans contain the others.
const ADDITIONS_MAX: usize = 1_000;

/// Reason of the moves that even out the nodes without a request.
pub const BALANCE_REASON: &str = "balance";
/// Reason of the moves that rebuild the replicas of a silent node.
pub const HEAL_REASON: &str = "heal";
const SURPLUS_REASON: &str = "fewer replicas";

/// Returns a move for each partition with more replicas than its replication factor. Skips the partitions in
/// `moving`.
///
/// A silent replica is removed first. No other one is removed before it, because the remaining ones could
/// lack a quorum.
pub fn surplus_replicas(
    map: &PlacementMap,
    input: &PlanInput,
    moving: &BTreeSet<PartitionId>,
) -> Vec<PlannedMove> {
    let with_surplus = map
        .partitions_where(|partition, factor| (1..partition.replicas.len()).contains(&(factor as usize)))
        .filter(|(_, partition)| can_change(partition, input, moving));
    let mut loads = None;
    let mut moves = Vec::new();
    for (collection, partition) in with_surplus.take(ADDITIONS_MAX) {
        let loads = loads.get_or_insert_with(|| replica_placement::loads(map));
        let holders: Vec<&Node> = partition.replicas.iter().filter_map(|node| map.node(*node)).collect();
        let ranked = holders.iter().map(|node| {
            let in_zone = replica_placement::replicas_in_zone(node, &holders);
            let rank = (!input.alive.contains(&node.id), !node.accepts_replicas(), in_zone);
            (rank, replica_placement::relative_load(node, loads), node.id)
        });
        let surplus = ranked.max_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        let Some((_, _, node)) = surplus else { continue };
        loads.entry(node).or_default().replicas -= 1.0;
        moves.push(PlannedMove {
            collection: collection.id,
            kind: MoveKind::Replica { partition: partition.id, add: None, remove: Some(node) },
            bytes: 0,
            reason: SURPLUS_REASON.to_owned(),
        });
    }
    moves
}

/// Returns the moves that add the missing replicas. Skips the partitions in `moving`, which have open moves.
pub fn missing_replicas(
    map: &PlacementMap,
    input: &PlanInput,
    moving: &BTreeSet<PartitionId>,
) -> Vec<PlannedMove> {
    let nodes = input.available_nodes(map);
    let absent = map.nodes.iter().find(|node| node.accepts_replicas() && !input.alive.contains(&node.id));
    let growing = map.partitions_where(|partition, factor| {
        let wanted = replica_placement::full_replica_count(factor);
        // The others must have a quorum without the absent voter.
        partition.replicas.len() < wanted
            && wanted <= nodes.len() + usize::from(absent.is_some() && wanted > 2)
    });
    let mut growing = growing.filter(|(_, partition)| can_change(partition, input, moving)).peekable();
    if growing.peek().is_none() {
        return Vec::new();
    }
    let additions_max = ADDITIONS_MAX.saturating_sub(moving.len());
    let mut moves = Vec::new();
    let mut loads = replica_placement::loads(map);
    for (collection, partition) in growing.take(additions_max) {
        let mut replicas = partition.replicas.clone();
        let wanted = replica_placement::full_replica_count(collection.spec.replication_factor);
        let addition = |node, bytes, reason: &str| PlannedMove {
            collection: collection.id,
            kind: MoveKind::Replica { partition: partition.id, add: Some(node), remove: None },
            bytes,
            reason: reason.to_owned(),
        };
        if let Some(absent) = absent
            && replicas.len() + 1 == wanted
            && replicas.iter().all(|node| input.alive.contains(node))
            && nodes.iter().all(|node| replicas.contains(&node.id))
            && moves.len() < additions_max
        {
            moves.push(addition(absent.id, 0, ABSENT_VOTER_REASON));
        }
        while replicas.len() < wanted
            && moves.len() < additions_max
            && let Some(node) = replica_placement::best_node(map, &nodes, &replicas, &loads)
        {
            replicas.push(node);
            loads.entry(node).or_default().replicas += 1.0;
            moves.push(addition(node, input.bytes.get(&partition.id).copied().unwrap_or(0), "replicate"));
        }
    }
    moves
}

/// Whether a new move can change the replicas of the partition.
fn can_change(partition: &Partition, input: &PlanInput, moving: &BTreeSet<PartitionId>) -> bool {
    partition.change.is_none() && !moving.contains(&partition.id) && input.has_quorum(partition)
}

/// Returns the moves to nodes that cannot accept the replica any more, if a later plan selects another node.
/// Abort them, because they block all later moves of their partitions.
///
/// `leaving` contains the nodes that a scale-in request drains, or that are being healed. `is_lost` returns
/// whether a node has not responded for a long time.
pub fn impossible_moves<'a>(
    map: &PlacementMap,
    leaving: &BTreeSet<NodeId>,
    open_moves: impl Iterator<Item = &'a Move>,
    is_lost: impl Fn(NodeId) -> bool,
) -> Vec<u64> {
    let impossible = open_moves.filter(|m| {
        let MoveKind::Replica { partition, add, remove } = m.planned.kind else { return false };
        let Some(node) = add else {
            // The next plan removes the lost replica instead.
            let others = map.partition(partition).into_iter().flat_map(|(_, partition)| &partition.replicas);
            return m.planned.reason == SURPLUS_REASON
                && others.filter(|node| Some(**node) != remove).any(|node| is_lost(*node));
        };
        let is_lost = is_lost(node) && m.planned.reason != ABSENT_VOTER_REASON;
        if let Some(source) = remove {
            // The cluster plans its own moves again. All others wait for the node, or for the operator.
            let is_own = [BALANCE_REASON, HEAL_REASON].contains(&m.planned.reason.as_str());
            return is_lost && (is_own || leaving.contains(&node) || leaving.contains(&source));
        }
        // Read replicas copy all partitions, so no other node can replace them.
        let is_unavailable = map
            .node(node)
            .is_none_or(|node| node.role == NodeKind::Shard && (is_lost || !node.accepts_replicas()));
        // A running addition to a draining node ends first. The plan of the drain then moves the replica
        // away.
        (is_lost || m.state == MoveState::Queued) && is_unavailable
    });
    impossible.map(|m| m.id).collect()
}

/// Returns the target node and the bytes of each running copy. Skips the partitions in `without_quorum`:
/// their moves copy nothing, and would block all other moves to the same nodes.
pub fn copy_targets<'a>(
    open_moves: impl Iterator<Item = &'a Move>,
    without_quorum: &BTreeSet<PartitionId>,
) -> Vec<(NodeId, u64)> {
    let targets = open_moves.filter(|m| m.state == MoveState::Running).filter_map(|m| match m.planned.kind {
        MoveKind::Replica { partition, add, .. } if !without_quorum.contains(&partition) => {
            Some((add?, m.planned.bytes))
        }
        MoveKind::Replica { .. } | MoveKind::Slots { .. } => None,
    });
    targets.collect()
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::Epoch;
    use flotilla_model::placement::{CollectionPlacement, NodeState};
    use flotilla_model::schema::CollectionSpec;

    use super::*;

    /// A cluster with these nodes, and a collection with two partitions that have one replica each.
    fn map(nodes: u64, replication_factor: u32) -> PlacementMap {
        let collection = CollectionPlacement {
            id: uuid::Uuid::nil(),
            spec: CollectionSpec { replication_factor, ..CollectionSpec::default() },
            epoch: Epoch(1),
            partitions: [1, 2].map(|id| Partition::new(PartitionId(id), vec![NodeId(1)])).into(),
            slots: Vec::new().into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        let node = |id| Node::new(NodeId(id), uuid::Uuid::from_u128(id.into()), "h:1");
        PlacementMap {
            nodes: (1..=nodes).map(node).collect(),
            collections: [collection].into(),
            ..PlacementMap::default()
        }
    }

    /// Returns the partition and the node of each addition.
    fn additions(map: &PlacementMap, moving: &[u64]) -> Vec<(u64, u64)> {
        let alive = map.nodes.iter().map(|node| node.id).collect();
        let input = PlanInput { alive, ..PlanInput::default() };
        let moving = moving.iter().map(|id| PartitionId(*id)).collect();
        let added = |planned: PlannedMove| match planned.kind {
            MoveKind::Replica { partition, add: Some(node), remove: None } => (partition.0, node.0),
            other => panic!("{other:?}"),
        };
        missing_replicas(map, &input, &moving).into_iter().map(added).collect()
    }

    #[test]
    fn partitions_get_three_replicas_when_the_cluster_has_three_nodes() {
        assert_eq!(additions(&map(1, 0), &[]), []);
        assert_eq!(additions(&map(2, 0), &[]), [], "two replicas would not survive the loss of a node");
        assert_eq!(additions(&map(3, 0), &[]), [(1, 2), (1, 3), (2, 2), (2, 3)]);
        assert_eq!(additions(&map(3, 0), &[1]), [(2, 2), (2, 3)], "partition 1 has an open move");
        let mut lost = map(4, 0);
        lost.collections.first_mut().unwrap().partitions[0].replicas = vec![NodeId(9)];
        assert_eq!(additions(&lost, &[]), [(2, 2), (2, 3)], "no replica of partition 1 answers");
        assert_eq!(additions(&map(3, 1), &[]), [], "the user chose one replica");
        assert_eq!(additions(&map(3, 3), &[]), [(1, 2), (1, 3), (2, 2), (2, 3)], "two replicas were lost");
        assert_eq!(additions(&map(4, 5), &[]), [], "the user chose five replicas");
        assert_eq!(additions(&map(5, 5), &[2]), [(1, 2), (1, 3), (1, 4), (1, 5)]);
        let mut draining = map(3, 0);
        draining.nodes[2].state = NodeState::Draining;
        assert_eq!(additions(&draining, &[]), []);
        let mut complete = map(4, 0);
        for partition in &mut complete.collections.first_mut().unwrap().partitions {
            partition.replicas = [1, 2, 3].map(NodeId).into();
        }
        assert_eq!(additions(&complete, &[]), []);
    }

    #[test]
    fn silent_node_gets_the_last_vote_after_the_others_have_their_replicas() {
        let planned = |nodes, factor, replicas: &[u64], alive: &[u64]| {
            let mut map = map(nodes, factor);
            let partition = Partition::new(PartitionId(1), replicas.iter().copied().map(NodeId).collect());
            map.collections.first_mut().unwrap().partitions = vec![partition];
            let input =
                PlanInput { alive: alive.iter().copied().map(NodeId).collect(), ..Default::default() };
            let added = |planned: PlannedMove| match planned.kind {
                MoveKind::Replica { add: Some(node), .. } => (node.0, planned.reason == ABSENT_VOTER_REASON),
                other => panic!("{other:?}"),
            };
            missing_replicas(&map, &input, &BTreeSet::new()).into_iter().map(added).collect::<Vec<_>>()
        };
        assert_eq!(planned(3, 0, &[1], &[1, 2]), [(2, false)]);
        assert_eq!(planned(3, 0, &[1, 2], &[1, 2]), [(3, true)]);
        assert_eq!(planned(4, 0, &[1, 2], &[1, 2, 4]), [(4, false)]);
        assert_eq!(planned(5, 5, &[1, 2, 3, 4], &[1, 2, 3, 4]), [(5, true)]);
        assert_eq!(planned(3, 0, &[1], &[1]), []);
        assert_eq!(planned(2, 2, &[1], &[1]), []);
    }

    #[test]
    fn silent_replica_is_the_first_to_be_removed() {
        let mut map = map(3, 1);
        for partition in &mut map.collections.first_mut().unwrap().partitions {
            partition.replicas = [1, 2, 3].map(NodeId).into();
        }
        let removed = |map: &PlacementMap, alive: &[u64]| {
            let input =
                PlanInput { alive: alive.iter().copied().map(NodeId).collect(), ..PlanInput::default() };
            let node = |planned: PlannedMove| match planned.kind {
                MoveKind::Replica { add: None, remove: Some(node), .. } => node.0,
                other => panic!("{other:?}"),
            };
            surplus_replicas(map, &input, &BTreeSet::new()).into_iter().map(node).collect::<Vec<_>>()
        };
        assert_eq!(removed(&map, &[1, 2, 3]), [3, 2], "the fullest node");
        assert_eq!(removed(&map, &[2, 3]), [1, 1]);
        assert!(removed(&map, &[2]).is_empty(), "no quorum");
        map.collections.first_mut().unwrap().spec.replication_factor = 0;
        assert!(removed(&map, &[1, 2, 3]).is_empty());
    }

    fn open_move(state: MoveState, add: u64, remove: Option<u64>) -> Move {
        let kind = MoveKind::Replica {
            partition: PartitionId(1),
            add: Some(NodeId(add)),
            remove: remove.map(NodeId),
        };
        let planned = PlannedMove { collection: uuid::Uuid::nil(), kind, bytes: 0, reason: String::new() };
        Move { id: 7, planned, state, permille: 0, note: String::new() }
    }

    #[test]
    fn additions_need_an_available_node() {
        let is_impossible = |map: &PlacementMap, state, add: u64, remove: Option<u64>, is_lost: bool| {
            let open = open_move(state, add, remove);
            impossible_moves(map, &BTreeSet::new(), [&open].into_iter(), |_| is_lost) == [7]
        };
        let needs = |map: &PlacementMap, add, remove, is_lost| {
            is_impossible(map, MoveState::Queued, add, remove, is_lost)
        };
        let mut changed = map(4, 0);
        changed.nodes[2].state = NodeState::Draining;
        changed.nodes[3].role = NodeKind::Replica;
        assert!(!needs(&changed, 2, None, false) && needs(&changed, 2, None, true));
        assert!(needs(&changed, 3, None, false), "the node is draining");
        assert!(!is_impossible(&changed, MoveState::Running, 3, None, false), "the addition ends first");
        assert!(!needs(&changed, 4, None, true), "a read replica");
        assert!(needs(&changed, 5, None, false), "the node was removed");
        assert!(!needs(&changed, 3, Some(1), false), "the replica of node 1 must move");
        assert!(needs(&map(3, 3), 3, None, true), "a fixed number of replicas");
    }

    #[test]
    fn move_without_a_quorum_is_not_a_running_copy() {
        let moves = [open_move(MoveState::Running, 2, None), open_move(MoveState::Queued, 3, None)];
        assert_eq!(copy_targets(moves.iter(), &BTreeSet::new()), [(NodeId(2), 0)]);
        assert!(copy_targets(moves.iter(), &BTreeSet::from([PartitionId(1)])).is_empty());
    }

    #[test]
    fn scale_in_does_not_wait_for_lost_nodes() {
        let map = map(4, 3);
        let is_impossible = |leaving: &[u64], lost: u64| {
            let leaving = leaving.iter().copied().map(NodeId).collect();
            [MoveState::Queued, MoveState::Running].map(|state| {
                let open = open_move(state, 4, Some(3));
                impossible_moves(&map, &leaving, [&open].into_iter(), |node| node.0 == lost) == [7]
            })
        };
        assert_eq!(is_impossible(&[4], 4), [true; 2], "the new node leaves");
        assert_eq!(is_impossible(&[3], 4), [true; 2], "the replica can leave for another node");
        assert_eq!(is_impossible(&[3, 4], 3), [false; 2], "the new node responds");
        assert_eq!(is_impossible(&[], 4), [false; 2], "the operator decides");
    }
}
