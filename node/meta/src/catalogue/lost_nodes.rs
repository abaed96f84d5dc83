//! Removes nodes that are lost for good, although they have replicas. The last step of
//! `flotilla ctl recover`.

use std::collections::BTreeSet;

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{Node, NodeKind, Partition, PlacementMap};
use flotilla_raft::forced_membership::has_quorum;

use super::moves::MoveControl;
use super::{Catalogue, ChangeError, Outcome, replica_placement};

/// Number of epochs that the removal skips. Routers and partitions can have epochs that only the lost nodes
/// had stored, and would ignore a map with a lower one.
pub const EPOCH_GAP: u64 = 1_000_000;

/// Whether the voters of a partition have a quorum without the nodes in `lost`, before and after its running
/// change.
pub fn keeps_quorum(partition: &Partition, lost: &BTreeSet<NodeId>) -> bool {
    has_quorum(&partition.replicas, lost) && has_quorum(&partition.target_replicas(), lost)
}

impl Catalogue {
    /// Whether the cluster has removed the node with this id.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed_nodes.values().any(|removed| *removed == node)
    }

    /// Removes the nodes and their replicas, and aborts all moves. Replaces each partition without a
    /// remaining replica with an empty one. Has no effect if the map contains none of the nodes.
    pub(super) fn remove_lost_nodes(&mut self, lost: &BTreeSet<NodeId>) -> Result<Outcome, ChangeError> {
        let (removed, survivors): (Vec<Node>, Vec<Node>) =
            self.map.nodes.iter().cloned().partition(|node| lost.contains(&node.id));
        if removed.is_empty() {
            return Ok(Outcome::Epoch(self.map.epoch));
        }
        let Some(first_survivor) = survivors.first().map(|node| node.id) else {
            return Err(ChangeError::Invalid("lost".into(), "at least one node must remain".into()));
        };
        update_partitions(&mut self.map, |partition| {
            if !keeps_quorum(partition, lost) {
                // A replica that is being added votes in the forced membership, and may have the only copy.
                let added = partition.change.and_then(|change| change.add);
                partition.replicas.extend(added.filter(|node| !partition.replicas.contains(node)));
            }
        });
        self.control(MoveControl::Abort(None))?;
        for node in removed {
            self.removed_nodes.insert(node.uuid, node.id);
            self.scaling.node_left(node.id);
        }
        self.map.nodes = survivors;
        self.map.meta.retain(|node| !lost.contains(node));
        if self.map.meta.is_empty() {
            // Routers need an entry until the leader records the voters.
            self.map.meta.push(first_survivor);
        }
        update_partitions(&mut self.map, |partition| {
            partition.replicas.retain(|node| !lost.contains(node));
            partition.learners.retain(|node| !lost.contains(node));
        });
        while let Some(node) = needed_read_replica(&self.map) {
            make_shard_node(&mut self.map, node);
        }
        self.replace_empty_partitions();
        self.map.epoch.0 += EPOCH_GAP;
        let epoch = self.map.epoch;
        self.map.collections.update_all(|collection| collection.epoch = epoch);
        Ok(Outcome::Epoch(epoch))
    }

    /// Replaces each partition without replicas with a new one that owns the same slots. It gets a new id, so
    /// that it never mixes with remains of the former Raft group.
    fn replace_empty_partitions(&mut self) {
        let map = self.map.share();
        let mut nodes: Vec<&Node> = map.nodes.iter().filter(|node| node.accepts_replicas()).collect();
        if nodes.is_empty() {
            nodes.extend(map.nodes.iter().filter(|node| node.role == NodeKind::Shard));
        }
        let learners = self.read_replicas();
        let count = map.partitions().filter(|(_, partition)| partition.replicas.is_empty()).count();
        let mut placed = replica_placement::place_replicas(&map, &nodes, None, count, 1).into_iter();
        update_partitions(&mut self.map, |partition| {
            if partition.replicas.is_empty()
                && let Some(replicas) = placed.next()
            {
                let id = PartitionId(self.next_partition);
                self.next_partition += 1;
                *partition = Partition { learners: learners.clone(), ..Partition::new(id, replicas) };
            }
        });
    }
}

fn update_partitions(map: &mut PlacementMap, mut change: impl FnMut(&mut Partition)) {
    map.collections.update_all(|collection| collection.partitions.iter_mut().for_each(&mut change));
}

/// Returns a read replica that must become a shard node, because a partition or the whole cluster has no
/// other.
fn needed_read_replica(map: &PlacementMap) -> Option<NodeId> {
    let mut without_voters = map.partitions().filter(|(_, partition)| partition.replicas.is_empty());
    let only_copy = without_voters.find_map(|(_, partition)| partition.learners.first().copied());
    let has_shard_node = map.nodes.iter().any(|node| node.role == NodeKind::Shard);
    only_copy.or_else(|| map.nodes.first().filter(|_| !has_shard_node).map(|node| node.id))
}

/// Turns a read replica into a shard node, and its learners into voters. On a shard node, only the last
/// copies get a vote.
fn make_shard_node(map: &mut PlacementMap, id: NodeId) {
    let is_read_replica = map.node(id).is_some_and(|node| node.role == NodeKind::Replica);
    map.nodes.iter_mut().filter(|node| node.id == id).for_each(|node| node.role = NodeKind::Shard);
    update_partitions(map, |partition| {
        if partition.learners.contains(&id) && (is_read_replica || partition.replicas.is_empty()) {
            partition.learners.retain(|node| *node != id);
            partition.replicas.push(id);
        }
    });
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::CollectionSpec;
    use uuid::Uuid;

    use super::super::moves::{MoveKind, PlannedMove};
    use super::*;

    const COLLECTION: Uuid = Uuid::from_u128(7);

    fn node(n: u128) -> Node {
        Node::new(NodeId(0), Uuid::from_u128(n), format!("h{n}:1"))
    }

    /// Five shard nodes, and a collection with one partition for each list of replicas.
    fn catalogue(replicas: &[&[u64]]) -> Catalogue {
        let mut catalogue = Catalogue::default();
        for n in 1..=5 {
            catalogue.add_node(node(n)).unwrap();
        }
        catalogue.set_voters([1, 2, 3].map(NodeId).into()).unwrap();
        let partitions = replicas.len() as u32;
        let spec =
            CollectionSpec { name: "a".into(), partitions, replication_factor: 1, ..Default::default() };
        catalogue.create(COLLECTION, spec, &[NodeId(1)], None).unwrap();
        for (partition, nodes) in
            catalogue.map.collections.get_mut("a").unwrap().partitions.iter_mut().zip(replicas)
        {
            partition.replicas = nodes.iter().copied().map(NodeId).collect();
        }
        catalogue
    }

    fn remove(catalogue: &mut Catalogue, lost: &[u64]) {
        catalogue.remove_lost_nodes(&lost.iter().copied().map(NodeId).collect()).unwrap();
    }

    /// Returns the id and the voters of each partition.
    fn replicas(catalogue: &Catalogue) -> Vec<(u64, Vec<u64>)> {
        let ids = |partition: &Partition| partition.replicas.iter().map(|node| node.0).collect();
        catalogue.map.partitions().map(|(_, partition)| (partition.id.0, ids(partition))).collect()
    }

    #[test]
    fn lost_nodes_are_removed_for_good() {
        let mut catalogue = catalogue(&[&[1, 2, 3], &[2, 3, 4], &[2, 1, 5]]);
        let before = catalogue.clone();
        remove(&mut catalogue, &[2, 3, 4]);
        assert_eq!(replicas(&catalogue), [(1, vec![1]), (4, vec![5]), (3, vec![1, 5])]);
        assert_eq!(
            catalogue.map.collections.first().unwrap().slots,
            before.map.collections.first().unwrap().slots
        );
        assert_eq!((catalogue.map.nodes.len(), &catalogue.map.meta[..]), (2, &[NodeId(1)][..]));
        assert!(catalogue.map.epoch.0 >= before.map.epoch.0 + EPOCH_GAP);
        assert!(catalogue.is_removed(NodeId(2)) && catalogue.add_node(node(2)).is_err());
        let once = catalogue.clone();
        remove(&mut catalogue, &[2, 3, 4]);
        assert!(catalogue.remove_lost_nodes(&[1, 5].map(NodeId).into()).is_err());
        assert_eq!(catalogue, once);
    }

    #[test]
    fn added_replica_stays_only_in_a_partition_without_quorum() {
        let mut catalogue = catalogue(&[&[2, 3], &[1, 2, 4]]);
        let addition = |partition| PlannedMove {
            collection: COLLECTION,
            kind: MoveKind::Replica { partition: PartitionId(partition), add: Some(NodeId(5)), remove: None },
            bytes: 0,
            reason: String::new(),
        };
        catalogue.queue(catalogue.map.epoch, vec![addition(1), addition(2)]).unwrap();
        catalogue.start_move(1).unwrap();
        catalogue.start_move(2).unwrap();
        remove(&mut catalogue, &[2, 3]);
        assert_eq!(replicas(&catalogue), [(1, vec![5]), (2, vec![1, 4])]);
        assert_eq!(catalogue.moves.open().count(), 0);
        assert!(catalogue.map.partitions().all(|(_, partition)| partition.change.is_none()));
    }

    #[test]
    fn learner_of_a_shard_node_votes_only_if_it_is_the_last_copy() {
        let mut catalogue = catalogue(&[&[4], &[1, 2, 3]]);
        update_partitions(&mut catalogue.map, |partition| partition.learners = vec![NodeId(5)]);
        remove(&mut catalogue, &[4]);
        assert_eq!(replicas(&catalogue), [(1, vec![5]), (2, vec![1, 2, 3])]);
    }

    #[test]
    fn read_replica_with_the_only_copy_becomes_a_shard_node() {
        let mut catalogue = catalogue(&[&[2, 3], &[1, 2]]);
        catalogue.add_node(Node { role: NodeKind::Replica, ..node(6) }).unwrap();
        let mut with_voters = catalogue.clone();
        remove(&mut with_voters, &[2]);
        assert_eq!(replicas(&with_voters), [(1, vec![3]), (2, vec![1])]);
        remove(&mut catalogue, &[2, 3]);
        assert_eq!(replicas(&catalogue), [(1, vec![6]), (2, vec![1, 6])]);
        assert_eq!(catalogue.map.node(NodeId(6)).unwrap().role, NodeKind::Shard);
        assert!(catalogue.map.partitions().all(|(_, partition)| partition.learners.is_empty()));
    }
}
