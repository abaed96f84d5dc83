use std::time::Duration;

use flotilla_proto::{peer, v1};

use super::*;
use crate::plan::tests::{map, plan_input};

const PARTITION_BYTES: u64 = 1 << 30;

/// Nodes with one core each, and one collection.
struct LoadedCluster {
    map: PlacementMap,
    demand: Demand,
    /// The size of each disk, in partitions.
    room: u64,
    seconds: u64,
    /// The totals of the first replica.
    counters: peer::ReplicaStatus,
    failed: BTreeSet<(PartitionId, NodeId)>,
    moves: Vec<PlannedMove>,
    changes: usize,
}

impl LoadedCluster {
    fn new(nodes: u64, partitions: &[&[u64]], room: u64) -> LoadedCluster {
        let counters = peer::ReplicaStatus {
            stored_bytes: PARTITION_BYTES,
            disk_bytes: PARTITION_BYTES,
            ..Default::default()
        };
        LoadedCluster {
            map: map(nodes, partitions),
            demand: Demand::default(),
            room,
            seconds: 0,
            counters,
            failed: BTreeSet::new(),
            moves: Vec::new(),
            changes: 0,
        }
    }

    fn replicas_on(&self, node: &Node) -> u64 {
        self.map.count_partitions(|partition, _| partition.replica_nodes().any(|other| other == node.id))
            as u64
    }

    /// Returns the number of replicas on each node afterwards.
    fn run(&mut self, seconds: u64, read_cores: f64, records_per_second: u64) -> Vec<u64> {
        for _ in 0..seconds {
            self.seconds += 1;
            self.counters.read_micros += (read_cores * 1e6) as u64;
            self.counters.written_records += records_per_second;
            let loads = self.map.nodes.iter().map(|node| {
                let load = v1::ShardLoad {
                    cpus: 1.0,
                    cpu_used: if node.id == NodeId(1) { 1.0 } else { 0.0 },
                    disk_used_bytes: self.replicas_on(node) * PARTITION_BYTES,
                    disk_bytes: self.room * PARTITION_BYTES,
                    ..Default::default()
                };
                (node.id, load)
            });
            let loads = loads.collect();
            let replicas = [((PartitionId(1), NodeId(1)), self.counters.clone())].into();
            self.demand.observe(&self.map, replicas, loads, Duration::from_secs(self.seconds));
            let bytes = self.map.partitions().map(|(_, partition)| (partition.id, PARTITION_BYTES)).collect();
            for change in plan(
                &self.map,
                &PlanInput { bytes, ..plan_input(&self.map) },
                &self.demand,
                &self.failed,
                &self.moves,
            ) {
                let Change::SetLearners(.., learners) = change else { panic!("{change:?}") };
                let mut collection = self.map.collections.first_mut().unwrap();
                collection
                    .partitions
                    .iter_mut()
                    .zip(learners)
                    .for_each(|(p, learners)| p.learners = learners);
                self.changes += 1;
            }
        }
        self.map.nodes.iter().map(|node| self.replicas_on(node)).collect()
    }
}

#[test]
fn copies_follow_lasting_reads_without_flapping() {
    let mut cluster = LoadedCluster::new(6, &[&[1, 2, 3]], 10);
    let voters = [1, 1, 1, 0, 0, 0];
    assert_eq!([cluster.run(10, 1.0, 0), cluster.run(60, 0.1, 0)], [voters; 2], "a burst");
    assert_eq!(cluster.run(60, 1.0, 10_000), voters, "the writes dominate");
    assert_eq!(cluster.run(20, 0.24, 0), [1, 1, 1, 1, 1, 0]);
    assert_eq!([cluster.run(20, 1.0, 0), cluster.run(900, 0.19, 0), cluster.run(200, 0.0, 0)], [[1; 6]; 3]);
    assert_eq!((cluster.run(200, 0.0, 0), cluster.changes), (voters.into(), 3));
}

#[test]
fn nodes_complete_the_largest_blocks_that_fit() {
    for (room, each) in [(10, 6), (5, 3), (3, 2), (2, 1)] {
        let mut cluster = LoadedCluster::new(6, &[&[1], &[2], &[3], &[4], &[5], &[6]], room);
        assert_eq!((cluster.run(600, 1.0, 0), cluster.changes), (vec![each; 6], usize::from(each > 1)));
    }
}

#[test]
fn learners_leave_failed_draining_and_full_nodes() {
    let mut cluster = LoadedCluster::new(6, &[&[1, 2, 3]], 10);
    cluster.map.nodes[5].role = NodeKind::Replica;
    assert_eq!([cluster.run(1, 0.0, 0), cluster.run(20, 1.0, 0)], [[1, 1, 1, 0, 0, 1], [1; 6]]);
    cluster.failed.insert((PartitionId(1), NodeId(4)));
    cluster.map.nodes[4].state = flotilla_model::placement::NodeState::Draining;
    assert_eq!(cluster.run(1, 1.0, 0), [1, 1, 1, 0, 0, 1]);
    cluster.failed.clear();
    assert_eq!(cluster.run(1, 1.0, 0), [1, 1, 1, 1, 0, 1]);
    let kind = MoveKind::Replica { partition: PartitionId(9), add: Some(NodeId(4)), remove: None };
    let bytes = 8 * PARTITION_BYTES;
    cluster.moves.push(PlannedMove { collection: CollectionId::nil(), kind, bytes, reason: String::new() });
    assert_eq!(cluster.run(9, 1.0, 0), [1, 1, 1, 0, 0, 1], "a voter needs the room");
    cluster.room = 1;
    assert_eq!(cluster.run(9, 1.0, 0), [1, 1, 1, 0, 0, 0]);
}

#[test]
fn only_lasting_writes_and_small_disks_split_a_collection() {
    let mut cluster = LoadedCluster::new(4, &[&[1, 2, 3]], 10);
    for (seconds, records_per_second, room, splits) in
        [(500, 5_000, 10, 0), (900, 1, 10, 0), (610, 5_000, 10, 1), (1, 0, 10, 0), (1, 0, 3, 1)]
    {
        cluster.room = room;
        cluster.run(seconds, 0.0, records_per_second);
        assert_eq!(Vec::from_iter(cluster.demand.take_splits(&cluster.map).into_values()), vec![2; splits]);
    }
    cluster.counters.disk_bytes = 0;
    cluster.run(1, 0.0, 0);
    assert!(cluster.demand.take_splits(&cluster.map).is_empty(), "the segments are in an object store");
}

#[test]
fn autoscaler_counts_only_the_bytes_of_voters() {
    let mut cluster = LoadedCluster::new(4, &[&[1, 2, 3]], 10);
    cluster.run(20, 1.0, 0);
    let report = peer::ReplicaStatus { disk_bytes: 7, memory_bytes: 5, ..Default::default() };
    let replicas = [3, 4].map(|node| ((PartitionId(1), NodeId(node)), report.clone())).into();
    let load = LoadReport { disk_used: 9, memory_used: 9, ..LoadReport::default() };
    let mut loads = [3, 4].map(|node| (NodeId(node), load)).into();
    discount(&cluster.map, &replicas, &mut loads);
    assert_eq!(
        Vec::from_iter(loads.into_values()),
        [load, LoadReport { disk_used: 2, memory_used: 4, ..load }]
    );
}
