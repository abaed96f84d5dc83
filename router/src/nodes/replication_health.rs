//! Decides whether the cluster is fully replicated, and whether a node may restart. Pure functions.
//!
//! Only nodes with votes count: the others cannot cost a group its quorum.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::{META_GROUP, NodeId, PartitionId};
use flotilla_model::placement::{PlacementMap, ReplicaLayout};
use flotilla_proto::shard;

/// Maximum number of problems in a report.
const PROBLEMS_MAX: usize = 100;

/// A reason why the cluster is not fully replicated.
struct Problem {
    /// The node with the problem, if a restart of that node cannot make it worse.
    node: Option<NodeId>,
    text: String,
}

/// The state of the replication according to one answer of each node.
pub(crate) struct ReplicationHealth {
    /// The nodes with votes that have answered.
    serving: BTreeSet<NodeId>,
    problems: Vec<Problem>,
    /// Number of replicas that lack entries of their leader, by node.
    pub replicas_behind: BTreeMap<NodeId, u64>,
    pub partitions_without_leader: Vec<u64>,
}

impl ReplicationHealth {
    /// Evaluates the answers. A node that is absent from `answers` does not respond.
    pub(crate) fn new(
        map: &PlacementMap,
        answers: &BTreeMap<NodeId, &shard::NodeResponse>,
    ) -> ReplicationHealth {
        let mut voters: BTreeSet<NodeId> = map.meta.iter().copied().collect();
        for (ReplicaLayout { partition, .. }, _) in map.collections.layouts() {
            voters.extend(
                partition.replicas.iter().copied().chain(partition.change.and_then(|change| change.add)),
            );
        }
        let mut replicas_behind = BTreeMap::new();
        for follower in answers.values().flat_map(|answer| &answer.followers) {
            *replicas_behind.entry(NodeId(follower.node)).or_default() += follower.replicas_behind;
        }
        let led: BTreeSet<u64> = answers.values().flat_map(|answer| &answer.leads).copied().collect();
        let partitions = partitions_needing_leader(map, answers).into_iter();
        let mut health = ReplicationHealth {
            serving: voters.iter().copied().filter(|node| answers.contains_key(node)).collect(),
            problems: Vec::new(),
            replicas_behind,
            partitions_without_leader: partitions.filter(|id| !led.contains(id)).collect(),
        };
        for node in voters {
            let text = health.node_problem(node, answers);
            health.problems.extend(text.map(|text| Problem { node: Some(node), text }));
        }
        if !led.contains(&META_GROUP.0) {
            health.add("the meta group has no leader".to_owned());
        }
        health.add_partition_problems(map);
        health
    }

    fn add(&mut self, text: String) {
        self.problems.push(Problem { node: None, text });
    }

    fn node_problem(&self, node: NodeId, answers: &BTreeMap<NodeId, &shard::NodeResponse>) -> Option<String> {
        if !answers.contains_key(&node) {
            return Some(format!("node {node} does not answer"));
        }
        if let Some(caller) = self.serving.iter().find(|caller| answers[caller].unreachable.contains(&node.0))
        {
            return Some(format!("node {caller} does not reach node {node}"));
        }
        let behind = self.replicas_behind.get(&node).filter(|replicas| **replicas > 0)?;
        Some(format!("replicas on node {node} are behind their leaders: {behind}"))
    }

    fn add_partition_problems(&mut self, map: &PlacementMap) {
        if let Some(first) = self.partitions_without_leader.first() {
            let count = self.partitions_without_leader.len();
            self.add(format!("partitions without a leader: {count}, such as partition {first}"));
        }
        let moving = map.count_partitions(|partition, _| partition.change.is_some());
        if moving > 0 {
            self.add(format!("partitions with a running move: {moving}"));
        }
        for (layout, _) in map.collections.layouts() {
            let factor = layout.replication_factor;
            let wanted = map.replicas_for_factor(factor);
            let present = layout.partition.replicas.len() as u32;
            if present < wanted {
                self.add(format!("a collection has {present} of {wanted} replicas"));
                break;
            }
            if factor > 0 && present > factor {
                self.add(format!("a collection still has more than {factor} replicas"));
                break;
            }
        }
    }

    /// Returns why the cluster is not fully replicated. Names no collection, because tenants may read the
    /// result.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.problems.iter().take(PROBLEMS_MAX).map(|problem| problem.text.clone()).collect()
    }

    /// Returns why `node` must not restart now. A node without votes, or one that does not answer, may always
    /// restart.
    pub(crate) fn stop_blocked_by(&self, node: NodeId) -> Option<String> {
        let problem = self.problems.iter().find(|problem| problem.node != Some(node))?;
        self.serving.contains(&node).then(|| problem.text.clone())
    }
}

/// Returns the partitions that are unavailable unless a node leads them. A closed partition elects its leader
/// with the next request, so it only needs a majority of its nodes.
fn partitions_needing_leader(
    map: &PlacementMap,
    answers: &BTreeMap<NodeId, &shard::NodeResponse>,
) -> BTreeSet<u64> {
    let has_closed = answers.values().any(|answer| answer.closed_replicas > 0);
    let without_majority = map.partitions_where(|partition, _| {
        let answering = partition.replicas.iter().filter(|node| answers.contains_key(node)).count();
        !has_closed || answering * 2 <= partition.replicas.len()
    });
    let reported = answers
        .values()
        .flat_map(|answer| &answer.leaderless)
        .filter_map(|id| map.partition(PartitionId(*id)));
    without_majority.chain(reported).map(|(_, partition)| partition.id.0).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_model::placement::{CollectionPlacement, Node, Partition, ReplicaChange};

    use super::*;

    /// Returns a cluster of four nodes. The first three vote in the meta group.
    fn map(partition: Partition) -> PlacementMap {
        let collection = CollectionPlacement {
            id: uuid::Uuid::nil(),
            spec: flotilla_model::schema::CollectionSpec { replication_factor: 3, ..Default::default() },
            epoch: Default::default(),
            partitions: vec![partition],
            slots: Vec::new().into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        PlacementMap {
            nodes: (1..=4).map(|id| Node::new(NodeId(id), uuid::Uuid::nil(), "host:1")).collect(),
            collections: [collection].into(),
            meta: (1..=3).map(NodeId).collect(),
            ..Default::default()
        }
    }

    fn partition(replicas: u64) -> Partition {
        Partition::new(PartitionId(7), (1..=replicas).map(NodeId).collect())
    }

    fn leader() -> shard::NodeResponse {
        shard::NodeResponse { leads: vec![0, 7], ..Default::default() }
    }

    /// Returns the problems, and the nodes that may restart, if node 1 and the `others` answer.
    fn evaluate(
        partition: Partition,
        first: &shard::NodeResponse,
        others: &[u64],
    ) -> (Vec<String>, Vec<u64>) {
        let follower = shard::NodeResponse::default();
        let answers =
            others.iter().map(|node| (NodeId(*node), &follower)).chain([(NodeId(1), first)]).collect();
        let health = ReplicationHealth::new(&map(partition), &answers);
        (health.problems(), (1..=4).filter(|node| health.stop_blocked_by(NodeId(*node)).is_none()).collect())
    }

    #[test]
    fn surplus_replica_is_a_problem() {
        let (problems, _) = evaluate(partition(4), &leader(), &[2, 3, 4]);
        assert_eq!(problems, ["a collection still has more than 3 replicas"]);
    }

    #[test]
    fn every_node_of_a_replicated_cluster_may_restart() {
        assert_eq!(
            evaluate(partition(3), &leader(), &[2, 3]),
            (vec![], vec![1, 2, 3, 4]),
            "node 4 has no vote"
        );
    }

    #[test]
    fn only_the_impaired_voter_may_restart() {
        let expected = |problem: &str| (vec![problem.to_owned()], vec![3, 4]);
        assert_eq!(evaluate(partition(3), &leader(), &[2, 4]), expected("node 3 does not answer"));
        let isolated = shard::NodeResponse { unreachable: vec![3], ..leader() };
        assert_eq!(evaluate(partition(3), &isolated, &[2, 3, 4]), expected("node 1 does not reach node 3"));
        let followers = vec![shard::Follower { node: 3, replicas_behind: 2 }];
        assert_eq!(
            evaluate(partition(3), &shard::NodeResponse { followers, ..leader() }, &[2, 3, 4]),
            expected("replicas on node 3 are behind their leaders: 2")
        );
    }

    #[test]
    fn no_voter_may_restart_while_a_group_is_incomplete() {
        let others = [2, 3, 4];
        assert_eq!(
            evaluate(partition(2), &leader(), &others),
            (vec!["a collection has 2 of 3 replicas".to_owned()], vec![4])
        );
        let (problems, may_restart) = evaluate(partition(3), &shard::NodeResponse::default(), &others);
        assert_eq!((problems.len(), may_restart), (2, vec![4]), "{problems:?}");
        let change = Some(ReplicaChange { id: 1, add: Some(NodeId(4)), remove: Some(NodeId(1)) });
        assert!(evaluate(Partition { change, ..partition(3) }, &leader(), &others).1.is_empty());
    }
}
