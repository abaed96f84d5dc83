use flotilla_meta::catalogue::Catalogue;
use flotilla_model::ids::{Epoch, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Node, NodeState, ReplicaChange};
use flotilla_model::schema::CollectionSpec;

use super::*;

fn nodes<C: FromIterator<NodeId>>(ids: &[u64]) -> C {
    ids.iter().copied().map(NodeId).collect()
}

fn partition(replicas: &[u64], add: Option<u64>, remove: Option<u64>) -> Partition {
    let mut partition = Partition::new(PartitionId(1), nodes(replicas));
    if add.is_some() || remove.is_some() {
        partition.change = Some(ReplicaChange { id: 9, add: add.map(NodeId), remove: remove.map(NodeId) });
    }
    partition
}

fn members(voters: &[u64], learners: &[u64]) -> Members {
    Members {
        configurations: vec![nodes(voters)],
        learners: nodes(learners),
        is_committed: true,
        ..Members::default()
    }
}

fn set_voters(voters: &[u64]) -> MembershipStep {
    MembershipStep::SetVoters(nodes(voters))
}

/// Returns the next step of the leader on node 1. All other nodes have this lag.
fn next(partition: &Partition, members: &Members, lag: u64, unreachable: &[u64]) -> MembershipStep {
    let is_responsive = |node: NodeId| !unreachable.contains(&node.0);
    let lag_of = |_: NodeId| Some(lag);
    let observation = GroupObservation { node: NodeId(1), lag_of: &lag_of, is_responsive: &is_responsive };
    next_step(partition, members, &observation)
}

#[test]
fn replica_moves_when_the_new_one_is_up_to_date() {
    let moving = partition(&[1, 2, 3], Some(4), Some(3));
    assert_eq!(next(&moving, &members(&[1, 2, 3], &[]), 0, &[]), MembershipStep::AddLearner(NodeId(4)));
    let learning = members(&[1, 2, 3], &[4]);
    assert!(matches!(next(&moving, &learning, 500, &[]), MembershipStep::Wait(_)));
    assert!(matches!(next(&moving, &learning, 0, &[4]), MembershipStep::Wait(_)));
    assert_eq!(next(&moving, &learning, 5, &[]), set_voters(&[1, 2, 4]));
    assert_eq!(next(&moving, &learning, 5, &[3]), set_voters(&[1, 2, 4]), "the dead node loses its vote");
    assert_eq!(next(&moving, &members(&[1, 2, 4], &[]), 5, &[]), MembershipStep::UpToDate);
}

#[test]
fn new_learner_is_not_reported_as_unreachable() {
    let observation = GroupObservation { node: NodeId(1), lag_of: &|_| None, is_responsive: &|_| false };
    let moving = partition(&[1, 2, 3], Some(4), Some(3));
    assert_eq!(
        next_step(&moving, &members(&[1, 2, 3], &[4]), &observation),
        MembershipStep::Wait("waits for the first response of node 4".into())
    );
}

#[test]
fn removed_leader_transfers_leadership_first() {
    let moving = partition(&[1, 2, 3], Some(4), Some(1));
    assert_eq!(next(&moving, &members(&[1, 2, 3], &[4]), 5, &[]), set_voters(&[1, 2, 3, 4]));
    let extended = members(&[1, 2, 3, 4], &[]);
    assert_eq!(next(&moving, &extended, 5, &[]), MembershipStep::TransferLeadership(NodeId(4)));
    assert_eq!(next(&moving, &extended, 5, &[4]), MembershipStep::TransferLeadership(NodeId(2)));
    assert_eq!(next(&partition(&[1], Some(2), Some(1)), &members(&[1], &[2]), 5, &[]), set_voters(&[1, 2]));
}

#[test]
fn voters_change_only_with_a_quorum_before_and_after() {
    let waits = |partition: &Partition, members: &Members, unreachable: &[u64]| {
        matches!(next(partition, members, 5, unreachable), MembershipStep::Wait(_))
    };
    let replacing = partition(&[1, 2, 3], Some(4), Some(3));
    assert!(waits(&replacing, &members(&[1, 2, 3, 4], &[]), &[2, 3]), "no quorum of the present voters");
    let shrinking = partition(&[1, 2, 3], None, Some(2));
    assert!(waits(&shrinking, &members(&[1, 2, 3], &[]), &[3]), "no quorum of the new voters");
    assert_eq!(next(&shrinking, &members(&[1, 2, 3], &[]), 5, &[2]), set_voters(&[1, 3]));
    let growing = partition(&[1], Some(2), None);
    assert!(waits(&growing, &members(&[1], &[2]), &[2]), "two voters need both nodes");
}

#[test]
fn an_aborted_move_is_undone() {
    let aborted = partition(&[1, 2, 3], None, None);
    let remove = |node| MembershipStep::RemoveLearner(NodeId(node));
    let transfer = |node| MembershipStep::TransferLeadership(NodeId(node));
    assert_eq!(next(&aborted, &members(&[1, 2, 3], &[4]), 5, &[]), remove(4));
    assert_eq!(next(&aborted, &members(&[1, 2, 3, 4], &[]), 5, &[]), set_voters(&[1, 2, 3]));
    assert_eq!(next(&aborted, &members(&[1, 2, 4], &[]), 5, &[]), MembershipStep::AddLearner(NodeId(3)));
    let elsewhere = partition(&[2, 3, 4], None, None);
    assert_eq!(next(&elsewhere, &members(&[1, 2, 3], &[]), 5, &[2]), transfer(3));
    assert_eq!(
        next(&elsewhere, &members(&[1, 2, 3], &[]), 5, &[2, 3]),
        MembershipStep::AddLearner(NodeId(4))
    );
    let settled = members(&[2, 3, 4], &[1]);
    assert_eq!(next(&elsewhere, &settled, 5, &[2]), transfer(3), "it still leads");
    assert!(matches!(next(&elsewhere, &settled, 5, &[2, 3, 4]), MembershipStep::Wait(_)));
}

#[test]
fn joint_membership_ends_with_a_configuration_that_has_a_quorum() {
    let joint = Members { configurations: vec![nodes(&[1, 2, 3]), nodes(&[1, 2, 4])], ..members(&[], &[]) };
    let moving = partition(&[1, 2, 3], Some(4), Some(3));
    assert_eq!(next(&moving, &joint, 5, &[]), set_voters(&[1, 2, 4]));
    assert_eq!(next(&partition(&[1, 2, 3], None, None), &joint, 5, &[]), set_voters(&[1, 2, 3]), "aborted");
    assert_eq!(next(&moving, &joint, 5, &[2, 4]), set_voters(&[1, 2, 3]));
    assert!(matches!(next(&moving, &joint, 5, &[2, 3, 4]), MembershipStep::Wait(_)));
}

#[test]
fn learners_follow_the_map() {
    let mut with_learner = partition(&[1], None, None);
    with_learner.learners = vec![NodeId(7)];
    assert_eq!(next(&with_learner, &members(&[1], &[]), 0, &[]), MembershipStep::AddLearner(NodeId(7)));
    assert_eq!(
        next(&with_learner, &members(&[1], &[7, 8]), 0, &[]),
        MembershipStep::RemoveLearner(NodeId(8))
    );
    assert_eq!(next(&with_learner, &members(&[1], &[7]), 0, &[]), MembershipStep::UpToDate);
}

/// Number of nodes in [`MetaGroupModel`].
const NODES: u64 = 4;

/// The meta group of a small cluster. The first three nodes are its voters at first.
struct MetaGroupModel {
    catalogue: Catalogue,
    members: Members,
    leader: NodeId,
    stopped: BTreeSet<NodeId>,
}

impl MetaGroupModel {
    fn new(draining: &BTreeSet<NodeId>, with_replicas: &BTreeSet<NodeId>) -> MetaGroupModel {
        let mut catalogue = Catalogue::default();
        let node = |id: u64| {
            let mut node = Node::new(NodeId(id), uuid::Uuid::from_u128(id.into()), "h:1");
            node.state = if draining.contains(&node.id) { NodeState::Draining } else { NodeState::Active };
            node
        };
        catalogue.map.nodes = (1..=NODES).map(node).collect();
        let placement = CollectionPlacement {
            id: uuid::Uuid::nil(),
            spec: CollectionSpec::default(),
            epoch: Epoch(1),
            partitions: vec![Partition::new(PartitionId(1), with_replicas.iter().copied().collect())],
            slots: Vec::new().into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        catalogue.map.collections.insert(placement);
        let stopped = BTreeSet::new();
        MetaGroupModel { catalogue, members: members(&[1, 2, 3], &[4]), leader: NodeId(1), stopped }
    }

    fn has_quorum(&self, voters: &BTreeSet<NodeId>) -> bool {
        voters.difference(&self.stopped).count() * 2 > voters.len()
    }

    /// Stops these nodes. Returns false if the group has lost its quorum.
    fn stop(&mut self, nodes: &BTreeSet<NodeId>) -> bool {
        self.stopped.extend(nodes);
        let voters = self.members.voters();
        if self.stopped.contains(&self.leader)
            && let Some(next) = voters.difference(&self.stopped).next()
        {
            self.leader = *next;
        }
        self.has_quorum(&voters)
    }

    /// Performs all steps that are possible now. `are_lost` is whether the stopped nodes have been silent for
    /// so long that others replace them. Returns the last decision.
    fn reconcile(&mut self, are_lost: bool) -> MembershipStep {
        for _ in 0..20 {
            let is_responsive = |node: NodeId| !self.stopped.contains(&node);
            let is_alive = |node: NodeId| !are_lost || is_responsive(node);
            let target = self.catalogue.desired_meta_group(&self.members.voters(), self.leader, is_alive);
            let lag_of = |_: NodeId| Some(0);
            let observation =
                GroupObservation { node: self.leader, lag_of: &lag_of, is_responsive: &is_responsive };
            let step = next_step(&target, &self.members, &observation);
            match step {
                MembershipStep::UpToDate | MembershipStep::Wait(_) => return step,
                MembershipStep::AddLearner(node) => self.members.learners.extend([node]),
                MembershipStep::RemoveLearner(node) => self.members.learners.retain(|other| *other != node),
                MembershipStep::TransferLeadership(node) => self.leader = node,
                MembershipStep::SetVoters(voters) => {
                    let present = self.members.voters();
                    let can_commit = self.has_quorum(&present) && self.has_quorum(&voters);
                    assert!(can_commit, "{present:?} -> {voters:?} without {:?}", self.stopped);
                    self.members.learners = &(&self.members.learners | &present) - &voters;
                    self.members.configurations = vec![voters];
                }
            }
        }
        panic!("the members never settle: {:?}", self.members)
    }
}

/// Returns all sets of nodes.
fn subsets() -> impl Iterator<Item = BTreeSet<NodeId>> {
    (0..1_u64 << NODES).map(|bits| (1..=NODES).filter(|id| bits >> (id - 1) & 1 == 1).map(NodeId).collect())
}

/// Stops, drains and replaces nodes in all combinations: a meta group with a quorum keeps it, and accepts
/// changes.
#[test]
fn meta_group_never_gives_up_its_quorum() {
    for (draining, with_replicas) in subsets().flat_map(|a| subsets().map(move |b| (a.clone(), b))) {
        for (first, second) in subsets().flat_map(|a| (0..=NODES).map(move |id| (a.clone(), [NodeId(id)]))) {
            let mut model = MetaGroupModel::new(&draining, &with_replicas);
            for stopped in [first, second.into()] {
                if !model.stop(&stopped) {
                    break;
                }
                model.reconcile(false);
                let last = model.reconcile(true);
                let voters = model.members.voters();
                assert!(model.has_quorum(&voters), "{voters:?} without {:?}", model.stopped);
                let is_active =
                    |id: u64| !draining.contains(&NodeId(id)) && !model.stopped.contains(&NodeId(id));
                if (1..=NODES).any(is_active) {
                    assert_eq!(last, MembershipStep::UpToDate, "{voters:?} without {:?}", model.stopped);
                    let empty: BTreeSet<NodeId> = &draining - &with_replicas;
                    assert!(voters.is_disjoint(&empty), "{voters:?} must not contain {empty:?}");
                }
            }
        }
    }
}
