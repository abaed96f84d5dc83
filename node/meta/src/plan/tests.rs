use std::sync::Arc;

use flotilla_model::ids::Epoch;
use flotilla_model::schema::CollectionSpec;

use super::*;
use crate::catalogue::moves::{Move, MoveState};

pub(crate) fn map(nodes: u64, partitions: &[&[u64]]) -> PlacementMap {
    let nodes: Vec<Node> =
        (1..=nodes).map(|id| Node::new(NodeId(id), uuid::Uuid::from_u128(id.into()), "h:1")).collect();
    let partition = |(n, replicas): (usize, &&[u64])| {
        Partition::new(PartitionId(n as u64 + 1), replicas.iter().map(|id| NodeId(*id)).collect())
    };
    let collection = CollectionPlacement {
        id: uuid::Uuid::nil(),
        spec: CollectionSpec::default(),
        epoch: Epoch(1),
        partitions: partitions.iter().enumerate().map(partition).collect(),
        slots: Vec::new().into(),
        slot_move: None,
        replacements: Default::default(),
        tenancy: None,
    };
    PlacementMap { nodes, collections: [collection].into(), ..Default::default() }
}

pub(crate) fn plan_input(map: &PlacementMap) -> PlanInput {
    PlanInput { alive: map.nodes.iter().map(|node| node.id).collect(), ..PlanInput::default() }
}

fn open_move(kind: MoveKind, state: MoveState) -> Move {
    let planned = PlannedMove { collection: uuid::Uuid::nil(), kind, bytes: 0, reason: String::new() };
    Move { id: 7, planned, state, permille: 0, note: String::new() }
}

#[test]
fn rebalance_fills_new_nodes() {
    let before = map(4, &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2], &[1, 2, 3]]);
    let planned = plan(&before, &Goal::Rebalance, &plan_input(&before)).unwrap();
    assert_eq!(planned.moves.len(), 3, "{planned:?}");
    assert!(planned.moves.iter().all(|m| matches!(m.kind, MoveKind::Replica { add: Some(NodeId(4)), .. })));
    let balanced = map(3, &[&[1, 2, 3], &[2, 3, 1]]);
    assert_eq!(plan(&balanced, &Goal::Rebalance, &plan_input(&balanced)), Ok(Plan::default()));
}

#[test]
fn two_nodes_cover_a_collection_after_balancing_and_healing() {
    let mut partitions = [[1, 2, 3]; 6];
    for goal in [Goal::Rebalance, Goal::Drain(NodeId(1))] {
        let before = map(6, &partitions.each_ref().map(|nodes| &nodes[..]));
        let bytes = (1..=6).map(|id| (PartitionId(id), (100 + id * 5 % 7) << 20)).collect();
        for planned in plan(&before, &goal, &PlanInput { bytes, ..plan_input(&before) }).unwrap().moves {
            let (id, from, to) = planned.kind.relocation().unwrap();
            *partitions[id.0 as usize - 1].iter_mut().find(|node| **node == from.0).unwrap() = to.0;
        }
        let covers = |a, b| partitions.iter().all(|nodes| nodes.contains(&a) || nodes.contains(&b));
        assert!((2..=6).all(|a| (2..=6).any(|b| covers(a, b))), "{partitions:?}");
    }
}

#[test]
fn drain_moves_replicas_or_warns() {
    let before = map(4, &[&[1, 2, 3], &[4, 1, 2]]);
    let planned = plan(&before, &Goal::Drain(NodeId(1)), &plan_input(&before)).unwrap();
    let kinds: Vec<&MoveKind> = planned.moves.iter().map(|m| &m.kind).collect();
    let moved = |partition, add| MoveKind::Replica {
        partition: PartitionId(partition),
        add: Some(NodeId(add)),
        remove: Some(NodeId(1)),
    };
    assert_eq!(kinds, [&moved(1, 4), &moved(2, 3)]);
    let small = map(3, &[&[1, 2, 3]]);
    let planned = plan(&small, &Goal::Drain(NodeId(1)), &plan_input(&small)).unwrap();
    assert!(planned.moves.is_empty() && planned.warnings[0].contains("no node can accept"));
}

#[test]
fn impossible_goals_are_refused() {
    let check = |map: &PlacementMap, goal: Goal| {
        plan(map, &goal, &plan_input(map)).unwrap().check_possible(&goal).map_err(|error| error.to_string())
    };
    let full = map(3, &[&[1, 2, 3], &[3, 1, 2]]);
    for goal in [Goal::Drain(NodeId(3)), Goal::Replace(NodeId(3), None)] {
        let error = check(&full, goal.clone()).unwrap_err();
        assert!(error.contains("can receive 2 replicas of node 3"), "{goal:?}: {error}");
    }
    let partly = map(4, &[&[1, 2, 3, 4], &[1, 2, 3]]);
    assert!(check(&partly, Goal::Drain(NodeId(3))).unwrap_err().contains("receive 1 replica of"));
    assert_eq!(check(&partly, Goal::Replace(NodeId(3), None)), Ok(()));
    assert_eq!(check(&map(3, &[&[1, 2]]), Goal::Drain(NodeId(3))), Ok(()), "the node has no replicas");
    assert_eq!(check(&map(4, &[&[1, 2, 3]]), Goal::Drain(NodeId(3))), Ok(()));
}

#[test]
fn chosen_node_receives_the_replicas_or_is_rejected_with_the_reason() {
    let mut map = map(7, &[&[1, 2, 3], &[1, 3, 4], &[1, 2, 4]]);
    let mut input = plan_input(&map);
    map.nodes[4].state = NodeState::Draining;
    map.nodes[5].role = NodeKind::Replica;
    input.alive.remove(&NodeId(7));
    input.bytes.insert(PartitionId(1), 1_000);
    let replace = |map: &PlacementMap, input: &PlanInput, by: u64| {
        plan(map, &Goal::Replace(NodeId(1), Some(NodeId(by))), input)
    };
    for (by, reason) in [
        (1, "it is the same node"),
        (5, "it is draining"),
        (6, "it is a read replica"),
        (7, "it does not answer"),
        (8, "node 8 does not exist"),
    ] {
        let error = replace(&map, &input, by).unwrap_err().to_string();
        assert!(error.starts_with("replace.new_node: node ") && error.contains(reason), "{by}: {error}");
    }
    for (to, reason) in [(5, "it is draining"), (6, "it is a read replica")] {
        let goal = Goal::Move(PartitionId(1), NodeId(1), NodeId(to));
        assert!(plan(&map, &goal, &input).unwrap_err().to_string().contains(reason), "{to}");
    }
    let waiting = plan(&map, &Goal::Move(PartitionId(1), NodeId(1), NodeId(7)), &input).unwrap();
    assert_eq!(waiting.warnings, ["node 7 does not answer, so the move waits for it"]);

    // Node 4 already has a replica of two of the partitions.
    map.nodes[2].zone = "a".into();
    map.nodes[3].zone = "a".into();
    let planned = replace(&map, &input, 4).unwrap();
    let added = |planned: &PlannedMove| match planned.kind {
        MoveKind::Replica { add: Some(node), .. } => node.0,
        _ => 0,
    };
    assert_eq!(planned.moves.iter().map(added).collect::<Vec<_>>(), [4, 2, 3]);
    assert!(planned.warnings[0].contains("2 of the 3 partitions: the cluster chooses other nodes"));
    assert!(planned.warnings[1].contains("node 4 is in zone `a`"), "{:?}", planned.warnings);
    input.free.insert(NodeId(4), 1_100);
    let error = replace(&map, &input, 4).unwrap_err().to_string();
    assert!(error.contains("they need 1000 bytes, and it has only 1100 free"), "{error}");
    map.collections.first_mut().unwrap().partitions[0].learners.push(NodeId(4));
    assert!(replace(&map, &input, 4).is_ok(), "its learner has the data");
    map.collections.first_mut().unwrap().partitions.remove(0);
    let error = replace(&map, &input, 4).unwrap_err().to_string();
    assert!(error.contains("it already has a replica of the same partitions"), "{error}");
}

#[test]
fn invalid_goals_name_their_field() {
    let map = map(2, &[&[1]]);
    let input = plan_input(&map);
    let error_of = |goal| plan(&map, &goal, &input).unwrap_err().to_string();
    assert!(error_of(Goal::Drain(NodeId(9))).contains("drain: node 9 does not exist"));
    assert!(error_of(Goal::Move(PartitionId(1), NodeId(2), NodeId(1))).contains("move_replica.from"));
    assert!(error_of(Goal::Move(PartitionId(7), NodeId(1), NodeId(2))).contains("move_replica.partition"));
}

#[test]
fn plan_warns_of_full_disks() {
    let map = map(2, &[&[1]]);
    let mut input = plan_input(&map);
    input.bytes.insert(PartitionId(1), 1_000);
    input.free.insert(NodeId(2), 1_100);
    let planned = plan(&map, &Goal::Drain(NodeId(1)), &input).unwrap();
    assert!(planned.warnings[0].contains("1000 bytes but has only 1100 free"), "{planned:?}");
}

#[test]
fn replicas_of_partitions_without_quorum_stay() {
    let map = map(4, &[&[1, 2], &[2, 3, 1], &[3, 4]]);
    let mut input = plan_input(&map);
    input.alive.remove(&NodeId(2));
    let planned = plan(&map, &Goal::Replace(NodeId(2), None), &input).unwrap();
    let moved: Vec<&MoveKind> = planned.moves.iter().map(|m| &m.kind).collect();
    let expected =
        MoveKind::Replica { partition: PartitionId(2), add: Some(NodeId(4)), remove: Some(NodeId(2)) };
    assert_eq!(moved, [&expected]);
    assert!(planned.warnings[0].contains("has lost its quorum"), "{:?}", planned.warnings);
    assert!(planned.warnings[1].contains("node 2 keeps these replicas"), "{:?}", planned.warnings);
    assert!(!planned.is_complete());
    planned.check_possible(&Goal::Replace(NodeId(2), None)).unwrap();
    let error = planned.check_possible(&Goal::Drain(NodeId(2))).unwrap_err().to_string();
    assert!(
        error.contains("1 replica of node 2 cannot move") && error.contains("Start their nodes"),
        "{error}"
    );
}

#[test]
fn repeated_request_returns_the_open_moves() {
    let map = Arc::new(map(4, &[&[1, 2, 3], &[4, 1, 2]]));
    let input = plan_input(&map);
    let open = |goal: &Goal| -> Vec<Move> {
        let planned = plan_behind(&[], map.clone(), goal, &input).unwrap();
        assert!(!planned.moves.is_empty() && planned.open_moves.is_empty());
        let queued = |(id, planned): (u64, PlannedMove)| {
            let state = if id == 1 { MoveState::Running } else { MoveState::Queued };
            Move { id, planned, state, permille: 0, note: String::new() }
        };
        (1..).zip(planned.moves).map(queued).collect()
    };
    let drain = Goal::Drain(NodeId(1));
    let draining = open(&drain);
    let move_replica = Goal::Move(PartitionId(1), NodeId(2), NodeId(4));
    for (goal, open) in [(&drain, draining.clone()), (&move_replica, open(&move_replica))] {
        let again = plan_behind(&open, map.clone(), goal, &input).unwrap();
        let ids: Vec<u64> = open.iter().map(|m| m.id).collect();
        assert_eq!((again.moves, again.open_moves), (vec![], ids), "{goal:?}");
    }
    // Node 4 will receive a replica that must leave it again.
    let other = plan_behind(&draining, map.clone(), &Goal::Drain(NodeId(4)), &input).unwrap();
    assert_eq!((other.without_target, &other.open_moves), (0, &vec![]));
    assert_eq!(other.moves.len(), 2, "{other:?}");
}

#[test]
fn moves_to_a_dead_node_end_when_it_is_drained() {
    let mut map = map(4, &[&[1, 2, 3]]);
    map.nodes[2].state = NodeState::Draining;
    let mut input = plan_input(&map);
    let map = Arc::new(map);
    let planned = plan(&map, &Goal::Replace(NodeId(3), None), &input).unwrap().moves.remove(0);
    let open = open_move(planned.kind, MoveState::Queued);
    let drain = |input: &PlanInput| {
        plan_behind(std::slice::from_ref(&open), map.clone(), &Goal::Drain(NodeId(4)), input).unwrap()
    };
    let running = drain(&input);
    assert_eq!((running.without_target, running.impossible_moves), (1, vec![]), "node 3 is draining");
    input.alive.remove(&NodeId(4));
    let dead = drain(&input);
    assert!(dead.is_complete() && dead.impossible_moves == [7], "{dead:?}");
    assert!(dead.warnings[0].contains("moves of other replicas to this node end"), "{:?}", dead.warnings);
}

#[test]
fn present_replicas_decide_about_the_quorum() {
    let map = Arc::new(map(5, &[&[1, 2, 3]]));
    let without = |lost: &[u64]| {
        let mut input = plan_input(&map);
        input.alive.retain(|node| !lost.contains(&node.0));
        input
    };
    let kind = MoveKind::Replica { partition: PartitionId(1), add: Some(NodeId(4)), remove: Some(NodeId(2)) };
    let open = [open_move(kind, MoveState::Running)];
    let replace = Goal::Replace(NodeId(3), None);
    // Of the future replicas 1, 4 and 3, two respond.
    let planned = plan_behind(&open, map.clone(), &replace, &without(&[2, 3])).unwrap();
    assert_eq!((planned.without_quorum, planned.moves.len()), (1, 0), "{planned:?}");
    assert!(
        planned.check_possible(&replace).unwrap_err().to_string().contains("1 replica of node 3 cannot move")
    );
    // Of the future replicas, only node 1 responds.
    let planned = plan_behind(&open, map.clone(), &replace, &without(&[3, 4])).unwrap();
    assert_eq!((planned.without_quorum, planned.moves.len()), (0, 1), "{planned:?}");
}

#[test]
fn drained_node_gives_up_queued_additions() {
    let drain = |nodes: u64, state, is_alive: bool| {
        let map = Arc::new(map(nodes, &[&[1, 2]]));
        let mut input = plan_input(&map);
        if !is_alive {
            input.alive.remove(&NodeId(3));
        }
        let kind = MoveKind::Replica { partition: PartitionId(1), add: Some(NodeId(3)), remove: None };
        let open = [open_move(kind, state)];
        let planned = plan_behind(&open, map, &Goal::Drain(NodeId(3)), &input).unwrap();
        (planned.impossible_moves, planned.moves.len(), planned.without_target)
    };
    assert_eq!(drain(4, MoveState::Queued, true), (vec![7], 0, 0), "node 4 receives the replica");
    assert_eq!(drain(4, MoveState::Running, true), (vec![], 1, 0), "the replica moves when it is complete");
    assert_eq!(drain(4, MoveState::Running, false), (vec![7], 0, 0), "the replica is never complete");
    assert_eq!(drain(3, MoveState::Queued, true), (vec![], 0, 1), "no other node can receive the replica");
}
