//! Evens out the replicas and the leaders of the nodes, relative to their weights.
//!
//! The cost of a replica is the sum of three parts, each 1 on average: its existence, its bytes and its
//! requests. So few large or busy partitions are spread first, and many small ones by their number.

use std::collections::BTreeMap;

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{Node, PlacementMap};

use super::{MOVES_MAX, PlanInput, Planner};
use crate::catalogue::replica_placement::SharedPartitions;

/// Partitions that are smaller or less busy than this on average differ too little to be worth a move.
const MEAN_BYTES_MIN: f64 = (16 << 20) as f64;
const MEAN_REQUESTS_PER_SECOND_MIN: f64 = 10.0;
/// Two nodes must differ by this many times the cost of a partition before it moves. Above 1, so that it does
/// not move back when its cost changes a little.
const GAP_MIN: f64 = 1.5;
/// Partitions are interchangeable in a move if their costs differ by less than this share.
const SIMILAR_COST: f64 = 0.2;
/// The cluster moves replicas by itself if two nodes differ by more than this share of the mean.
const IMBALANCE_MAX: f64 = 0.2;
/// Maximum number of partitions that one plan examines. Each transfer examines all of them.
const EXAMINED_MAX: usize = 10_000_000;

pub(super) fn transfers_max(map: &PlacementMap) -> usize {
    (EXAMINED_MAX / map.collections.partition_count().max(1)).clamp(1, MOVES_MAX)
}

/// The cost of each partition, and its sum on each node.
struct Distribution {
    costs: BTreeMap<PartitionId, f64>,
    sums: BTreeMap<NodeId, f64>,
}

/// Returns a function for the ratio of a partition's value to the mean of all partitions, or to `mean_min`.
fn relative(
    map: &PlacementMap,
    value_of: impl Fn(PartitionId) -> f64,
    mean_min: f64,
) -> impl Fn(PartitionId) -> f64 {
    let sum: f64 = map.partitions().map(|(_, partition)| value_of(partition.id)).sum();
    let mean = (sum / map.collections.partition_count().max(1) as f64).max(mean_min);
    move |partition| value_of(partition) / mean
}

impl Distribution {
    fn of_replicas(map: &PlacementMap, input: &PlanInput) -> Distribution {
        let bytes =
            relative(map, |id| input.bytes.get(&id).map_or(0.0, |bytes| *bytes as f64), MEAN_BYTES_MIN);
        Distribution::new(map, input, bytes, usize::MAX)
    }

    fn of_leaders(map: &PlacementMap, input: &PlanInput) -> Distribution {
        Distribution::new(map, input, |_| 0.0, 1)
    }

    /// Counts the first `replicas` replicas of each partition.
    fn new(
        map: &PlacementMap,
        input: &PlanInput,
        bytes: impl Fn(PartitionId) -> f64,
        replicas: usize,
    ) -> Distribution {
        let requests = relative(
            map,
            |id| input.requests_per_second.get(&id).copied().unwrap_or(0.0),
            MEAN_REQUESTS_PER_SECOND_MIN,
        );
        let mut distribution = Distribution { costs: BTreeMap::new(), sums: BTreeMap::new() };
        for (_, partition) in map.partitions() {
            let cost = 1.0 + bytes(partition.id) + requests(partition.id);
            distribution.costs.insert(partition.id, cost);
            for node in partition.target_replicas().into_iter().take(replicas) {
                *distribution.sums.entry(node).or_default() += cost;
            }
        }
        distribution
    }

    fn cost(&self, partition: PartitionId) -> f64 {
        self.costs.get(&partition).copied().unwrap_or(0.0)
    }

    fn fill(&self, node: &Node) -> f64 {
        self.sums.get(&node.id).copied().unwrap_or(0.0) / node.weight
    }

    fn transfer(&mut self, partition: PartitionId, from: NodeId, to: NodeId) {
        let cost = self.cost(partition);
        *self.sums.entry(from).or_default() -= cost;
        *self.sums.entry(to).or_default() += cost;
    }

    /// Returns the next transfer: the most costly partition that `can_move` allows between the two nodes that
    /// differ most.
    fn next_transfer<'a>(
        &self,
        nodes: &[&'a Node],
        can_move: impl Fn(PartitionId, &Node, &Node) -> bool,
    ) -> Option<(PartitionId, &'a Node, &'a Node)> {
        let mut nodes = nodes.to_vec();
        nodes.sort_by(|a, b| self.fill(a).total_cmp(&self.fill(b)).then(a.id.cmp(&b.id)));
        for full in nodes.iter().rev() {
            for empty in &nodes {
                let gap = self.fill(full) - self.fill(empty);
                let cost_max = 2.0 * gap / (GAP_MIN * (1.0 / full.weight + 1.0 / empty.weight));
                let fitting =
                    self.costs.iter().filter(|(id, cost)| **cost <= cost_max && can_move(**id, full, empty));
                // In reverse, so that the lowest id wins among equal costs.
                if let Some((partition, _)) = fitting.rev().max_by(|a, b| a.1.total_cmp(b.1)) {
                    return Some((*partition, full, empty));
                }
            }
        }
        None
    }
}

/// Whether the replicas of the available nodes differ enough to move some without a request.
pub fn is_unbalanced(map: &PlacementMap, input: &PlanInput) -> bool {
    let distribution = Distribution::of_replicas(map, input);
    let fills: Vec<f64> =
        input.available_nodes(map).into_iter().map(|node| distribution.fill(node)).collect();
    let mean = fills.iter().sum::<f64>() / fills.len().max(1) as f64;
    let gap = fills.iter().copied().fold(0.0, f64::max) - fills.iter().copied().fold(mean, f64::min);
    gap > mean * IMBALANCE_MAX
}

/// Returns the partitions that should prefer another of their replicas as the leader, with its node.
pub fn preferred_leaders(map: &PlacementMap, input: &PlanInput) -> BTreeMap<PartitionId, NodeId> {
    let nodes = input.available_nodes(map);
    let mut distribution = Distribution::of_leaders(map, input);
    let replicas: BTreeMap<PartitionId, &[NodeId]> =
        map.partitions().map(|(_, partition)| (partition.id, partition.replicas.as_slice())).collect();
    let mut leaders = BTreeMap::new();
    for _ in 0..transfers_max(map) {
        let transfer = distribution.next_transfer(&nodes, |id, from, to| {
            let replicas = replicas.get(&id).copied().unwrap_or_default();
            leaders.get(&id).or(replicas.first()) == Some(&from.id) && replicas.contains(&to.id)
        });
        let Some((partition, from, to)) = transfer else { break };
        distribution.transfer(partition, from.id, to.id);
        leaders.insert(partition, to.id);
    }
    leaders
}

impl Planner<'_> {
    /// Moves one replica at a time from a fuller to an emptier node, until that no longer helps. Includes the
    /// planned moves.
    pub(super) fn balance_replicas(&mut self, moves_max: usize) {
        let map = self.map;
        let nodes = self.input.available_nodes(map);
        let mut distribution = Distribution::of_replicas(map, self.input);
        let mut replicas: BTreeMap<PartitionId, Vec<NodeId>> =
            map.partitions().map(|(_, partition)| (partition.id, partition.target_replicas())).collect();
        let mut recorded = 0;
        while self.planned.moves.len() < moves_max {
            for (partition, from, to) in
                self.planned.moves[recorded..].iter().filter_map(|m| m.kind.relocation())
            {
                distribution.transfer(partition, from, to);
                let nodes = replicas.entry(partition).or_default();
                nodes.iter_mut().filter(|node| **node == from).for_each(|node| *node = to);
            }
            recorded = self.planned.moves.len();
            let can_move = |id, from: &Node, to: &Node| {
                let holders = replicas.get(&id).map_or(&[][..], Vec::as_slice);
                holders.contains(&from.id)
                    && !holders.contains(&to.id)
                    && !self.without_quorum.contains(&id)
                    && self.keeps_zones(holders, from, to)
                    && self.has_space(to.id, id)
            };
            let Some((id, from, to)) = distribution.next_transfer(&nodes, can_move) else { return };
            let Some((collection, _)) = map.partition(id) else { return };
            // Of the similar partitions, the one moves that best keeps the copy sets of the collection.
            let mut shared = SharedPartitions::default();
            collection.partitions.iter().for_each(|partition| shared.add(&replicas[&partition.id]));
            let similar = collection.partitions.iter().filter(|other| {
                (distribution.cost(other.id) / distribution.cost(id) - 1.0).abs() < SIMILAR_COST
                    && can_move(other.id, from, to)
            });
            let best = similar.max_by_key(|other| {
                let staying = replicas[&other.id].iter().copied().filter(|node| *node != from.id);
                (shared.between(to.id, staying.clone()) - shared.between(from.id, staying), other.id == id)
            });
            let Some(partition) = best else { return };
            self.push(collection, partition, Some(to.id), Some(from.id), "rebalance");
        }
    }
}
