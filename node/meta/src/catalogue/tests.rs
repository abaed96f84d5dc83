use flotilla_model::ids::PartitionId;
use flotilla_model::placement::{NodeKind, NodeState};
use flotilla_model::schema::{FieldType, Strategy};

use super::moves::{MoveKind, MoveState};
use super::replacements::ReplacementPhase;
use super::*;
use crate::plan;

fn node(n: u128) -> Node {
    Node::new(NodeId(0), Uuid::from_u128(n), format!("h{n}:1"))
}

fn with_nodes(count: u128) -> Catalogue {
    let mut catalogue = Catalogue::default();
    for n in 1..=count {
        assert_eq!(catalogue.add_node(node(n)), Ok(Outcome::Node(NodeId(n as u64))));
    }
    catalogue
}

fn spec(name: &str) -> CollectionSpec {
    CollectionSpec { name: name.into(), partitions: 3, replication_factor: 1, ..Default::default() }
}

fn new_field(kind: FieldType) -> CollectionChange {
    CollectionChange { add_fields: [("f".to_owned(), kind)].into(), ..Default::default() }
}

fn all_nodes(catalogue: &Catalogue) -> Vec<NodeId> {
    catalogue.map.nodes.iter().map(|node| node.id).collect()
}

fn create(catalogue: &mut Catalogue, spec: CollectionSpec) -> CollectionPlacement {
    let alive = all_nodes(catalogue);
    match catalogue.create(Uuid::from_u128(7), spec, &alive, None).unwrap() {
        Outcome::Placement(placement) => placement,
        other => panic!("{other:?}"),
    }
}

fn error_of(outcome: Result<Outcome, ChangeError>) -> String {
    ApiError::from(outcome.unwrap_err()).to_string()
}

#[test]
fn partition_ids_are_never_reused() {
    let mut catalogue = with_nodes(1);
    let first = create(&mut catalogue, spec("a"));
    assert_eq!(first.partitions.iter().map(|p| p.id.0).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(first.epoch, Epoch(2));
    catalogue.delete("a").unwrap();
    let again = create(&mut catalogue, spec("a"));
    assert_eq!(again.partitions[0].id, PartitionId(4));
    assert_eq!(again.epoch, Epoch(4));
    assert!(again.partitions.iter().all(|p| p.replicas == [NodeId(1)]));
}

#[test]
fn rejected_changes_have_no_effect() {
    let mut catalogue = with_nodes(1);
    create(&mut catalogue, spec("a"));
    // Each entry of the present layout activates its command set, whatever its outcome.
    catalogue.command_set = COMMAND_SET_MIN;
    let before = catalogue.clone();
    let error_of = |catalogue: &mut Catalogue, change: Change| {
        let reply = catalogue.apply(&change.encode());
        decode_outcome(&reply).unwrap().expect_err("refused")
    };
    let again = Change::Create { id: Uuid::nil(), spec: spec("a"), alive: vec![NodeId(1)], owner: None };
    assert_eq!(error_of(&mut catalogue, again), ApiError::AlreadyExists("collection", "a".into()));
    let delete = Change::Delete { name: "b".into() };
    assert_eq!(error_of(&mut catalogue, delete), ApiError::NotFound("collection", "b".into()));
    let update = Change::Update {
        name: "a".into(),
        change: CollectionChange { ef_search: [("v".to_owned(), 9)].into(), ..Default::default() },
    };
    assert!(error_of(&mut catalogue, update).to_string().contains("ef_search[v]"));
    let three = CollectionSpec { replication_factor: 3, ..spec("b") };
    let three = Change::Create { id: Uuid::nil(), spec: three, alive: vec![NodeId(1)], owner: None };
    assert!(error_of(&mut catalogue, three).to_string().contains("3 requested, 1 available"));
    assert_eq!(catalogue, before);
}

#[test]
fn declared_field_type_cannot_change() {
    let mut catalogue = with_nodes(1);
    create(&mut catalogue, spec("a"));
    catalogue.update("a", new_field(FieldType::Integer)).unwrap();
    catalogue.update("a", new_field(FieldType::Integer)).unwrap();
    let message = error_of(catalogue.update("a", new_field(FieldType::Bool)));
    assert!(message.contains("declared as integer and cannot become bool"));
}

#[test]
fn removed_nodes_cannot_rejoin() {
    let mut catalogue = with_nodes(3);
    let epoch = catalogue.map.epoch;
    let known = Node { id: NodeId(2), ..node(2) };
    assert_eq!(catalogue.add_node(known), Ok(Outcome::Node(NodeId(2))));
    assert_eq!(catalogue.map.epoch, epoch, "no change, so no new epoch");
    let moved = Node { address: "elsewhere:1".into(), ..node(2) };
    catalogue.add_node(moved).unwrap();
    assert_eq!(catalogue.map.node(NodeId(2)).unwrap().address, "elsewhere:1");
    assert!(error_of(catalogue.add_node(Node { id: NodeId(3), ..node(2) })).contains("belongs to node 2"));
    assert!(error_of(catalogue.add_node(Node { id: NodeId(3), ..node(9) })).contains("another data folder"));
    catalogue.remove_node(NodeId(3)).unwrap();
    assert!(error_of(catalogue.add_node(node(3))).contains("has left the cluster"));
    assert_eq!(catalogue.add_node(node(4)), Ok(Outcome::Node(NodeId(4))), "ids are never reused");
    let ordinal = |n, ordinal| Node { ordinal: Some(ordinal), ..node(n) };
    catalogue.add_node(ordinal(5, 0)).unwrap();
    assert!(error_of(catalogue.add_node(ordinal(6, 0))).contains("ordinal 0 belongs to node 5"));
}

#[test]
fn voter_of_the_meta_group_is_drained_before_its_removal() {
    let mut catalogue = with_nodes(3);
    catalogue.set_voters(vec![NodeId(1)]).unwrap();
    assert!(error_of(catalogue.remove_node(NodeId(1))).contains("run `flotilla ctl drain 1`, then retry"));
    catalogue.set_node_state(NodeId(1), NodeState::Draining).unwrap();
    assert!(error_of(catalogue.remove_node(NodeId(1))).contains("this ends within seconds"));
}

#[test]
fn replica_nodes_hold_a_learner_of_each_partition() {
    let mut catalogue = with_nodes(1);
    create(&mut catalogue, spec("a"));
    catalogue.add_node(Node { role: NodeKind::Replica, ..node(8) }).unwrap();
    let placement = create(&mut catalogue, spec("b"));
    let has_learner =
        |p: &flotilla_model::placement::Partition| p.learners == [NodeId(2)] && p.replicas == [NodeId(1)];
    assert!(placement.partitions.iter().all(has_learner));
    assert!(catalogue.map.partitions().all(|(_, p)| has_learner(p)));
    catalogue.remove_node(NodeId(2)).unwrap();
    assert!(catalogue.map.partitions().all(|(_, p)| p.learners.is_empty()));
}

#[test]
fn learner_rebuild_removes_and_adds() {
    let mut catalogue = with_nodes(1);
    catalogue.add_node(Node { role: NodeKind::Replica, ..node(8) }).unwrap();
    let placement = create(&mut catalogue, spec("a"));
    let collection = placement.id;
    let partition = placement.partitions[0].id;
    let learner = NodeId(2);
    let rebuild = |catalogue: &mut Catalogue| {
        let goal = plan::Goal::Rebuild(partition, learner);
        let planned = plan::plan(&catalogue.map, &goal, &plan::PlanInput::default()).unwrap();
        let before = catalogue.moves.all().count() as u64;
        catalogue.queue(catalogue.map.epoch, planned.moves).unwrap();
        (before + 1..=catalogue.moves.all().count() as u64).collect::<Vec<u64>>()
    };
    let learners = |catalogue: &Catalogue| catalogue.map.partition(partition).unwrap().1.learners.clone();
    let [removal, addition] = rebuild(&mut catalogue)[..] else { panic!("one removal and one addition") };
    let epoch = catalogue.map.collection_by_id(collection).unwrap().epoch;
    catalogue.start_move(removal).unwrap();
    assert!(learners(&catalogue).is_empty(), "no learner during the removal");
    assert!(catalogue.map.collection_by_id(collection).unwrap().epoch > epoch);
    catalogue.end_move(removal, None).unwrap();
    assert!(learners(&catalogue).is_empty());
    catalogue.start_move(addition).unwrap();
    catalogue.end_move(addition, None).unwrap();
    assert_eq!((learners(&catalogue), voters(&catalogue, partition)), (vec![learner], vec![NodeId(1)]));
    let [removal, addition] = rebuild(&mut catalogue)[..] else { panic!("one removal and one addition") };
    catalogue.start_move(removal).unwrap();
    catalogue.end_move(removal, Some("cancelled".into())).unwrap();
    assert_eq!(learners(&catalogue), [learner], "it stays");
    catalogue.start_move(addition).unwrap();
    assert_eq!(learners(&catalogue), [learner], "once");
}

fn voters(catalogue: &Catalogue, partition: PartitionId) -> Vec<NodeId> {
    catalogue.map.partition(partition).unwrap().1.replicas.clone()
}

/// Returns the desired voters of the meta group. Node 1 leads it.
fn meta_voters(catalogue: &Catalogue, present: &[u64], dead: &[u64]) -> Vec<u64> {
    let present = present.iter().copied().map(NodeId).collect();
    let desired = catalogue.desired_meta_group(&present, NodeId(1), |node| !dead.contains(&node.0));
    let nodes = desired.replicas.len() + desired.learners.len();
    assert_eq!(nodes, catalogue.map.nodes.len(), "every node has a replica: {desired:?}");
    desired.replicas.iter().map(|node| node.0).collect()
}

#[test]
fn meta_group_replaces_unreachable_voters() {
    let mut catalogue = with_nodes(2);
    assert_eq!(meta_voters(&catalogue, &[1], &[]), [1]);
    catalogue.add_node(node(3)).unwrap();
    assert_eq!(meta_voters(&catalogue, &[1], &[3]), [1], "an unreachable node cannot become a voter");
    catalogue.add_node(node(4)).unwrap();
    assert_eq!(meta_voters(&catalogue, &[1], &[]), [1, 2, 3]);
    assert_eq!(meta_voters(&catalogue, &[1, 2, 3], &[2]), [1, 3, 4]);
    assert_eq!(meta_voters(&catalogue, &[1, 2, 3], &[2, 4]), [1, 2, 3], "no other node can replace it");
    catalogue.set_node_state(NodeId(1), NodeState::Draining).unwrap();
    assert_eq!(meta_voters(&catalogue, &[1, 2, 3], &[]), [2, 3, 4]);
}

#[test]
fn meta_group_has_its_voters_in_different_zones() {
    let mut catalogue = with_nodes(6);
    for (node, zone) in catalogue.map.nodes.iter_mut().zip(["a", "c", "c", "a", "b", "b"]) {
        node.zone = zone.to_owned();
    }
    assert_eq!(meta_voters(&catalogue, &[1], &[]), [1, 2, 5]);
    assert_eq!(meta_voters(&catalogue, &[1, 2, 3], &[]), [1, 2, 5], "the first three nodes are in two zones");
    assert_eq!(meta_voters(&catalogue, &[1, 3, 6], &[]), [1, 3, 6], "present voters stay");
    assert_eq!(meta_voters(&catalogue, &[1, 3, 6], &[6]), [1, 3, 5]);
    assert_eq!(meta_voters(&catalogue, &[1, 3, 6], &[5, 6]), [1, 2, 3], "a zone is lost");
}

#[test]
fn draining_node_votes_while_it_stores_replicas_and_no_other_node_can() {
    let mut catalogue = with_nodes(3);
    let spec = CollectionSpec { partitions: 1, replication_factor: 3, ..spec("a") };
    create(&mut catalogue, spec);
    catalogue.set_node_state(NodeId(2), NodeState::Draining).unwrap();
    assert_eq!(meta_voters(&catalogue, &[1, 2, 3], &[2]), [1, 2, 3]);
    assert_eq!(meta_voters(&catalogue, &[1], &[]), [1, 2, 3], "three running nodes have three voters");
    catalogue.add_node(node(4)).unwrap();
    assert_eq!(meta_voters(&catalogue, &[1, 2, 3], &[]), [1, 3, 4]);
    catalogue.map.nodes.pop();
    catalogue.map.collections = Default::default();
    assert_eq!(meta_voters(&catalogue, &[1, 2, 3], &[]), [1], "the node is empty");
}

fn replica_move(collection: CollectionId, add: Option<u64>, remove: Option<u64>) -> PlannedMove {
    let kind =
        MoveKind::Replica { partition: PartitionId(1), add: add.map(NodeId), remove: remove.map(NodeId) };
    PlannedMove { collection, kind, bytes: 0, reason: "test".into() }
}

#[test]
fn moves_of_a_partition_run_in_order() {
    let mut catalogue = with_nodes(3);
    let placement =
        create(&mut catalogue, CollectionSpec { partitions: 1, replication_factor: 2, ..spec("a") });
    assert_eq!(placement.partitions[0].replicas, [NodeId(1), NodeId(2)]);
    let epoch = catalogue.map.epoch;
    let moves =
        vec![replica_move(placement.id, Some(3), Some(1)), replica_move(placement.id, Some(1), Some(2))];
    assert!(error_of(catalogue.queue(Epoch(0), moves.clone())).contains("plan again"));
    assert_eq!(catalogue.queue(epoch, moves), Ok(Outcome::Moves(vec![1, 2])));
    let due = |c: &Catalogue| c.moves.startable().iter().map(|m| m.id).collect::<Vec<_>>();
    assert_eq!(due(&catalogue), [1]);
    catalogue.start_move(1).unwrap();
    assert!(due(&catalogue).is_empty());
    let partition = catalogue.map.partition(PartitionId(1)).unwrap().1.clone();
    assert_eq!(partition.target_replicas(), [NodeId(3), NodeId(2)]);
    assert_eq!(partition.replica_nodes().collect::<Vec<_>>(), [NodeId(1), NodeId(2), NodeId(3)]);
    catalogue.end_move(1, None).unwrap();
    catalogue.end_move(1, None).unwrap();
    assert_eq!(catalogue.map.partition(PartitionId(1)).unwrap().1.replicas, [NodeId(3), NodeId(2)]);
    assert_eq!(due(&catalogue), [2]);
    catalogue.control(MoveControl::Pause).unwrap();
    assert!(due(&catalogue).is_empty());
    catalogue.control(MoveControl::Resume).unwrap();
    catalogue.start_move(2).unwrap();
    catalogue.control(MoveControl::Abort(Some(2))).unwrap();
    let partition = catalogue.map.partition(PartitionId(1)).unwrap().1.clone();
    assert_eq!((partition.replicas, partition.change), (vec![NodeId(3), NodeId(2)], None));
    assert!(catalogue.end_move(2, None).is_err(), "too late");
    assert!(catalogue.control(MoveControl::Abort(Some(1))).is_err());
}

#[test]
fn node_drains_only_if_its_moves_are_queued() {
    let mut catalogue = with_nodes(3);
    let placement = create(&mut catalogue, CollectionSpec { partitions: 1, ..spec("a") });
    let drain = |catalogue: &mut Catalogue, node, epoch| {
        let moves = vec![replica_move(placement.id, Some(3), Some(1))];
        catalogue.apply_change(Change::Drain { node: NodeId(node), epoch, moves })
    };
    let before = catalogue.clone();
    assert!(error_of(drain(&mut catalogue, 1, Epoch(0))).contains("plan again"));
    let epoch = catalogue.map.epoch;
    assert_eq!(drain(&mut catalogue, 9, epoch), Err(ChangeError::NoNode(9)));
    assert_eq!(catalogue, before);
    assert_eq!(drain(&mut catalogue, 1, epoch), Ok(Outcome::Moves(vec![1])));
    assert_eq!(catalogue.map.node(NodeId(1)).unwrap().state, NodeState::Draining);
    let empty = Change::Drain { node: NodeId(2), epoch: catalogue.map.epoch, moves: Vec::new() };
    assert_eq!(catalogue.apply_change(empty), Ok(Outcome::Moves(Vec::new())));
    assert_eq!(catalogue.map.node(NodeId(2)).unwrap().state, NodeState::Draining);
}

#[test]
fn impossible_move_fails_at_start() {
    let mut catalogue = with_nodes(2);
    let placement = create(&mut catalogue, CollectionSpec { partitions: 1, ..spec("a") });
    let moves = vec![replica_move(placement.id, None, Some(1)), replica_move(placement.id, Some(9), Some(1))];
    catalogue.queue(catalogue.map.epoch, moves).unwrap();
    for id in [1, 2] {
        catalogue.start_move(id).unwrap();
        assert_eq!(catalogue.moves.get(id).unwrap().state, MoveState::Failed);
    }
    assert_eq!(catalogue.map.partition(PartitionId(1)).unwrap().1.change, None);
}

#[test]
fn drained_node_gets_no_additional_replica() {
    let mut catalogue = with_nodes(2);
    let placement = create(&mut catalogue, CollectionSpec { partitions: 1, ..spec("a") });
    catalogue.queue(catalogue.map.epoch, vec![replica_move(placement.id, Some(2), None)]).unwrap();
    catalogue.drain(NodeId(2), catalogue.map.epoch, Vec::new()).unwrap();
    catalogue.start_move(1).unwrap();
    assert_eq!(catalogue.moves.get(1).map(|m| m.state), Some(MoveState::Failed));
    assert_eq!(catalogue.map.partition(PartitionId(1)).unwrap().1.change, None);
}

#[test]
fn slots_change_owner_when_their_move_ends() {
    let mut catalogue = with_nodes(1);
    let placement = create(&mut catalogue, CollectionSpec { partitions: 1, ..spec("a") });
    let grown = match catalogue.grow("a", 2, &[NodeId(1)], Vec::new()).unwrap() {
        Outcome::Placement(grown) => grown,
        other => panic!("{other:?}"),
    };
    assert_eq!((grown.partitions.len(), grown.spec.partitions), (2, 2));
    assert!(grown.slots.iter().all(|owner| *owner == 0));
    let kind =
        MoveKind::Slots { from: grown.partitions[0].id, to: grown.partitions[1].id, slots: vec![3, 9] };
    let new = PlannedMove { collection: placement.id, kind, bytes: 0, reason: "grow".into() };
    catalogue.queue(catalogue.map.epoch, vec![new]).unwrap();
    catalogue.start_move(1).unwrap();
    assert_eq!(catalogue.map.collection("a").unwrap().slot_move.as_ref().unwrap().slots, [3, 9]);
    catalogue.end_move(1, None).unwrap();
    let after = catalogue.map.collection("a").unwrap();
    assert_eq!(after.slot_move, None);
    assert_eq!(
        after.slots.iter().enumerate().filter(|(_, o)| **o == 1).map(|(n, _)| n).collect::<Vec<_>>(),
        [3, 9]
    );
}

#[test]
fn growth_keeps_keys_of_a_shard_key_together() {
    let mut catalogue = with_nodes(1);
    let strategy = Strategy::ShardKey { delimiter: b'/' };
    create(&mut catalogue, CollectionSpec { partitions: 2, strategy, ..spec("a") });
    let check_colocated = |placement: &CollectionPlacement| {
        for file in 0..200 {
            let owner = |key: String| placement.partition_of(&key.into()).unwrap().id;
            let area = placement.owned_keys(owner(format!("file-{file}")));
            let may_own = |n: &usize| placement.may_own_prefix(*n, &format!("file-{file}/0"));
            let ordinals: Vec<usize> = (0..placement.partitions.len()).filter(may_own).collect();
            assert_eq!(ordinals.len(), 1, "{ordinals:?}");
            assert_eq!(placement.partitions[ordinals[0]].id, owner(format!("file-{file}")));
            for key in [format!("file-{file}/000000"), format!("file-{file}/000001/x")] {
                assert_eq!(owner(key.clone()), owner(format!("file-{file}")));
                assert!(area.contains(&flotilla_model::record::Key::Text(key).to_bytes()));
            }
        }
    };
    check_colocated(catalogue.map.collection("a").unwrap());
    catalogue.grow("a", 5, &[NodeId(1)], Vec::new()).unwrap();
    let moves = plan::slot_moves(catalogue.map.collection("a").unwrap());
    assert!(moves.iter().map(|(_, _, slots)| slots.len()).sum::<usize>() > 500, "{moves:?}");
    for (id, (from, to, slots)) in (1..).zip(moves) {
        let placement = catalogue.map.collection("a").unwrap().clone();
        let partition_id = |ordinal: u16| placement.partitions[usize::from(ordinal)].id;
        let kind = MoveKind::Slots { from: partition_id(from), to: partition_id(to), slots };
        let new = PlannedMove { collection: placement.id, kind, bytes: 0, reason: "grow".into() };
        catalogue.queue(catalogue.map.epoch, vec![new]).unwrap();
        catalogue.start_move(id).unwrap();
        let moving = catalogue.map.collection("a").unwrap().moving_keys();
        assert!(
            moving.is_subset(&placement.owned_keys(partition_id(from)))
                && !moving.overlaps(&placement.owned_keys(partition_id(to)))
        );
        catalogue.end_move(id, None).unwrap();
        check_colocated(catalogue.map.collection("a").unwrap());
    }
    let grown = catalogue.map.collection("a").unwrap();
    assert_eq!(grown.slots, flotilla_model::placement::ring_slots(5));
}

#[test]
fn split_ranges_keep_their_partition() {
    let mut catalogue = with_nodes(1);
    let strategy = Strategy::Range { splits: vec!["m".into()] };
    create(&mut catalogue, CollectionSpec { partitions: 2, strategy, ..spec("a") });
    catalogue.grow("a", 3, &[NodeId(1)], vec!["f".into(), "m".into()]).unwrap();
    let after = catalogue.map.collection("a").unwrap();
    assert_eq!(after.spec.strategy, Strategy::Range { splits: vec!["f".into(), "m".into()] });
    assert_eq!(*after.slots, [0, 0, 1]);
    assert_eq!(after.partition_of(&"a".into()).unwrap().id, after.partition_of(&"g".into()).unwrap().id);
}

fn open(n: u64) -> ReplacementPhase {
    ReplacementPhase::Open { now_ms: 1, request: (0, n) }
}

fn commit(settled: u64) -> ReplacementPhase {
    ReplacementPhase::Commit { settled, content_hash: 5 }
}

/// Returns the epoch, and the generation of the committed replacement or 0.
fn replaced(outcome: Result<Outcome, ChangeError>) -> (u64, u64) {
    match outcome.unwrap() {
        Outcome::Replaced { epoch, committed } => (epoch.0, committed.map_or(0, |c| c.generation)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn replacement_ends_by_commit_close_or_layout_change() {
    let mut catalogue = with_nodes(1);
    let placement = create(&mut catalogue, spec("a"));
    let collection = placement.id;
    let epoch = placement.epoch.0;
    assert_eq!(replaced(catalogue.replace(collection, (1, 1), open(1))), (epoch + 1, 0));
    assert_eq!(
        replaced(catalogue.replace(collection, (1, 1), open(1))),
        (epoch + 1, 0),
        "opening twice has no effect"
    );
    assert_eq!(
        catalogue.map.collections.first().unwrap().epoch.0,
        epoch,
        "opening does not change the epoch"
    );
    assert_eq!(replaced(catalogue.replace(collection, (1, 1), commit(0))), (epoch + 2, 1));
    assert_eq!(catalogue.map.collections.first().unwrap().epoch.0, epoch + 2, "the commit changes the epoch");
    for phase in [commit(0), open(1), ReplacementPhase::Close] {
        assert_eq!(replaced(catalogue.replace(collection, (1, 1), phase)), (epoch + 2, 1), "{phase:?}");
    }
    replaced(catalogue.replace(collection, (1, 2), open(2)));
    replaced(catalogue.replace(collection, (1, 2), ReplacementPhase::Close));
    assert!(error_of(catalogue.replace(collection, (1, 2), commit(0))).contains("was cancelled"));
    replaced(catalogue.replace(collection, (1, 3), open(3)));
    catalogue.update("a", new_field(FieldType::Bool)).unwrap();
    assert!(error_of(catalogue.replace(collection, (1, 3), commit(0))).contains("was cancelled"));
    assert!(matches!(
        catalogue.replace(Uuid::from_u128(99), (1, 3), open(3)),
        Err(ChangeError::NoCollection(_))
    ));
}

#[test]
fn replacements_open_only_while_no_slots_move() {
    let mut catalogue = with_nodes(1);
    let collection = create(&mut catalogue, CollectionSpec { partitions: 1, ..spec("a") }).id;
    replaced(catalogue.replace(collection, (1, 1), open(1)));
    catalogue.grow("a", 2, &[NodeId(1)], Vec::new()).unwrap();
    let partitions = &catalogue.map.collections.first().unwrap().partitions;
    let kind = MoveKind::Slots { from: partitions[0].id, to: partitions[1].id, slots: vec![3] };
    let new = PlannedMove { collection, kind, bytes: 0, reason: "grow".into() };
    catalogue.queue(catalogue.map.epoch, vec![new]).unwrap();
    catalogue.start_move(1).unwrap();
    assert!(
        error_of(catalogue.replace(collection, (1, 2), open(2)))
            .contains("slots of the collection are moving")
    );
    assert_eq!(replaced(catalogue.replace(collection, (1, 1), commit(0))).1, 1, "it began before the move");
    assert_eq!(replaced(catalogue.replace(collection, (1, 3), open(1))).1, 1, "its request is committed");
    catalogue.end_move(1, None).unwrap();
    assert_eq!(replaced(catalogue.replace(collection, (1, 2), open(2))).1, 0);
}

#[test]
fn only_the_newest_attempt_of_a_request_is_committed() {
    let mut catalogue = with_nodes(1);
    let collection = create(&mut catalogue, spec("a")).id;
    for attempt in [(1, 1), (2, 1)] {
        assert_eq!(replaced(catalogue.replace(collection, attempt, open(1))).1, 0);
    }
    replaced(catalogue.replace(collection, (3, 1), open(2)));
    assert!(error_of(catalogue.replace(collection, (1, 1), commit(0))).contains("was cancelled"));
    assert_eq!(replaced(catalogue.replace(collection, (2, 1), commit(0))).1, 1);
    assert_eq!(
        replaced(catalogue.replace(collection, (3, 1), commit(0))).1,
        2,
        "it belongs to another request"
    );
    let expected = CommittedReplacement { generation: 1, id: (2, 1), request: (0, 1), content_hash: 5 };
    match catalogue.replace(collection, (4, 1), open(1)).unwrap() {
        Outcome::Replaced { committed, .. } => assert_eq!(committed, Some(expected)),
        other => panic!("{other:?}"),
    }
    assert!(catalogue.map.collections.first().unwrap().replacements.open.is_empty());
}

#[test]
fn unapplied_replacements_are_kept() {
    use flotilla_model::limits::{REPLACES_KEPT_MAX, REPLACES_OPEN_MAX};
    let mut catalogue = with_nodes(1);
    let collection = create(&mut catalogue, spec("a")).id;
    let kept = REPLACES_KEPT_MAX as u64;
    for n in 1..=kept + 1 {
        catalogue.replace(collection, (1, n), open(n)).unwrap();
        let committed = catalogue.replace(collection, (1, n), commit(0));
        assert_eq!(committed.is_ok(), n <= kept, "{n}");
    }
    catalogue.replace(collection, (1, kept + 1), commit(1)).unwrap();
    let replacements = &catalogue.map.collections.first().unwrap().replacements;
    assert_eq!((replacements.generation, replacements.committed.len() as u64), (kept + 1, kept));
    let generation_of = |id| replacements.committed_by_id(id).map(|committed| committed.generation);
    assert_eq!((generation_of((1, 1)), generation_of((1, 2))), (None, Some(2)));
    let count = REPLACES_OPEN_MAX as u64;
    let open_at = |now_ms, n| ReplacementPhase::Open { now_ms, request: (2, n) };
    for n in 0..=count {
        let opened = catalogue.replace(collection, (2, n), open_at(1_000, n));
        assert_eq!(opened.is_ok(), n < count, "{n}");
    }
    // An old open replacement is dropped for a new one.
    catalogue.replace(collection, (2, count), open_at(3_601_000, count)).unwrap();
    let opened = &catalogue.map.collections.first().unwrap().replacements.open;
    assert_eq!(opened.iter().map(|open| open.id).collect::<Vec<_>>(), [(2, count)]);
}
