//! Decides which nodes have learners: the replicas that serve reads and do not vote. Pure functions.
//!
//! A **shard node** with spare CPU and space gets learners of the collections with a [demand](crate::demand)
//! for further copies. It completes a whole copy if that fits, and otherwise one of a few equal blocks of
//! partitions, so that a read needs few nodes. A **read replica** has all collections that fit, and drops
//! those with the fewest reads first.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::{CollectionId, NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Node, NodeKind, Partition, PlacementMap};

use crate::autoscale::LoadReport;
use crate::catalogue::Change;
use crate::catalogue::moves::{MoveKind, PlannedMove};
use crate::demand::{Demand, ReplicaReports};
use crate::plan::PlanInput;

/// Learners may fill the disk and the memory of a node to the first share, and leave it above the second one.
const SHARD_FILL: (f64, f64) = (0.7, 0.8);
const READ_REPLICA_FILL: (f64, f64) = (0.8, 0.9);
/// A node that uses more of its CPUs gets no further collection.
const CPU_SHARE_MAX: f64 = 0.7;
/// Maximum number of collections that change after one survey.
const CHANGES_MAX: usize = 32;
/// Maximum number of nodes that share one copy.
const BLOCKS_MAX: usize = 16;

/// Bytes on disk and in memory.
type Footprint = [f64; 2];

/// Returns the next changes. `failed` contains the quarantined replicas. Learners make room for the voters
/// that the open `moves` bring.
pub fn plan(
    map: &PlacementMap,
    input: &PlanInput,
    demand: &Demand,
    failed: &BTreeSet<(PartitionId, NodeId)>,
    moves: &[PlannedMove],
) -> Vec<Change> {
    let mut planner = LearnerPlanner { map, input, demand, used: BTreeMap::new() };
    planner.used.extend(demand.loads.iter().map(|(node, load)| (*node, [load.disk_used_bytes as f64, 0.0])));
    for ((_, node), report) in &demand.replicas {
        planner.used.entry(*node).or_default()[1] += report.memory_bytes as f64;
    }
    planner.count_running_copies();
    for planned in moves {
        if let MoveKind::Replica { add: Some(node), .. } = planned.kind {
            planner.used.entry(node).and_modify(|[disk, _]| *disk += planned.bytes as f64);
        }
    }
    let read_replicas: Vec<&Node> = map.nodes.iter().filter(|node| node.role == NodeKind::Replica).collect();
    let has_full_one = read_replicas.iter().any(|node| planner.is_full(node));
    // Usually a partition has a learner on each read replica and no other, and needs no look.
    let unusual = map.partitions_where(|partition, _| {
        has_full_one
            || partition.learners.len() != read_replicas.len()
            || read_replicas.iter().any(|node| !partition.learners.contains(&node.id))
    });
    let ids: BTreeSet<CollectionId> =
        unusual.map(|(collection, _)| collection.id).chain(demand.read_collections()).collect();
    let mut collections: Vec<_> = ids.into_iter().filter_map(|id| map.collection_by_id(id)).collect();
    // Without a quorum, a learner can have the last copy.
    collections
        .retain(|collection| collection.partitions.iter().all(|p| p.change.is_none() && input.has_quorum(p)));
    collections.sort_by_key(|collection| demand.copies(collection.id));
    if !map.nodes.iter().any(|node| planner.is_full(node)) {
        collections.reverse();
    }
    collections
        .into_iter()
        .filter_map(|collection| planner.change(collection, failed))
        .take(CHANGES_MAX)
        .collect()
}

/// Removes the bytes of learners from the loads. Learners only use spare room, so they justify no further
/// node.
pub fn discount(map: &PlacementMap, replicas: &ReplicaReports, loads: &mut BTreeMap<NodeId, LoadReport>) {
    for ((id, node), report) in replicas {
        if map.partition(*id).is_some_and(|(_, partition)| partition.learners.contains(node))
            && let Some(load) = loads.get_mut(node)
        {
            load.disk_used = load.disk_used.saturating_sub(report.disk_bytes);
            load.memory_used = load.memory_used.saturating_sub(report.memory_bytes);
        }
    }
}

struct LearnerPlanner<'a> {
    map: &'a PlacementMap,
    input: &'a PlanInput,
    demand: &'a Demand,
    /// Includes the planned changes.
    used: BTreeMap<NodeId, Footprint>,
}

impl LearnerPlanner<'_> {
    fn footprint(&self, partition: &Partition) -> Footprint {
        let reports =
            partition.replicas.iter().filter_map(|node| self.demand.replicas.get(&(partition.id, *node)));
        let memory = reports.map(|report| report.memory_bytes).max();
        [self.input.bytes.get(&partition.id).copied(), memory].map(|bytes| bytes.unwrap_or(0) as f64)
    }

    /// Adds a partition to a node `times` times; -1 removes it.
    fn count(&mut self, node: NodeId, partition: &Partition, times: f64) {
        let [disk, memory] = self.footprint(partition);
        self.used.entry(node).and_modify(|used| *used = [used[0] + times * disk, used[1] + times * memory]);
    }

    /// Counts the data that learners have not received yet, and discounts that of former ones.
    fn count_running_copies(&mut self) {
        let replicas = &self.demand.replicas;
        for (&(id, node), report) in replicas {
            let Some((_, partition)) = self.map.partition(id) else { continue };
            if partition.replica_nodes().all(|other| other != node) {
                self.count(node, partition, -1.0);
            } else if report.is_leader {
                for &learner in &partition.learners {
                    let records = replicas.get(&(id, learner)).map_or(0, |copy| copy.records);
                    self.count(
                        learner,
                        partition,
                        report.records.saturating_sub(records) as f64 / report.records.max(1) as f64,
                    );
                }
            }
        }
    }

    /// Returns the used share of the disk or of the memory, whichever is higher, with further partitions.
    fn fill(&self, node: NodeId, added: &[&Partition]) -> Option<f64> {
        let load = self.demand.loads.get(&node)?;
        let limits = [load.disk_bytes, load.memory_limit_bytes].into_iter().enumerate();
        let shares = limits.filter(|(_, limit)| *limit > 0).map(|(kind, limit)| {
            (self.used[&node][kind] + added.iter().map(|p| self.footprint(p)[kind]).sum::<f64>())
                / limit as f64
        });
        Some(shares.fold(0.0, f64::max))
    }

    fn is_full(&self, node: &Node) -> bool {
        self.fill(node.id, &[]).is_some_and(|fill| fill > fill_limits(node).1)
    }

    /// Returns how many partitions of the block the node lacks, or `None` if they do not fit.
    fn missing(&self, node: &Node, block: &[&Partition]) -> Option<usize> {
        let mut missing = block.to_vec();
        missing.retain(|partition| partition.replica_nodes().all(|other| other != node.id));
        (missing.is_empty() || self.fill(node.id, &missing)? <= fill_limits(node).0).then_some(missing.len())
    }

    /// Returns for each block the nodes that should have it. Each node has at most one.
    fn assign(&self, blocks: &[&[&Partition]], nodes: &[&Node], copies: usize) -> Vec<Vec<NodeId>> {
        let mut offers = Vec::new();
        for (position, block) in blocks.iter().enumerate() {
            for node in nodes {
                let votes = block.iter().filter(|partition| partition.replicas.contains(&node.id)).count();
                let percent =
                    self.demand.loads.get(&node.id).map(|load| (100.0 * load.cpu_used / load.cpus) as u32);
                // The load only selects new learners. Otherwise the reads would drive out their own replicas.
                let offer =
                    |missing| (missing, Reverse(votes), percent.filter(|_| missing > 0), node.id, position);
                offers.extend(self.missing(node, block).map(offer));
            }
        }
        offers.sort_unstable();
        let copies = copies.min(nodes.len() / blocks.len());
        let mut assigned = vec![Vec::new(); blocks.len()];
        let mut taken = BTreeSet::new();
        for (.., node, position) in offers {
            if assigned[position].len() < copies && taken.insert(node) {
                assigned[position].push(node);
            }
        }
        assigned
    }

    /// Returns the shard nodes that should have each partition. Empty: the voters suffice, or nothing fits.
    fn shard_copies(
        &self,
        collection: &CollectionPlacement,
        copies: usize,
    ) -> BTreeMap<PartitionId, Vec<NodeId>> {
        let mut best = BTreeMap::new();
        let mut best_copies = collection.replicas_min() as usize;
        if copies <= best_copies {
            return best;
        }
        let holders: BTreeSet<NodeId> =
            collection.partitions.iter().flat_map(Partition::replica_nodes).collect();
        let mut nodes: Vec<&Node> = self.map.nodes.iter().filter(|node| self.may_keep(node)).collect();
        nodes.retain(|node| {
            holders.contains(&node.id)
                || self
                    .demand
                    .loads
                    .get(&node.id)
                    .is_some_and(|load| load.cpu_used <= load.cpus * CPU_SHARE_MAX)
        });
        let mut partitions: Vec<&Partition> = collection.partitions.iter().collect();
        partitions
            .sort_by_cached_key(|partition| partition.replicas.iter().copied().collect::<BTreeSet<_>>());
        for count in 1..=partitions.len().min(BLOCKS_MAX) {
            let blocks: Vec<_> = partitions.chunks(partitions.len().div_ceil(count)).collect();
            if copies.min(nodes.len() / blocks.len()) <= best_copies {
                break;
            }
            let assigned = self.assign(&blocks, &nodes, copies);
            let complete = assigned.iter().map(Vec::len).min().unwrap_or(0);
            if complete > best_copies {
                best_copies = complete;
                for (block, nodes) in blocks.into_iter().zip(assigned) {
                    best.extend(block.iter().map(|partition| (partition.id, nodes.clone())));
                }
            }
        }
        best
    }

    fn may_keep(&self, node: &Node) -> bool {
        node.accepts_replicas() && self.input.alive.contains(&node.id) && !self.is_full(node)
    }

    fn change(
        &mut self,
        collection: &CollectionPlacement,
        failed: &BTreeSet<(PartitionId, NodeId)>,
    ) -> Option<Change> {
        let all: Vec<&Partition> = collection.partitions.iter().collect();
        let read_replicas = self.map.nodes.iter().filter(|node| {
            node.role == NodeKind::Replica && !self.is_full(node) && self.missing(node, &all).is_some()
        });
        let read_replicas: BTreeSet<NodeId> = read_replicas.map(|node| node.id).collect();
        let serving = read_replicas.intersection(&self.input.alive).count();
        let copies = self.shard_copies(collection, self.demand.copies(collection.id).saturating_sub(serving));
        let wanted = all.iter().map(|partition| {
            let mut learners: BTreeSet<NodeId> =
                copies.get(&partition.id).into_iter().flatten().copied().collect();
            if !self.demand.is_complete() {
                learners.extend(
                    partition
                        .learners
                        .iter()
                        .filter(|id| self.map.node(**id).is_some_and(|node| self.may_keep(node))),
                );
            }
            // The node deletes a quarantined learner, and can then receive a new one.
            learners.retain(|node| {
                !partition.replicas.contains(node) && !failed.contains(&(partition.id, *node))
            });
            &learners | &read_replicas
        });
        let wanted: Vec<BTreeSet<NodeId>> = wanted.collect();
        let mut has_changed = false;
        for (partition, learners) in all.iter().zip(&wanted) {
            for node in learners ^ &partition.learners.iter().copied().collect() {
                has_changed = true;
                self.count(node, partition, if learners.contains(&node) { 1.0 } else { -1.0 });
            }
        }
        has_changed.then(|| {
            Change::SetLearners(
                collection.id,
                collection.epoch,
                wanted.into_iter().map(Vec::from_iter).collect(),
            )
        })
    }
}

fn fill_limits(node: &Node) -> (f64, f64) {
    if node.role == NodeKind::Replica { READ_REPLICA_FILL } else { SHARD_FILL }
}
