//! Derives from the load of a collection how many copies its reads need, and whether it needs more
//! partitions. The leader of the meta group calls this after each survey. Pure functions.
//!
//! Copies are cheap to add and to drop, so they follow the load early. Partitions never merge and make each
//! search more expensive, so only a long write load adds them.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::ids::{CollectionId, NodeId, PartitionId};
use flotilla_model::limits::PARTITIONS_MAX;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_proto::{peer, v1};

use crate::catalogue::scaling;

/// A collection gets one copy for each such share of a node's CPUs that its reads use.
const CPU_SHARE_PER_COPY: f64 = 0.05;
/// About the CPU time in which a replica applies one record, in seconds.
const RECORD_CPU_SECONDS: f64 = 50e-6;
/// The same at most for a leader, which also builds the indexes.
const INDEXED_RECORD_CPU_SECONDS_MAX: f64 = 2.5e-3;
/// How long the reads must need more copies, or at most half of them, before their number changes.
const ADD_AFTER: Duration = Duration::from_secs(15);
const DROP_AFTER: Duration = Duration::from_secs(300);
/// A collection splits if its writes use this share of a leader's CPUs for this time.
const SPLIT_CPU_SHARE: f64 = 0.5;
const SPLIT_AFTER: Duration = Duration::from_secs(600);
/// A longer pause ends a write load.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(20);
/// It also splits if a partition of at least this size fills this fraction (1/n) of a disk.
const SPLIT_BYTES_MIN: u64 = 64 << 20;
const SPLIT_DISK_DIVISOR: u64 = 4;

/// The reports of the replicas that serve requests.
pub type ReplicaReports = BTreeMap<(PartitionId, NodeId), peer::ReplicaStatus>;
/// The reports of the nodes that answer.
pub type NodeLoads = BTreeMap<NodeId, v1::ShardLoad>;

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    read_cores: f64,
    records_per_second: f64,
}

/// The number of copies of a collection, with hysteresis.
#[derive(Clone, Copy, Debug)]
struct CopyDemand {
    copies: usize,
    /// The last times at which the reads needed no further copy, and more than half of the copies.
    sufficient_at: Duration,
    needed_at: Duration,
}

impl CopyDemand {
    fn update(&mut self, needed: usize, now: Duration) {
        if now - self.sufficient_at >= ADD_AFTER && needed > self.copies || now - self.needed_at >= DROP_AFTER
        {
            self.copies = needed;
        }
        if needed <= self.copies {
            self.sufficient_at = now;
        }
        if needed * 2 > self.copies {
            self.needed_at = now;
        }
    }
}

/// The load of the collections that are in use.
#[derive(Debug, Default)]
pub struct Demand {
    /// The time of the last survey, since this node became the leader.
    now: Duration,
    pub(crate) replicas: ReplicaReports,
    pub(crate) loads: NodeLoads,
    copies: BTreeMap<CollectionId, CopyDemand>,
    /// The first and the last time of a high write load.
    write_loads: BTreeMap<CollectionId, (Duration, Duration)>,
}

impl Demand {
    /// Adds a survey at the time `now` since this node became the leader.
    pub fn observe(&mut self, map: &PlacementMap, replicas: ReplicaReports, loads: NodeLoads, now: Duration) {
        let seconds = (now - self.now).as_secs_f64().max(0.1);
        let mut collections: BTreeMap<CollectionId, Usage> =
            self.copies.keys().map(|id| (*id, Usage::default())).collect();
        let mut nodes: BTreeMap<NodeId, Usage> = BTreeMap::new();
        let mut writers = Vec::new();
        for (&(partition, node), report) in &replicas {
            let Some(before) = self.replicas.get(&(partition, node)) else { continue };
            let Some(collection) = map.collections.by_partition(partition) else { continue };
            let written = report.written_records.saturating_sub(before.written_records) as f64 / seconds;
            for usage in [collections.entry(collection.id).or_default(), nodes.entry(node).or_default()] {
                usage.read_cores +=
                    report.read_micros.saturating_sub(before.read_micros) as f64 / 1e6 / seconds;
                usage.records_per_second += written;
            }
            writers.extend((written > 0.0).then_some((collection.id, node, written)));
        }
        self.write_loads.retain(|_, (_, last)| now - *last <= WRITE_PAUSE_MAX);
        for (collection, node, written) in writers {
            let Some(load) = loads.get(&node) else { continue };
            // Indexes cost more than the writes themselves. But a few writes do not explain a busy node.
            let share = (load.cpu_used - nodes[&node].read_cores) * written / nodes[&node].records_per_second;
            if share.min(written * INDEXED_RECORD_CPU_SECONDS_MAX) > load.cpus * SPLIT_CPU_SHARE {
                self.write_loads.entry(collection).or_insert((now, now)).1 = now;
            }
        }
        let cpus = loads.values().map(|load| load.cpus).sum::<f64>() / loads.len().max(1) as f64;
        for (id, usage) in collections {
            // Each copy applies all writes, so it must relieve the others of at least as much.
            let cores_per_copy =
                (cpus * CPU_SHARE_PER_COPY).max(usage.records_per_second * RECORD_CPU_SECONDS);
            let needed = ((usage.read_cores / cores_per_copy).ceil() as usize).min(map.nodes.len());
            let demand =
                self.copies.entry(id).or_insert(CopyDemand { copies: 0, sufficient_at: now, needed_at: now });
            demand.update(needed, now);
            if demand.copies + needed == 0 {
                self.copies.remove(&id);
            }
        }
        self.now = now;
        self.replicas = replicas;
        self.loads = loads;
    }

    /// Returns the collections with recent reads.
    pub(crate) fn read_collections(&self) -> impl Iterator<Item = CollectionId> {
        self.copies.keys().copied()
    }

    /// Returns the number of copies that the reads of a collection need, including the voters.
    pub(crate) fn copies(&self, collection: CollectionId) -> usize {
        self.copies.get(&collection).map_or(0, |demand| demand.copies)
    }

    /// Whether this leader has observed the load for long enough to drop copies.
    pub(crate) fn is_complete(&self) -> bool {
        self.now >= DROP_AFTER
    }

    /// Returns the names of the collections that should split now, with their new numbers of partitions.
    pub fn take_splits(&mut self, map: &PlacementMap) -> BTreeMap<String, u32> {
        let nodes = scaling::active_shard_nodes(map);
        let lasting = self.write_loads.extract_if(.., |_, (first, last)| *last - *first >= SPLIT_AFTER);
        let written = lasting.filter_map(|(id, _)| map.collection_by_id(id));
        let large = self.replicas.iter().filter_map(|((partition, node), report)| {
            let bytes_max = SPLIT_BYTES_MIN.max(self.loads.get(node)?.disk_bytes / SPLIT_DISK_DIVISOR);
            // Neither the history nor the segments in an object store count.
            let (collection, partition) = (report.stored_bytes.min(report.disk_bytes) > bytes_max)
                .then(|| map.partition(*partition))??;
            let can_spread = partition.replicas.contains(node) && partition.replicas.len() < nodes as usize;
            can_spread.then_some(collection)
        });
        // More partitions than nodes add neither CPUs nor disks.
        written.chain(large).filter_map(|collection| doubled(collection, nodes)).collect()
    }
}

fn doubled(collection: &CollectionPlacement, partitions_max: u32) -> Option<(String, u32)> {
    let present = collection.partitions.len() as u32;
    let partitions = (present * 2).min(partitions_max).min(PARTITIONS_MAX);
    (partitions > present && collection.spec.strategy.is_hashed())
        .then(|| (collection.spec.name.clone(), partitions))
}
