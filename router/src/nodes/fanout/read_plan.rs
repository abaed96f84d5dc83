//! Selects the nodes of a read before its first call.
//!
//! A search of half the rows costs far more than half. So a read uses as few nodes as possible, and further
//! replicas serve other reads. The plan is a greedy set cover: it repeatedly takes the largest group of the
//! remaining partitions that one node has, and assigns it to the least loaded node with that group.

use std::cmp::Reverse;

use flotilla_model::ids::NodeId;
use flotilla_model::placement::Partition;
use flotilla_proto::v1::ReadPreference;
use tokio::time::Instant;

use super::read_load::{NodeCalls, RECENT_MAX};
use super::{Fanout, PartitionCall, ReplicaSelector};
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::random::RandomSource;
use crate::nodes::read_options::ReadOptions;

/// A node is busy if it has this number of reads in flight beyond twice the mean. Further reads then prefer
/// more nodes, or another zone.
const BUSY_READS_MIN: usize = 8;
/// The read indexes for this number of reads cost a leader about as much as one of them.
const INDEXES_PER_SEARCH: usize = 16;
const INDEXES_PER_LOOKUP: usize = 4;
/// A lookup costs less than its messages. This number of them keep a node busy for about a millisecond.
const TURN_LOOKUPS_MIN: usize = 32;

/// How a read uses several partitions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum PlanGoal {
    FewestNodes,
    /// The same, for reads by key.
    Lookup,
    /// Like `FewestNodes`, and equal values select equal groups. The hits of an approximate search depend on
    /// the partitions that are searched together, so all its pages need the same value.
    SameGroups(u64),
    /// The work grows with the rows, so idle leaders share it.
    Spread,
}

/// The node for each partition of a read, in their order. Empty if the cluster has only one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadPlan(Vec<NodeId>);

impl ReadPlan {
    pub(crate) fn node(&self, position: usize) -> Option<NodeId> {
        self.0.get(position).copied()
    }

    /// Whether the same partitions share a node in both plans.
    pub(crate) fn has_same_groups(&self, other: &ReadPlan) -> bool {
        let first = |nodes: &[NodeId], node| nodes.iter().position(|other| other == node);
        self.0.iter().zip(&other.0).all(|(own, others)| first(&self.0, own) == first(&other.0, others))
    }
}

/// A node with usable replicas.
#[derive(Debug)]
struct Holder {
    node: NodeId,
    /// The positions of its partitions that have no node yet, ascending.
    partitions: Vec<usize>,
    calls: NodeCalls,
    /// Whether it is in another zone, and its latency if that counts.
    distance: (bool, u128),
}

/// The other replicas can have a shorter history than the leader.
pub(super) fn needs_leader(placement: &PinnedPlacement, options: &ReadOptions) -> bool {
    options.is_linearizable() && (options.preference == ReadPreference::Leader || placement.past().is_some())
}

impl Fanout {
    /// Plans a read of these partitions.
    pub(crate) fn plan(
        &self,
        placement: &PinnedPlacement,
        options: &ReadOptions,
        partitions: &mut dyn Iterator<Item = &Partition>,
        goal: PlanGoal,
    ) -> ReadPlan {
        if placement.map().nodes.len() == 1 {
            return ReadPlan::default();
        }
        let partitions: Vec<&Partition> = partitions.collect();
        let leaders: Vec<NodeId> = partitions.iter().map(|partition| self.likely_leader(partition)).collect();
        if options.preference == ReadPreference::Leader || placement.past().is_some() {
            return ReadPlan(leaders);
        }
        let now = Instant::now();
        let mut holders: Vec<Holder> = Vec::new();
        for (position, partition) in partitions.iter().enumerate() {
            for &node in partition.replicas.iter().chain(&partition.learners) {
                let is_unwanted = options.preference == ReadPreference::Replica && node == leaders[position];
                if is_unwanted || self.load.has_refused(node, partition.id, now) {
                    continue;
                }
                if let Some(holder) = holders.iter_mut().find(|holder| holder.node == node) {
                    holder.partitions.push(position);
                } else if self.health.is_available(node, now) && !self.monitor.is_unfit(node) {
                    let latency = (options.preference == ReadPreference::Nearest)
                        .then(|| self.health.latency(node, now));
                    let distance = (self.is_remote(placement, node), latency.unwrap_or_default().as_micros());
                    holders.push(Holder {
                        node,
                        partitions: vec![position],
                        calls: self.load.calls(node),
                        distance,
                    });
                }
            }
        }
        let seed = if let PlanGoal::SameGroups(seed) = goal { seed } else { self.random.next_u64() };
        ReadPlan(cover(holders, leaders, goal, seed))
    }

    fn likely_leader(&self, partition: &Partition) -> NodeId {
        let cached = self
            .monitor
            .cached_leader(partition.id)
            .filter(|leader| partition.replica_nodes().any(|node| node == *leader));
        cached.or(partition.replicas.first().copied()).unwrap_or_default()
    }

    fn is_remote(&self, placement: &PinnedPlacement, node: NodeId) -> bool {
        !self.zone.is_empty() && placement.zone(node) != Some(&self.zone)
    }

    /// Returns the replicas that may answer, in the order for the case that all are healthy.
    pub(super) fn ordered_replicas(&self, call: &PartitionCall<'_>) -> Vec<NodeId> {
        let Some(partition) = call.placement.partition(call.partition) else { return Vec::new() };
        let leader = self.likely_leader(partition);
        // A replica that is being added may already lead although the map does not contain it yet.
        let mut order: Vec<NodeId> = partition.replica_nodes().collect();
        // All sorts are stable, and `false` sorts before `true`.
        if call.needs_leader() {
            order.retain(|node| !partition.learners.contains(node));
            order.sort_by_key(|node| *node != leader);
            return order;
        }
        let is_added =
            |node: &NodeId| !partition.replicas.contains(node) && !partition.learners.contains(node);
        order.retain(|node| call.replicas.is_linearizable() || !is_added(node));
        let (first, avoids_leader) = match call.replicas {
            ReplicaSelector::WithView(node, _) | ReplicaSelector::OnlyView(node, _) => (node, false),
            ReplicaSelector::AllowedBy(options, planned) => {
                (planned.unwrap_or(leader), options.preference == ReadPreference::Replica)
            }
            ReplicaSelector::Leader => (leader, false),
        };
        let now = Instant::now();
        order.sort_by_cached_key(|node| {
            let is_last = is_added(node)
                || avoids_leader && *node == leader
                || self.load.has_refused(*node, partition.id, now);
            (*node != first, is_last, self.is_remote(call.placement, *node), self.load.calls(*node).in_flight)
        });
        order
    }
}

/// Replaces the leaders in `nodes` with the planned nodes. A partition without a holder keeps its leader.
fn cover(mut holders: Vec<Holder>, mut nodes: Vec<NodeId>, goal: PlanGoal, seed: u64) -> Vec<NodeId> {
    let in_flight: usize = holders.iter().map(|holder| holder.calls.in_flight).sum();
    let busy_min = if goal == PlanGoal::Lookup { TURN_LOOKUPS_MIN } else { BUSY_READS_MIN };
    let calls_max = 2 * in_flight / holders.len().max(1) + busy_min * nodes.len();
    let is_busy = |holder: &Holder| holder.calls.in_flight > calls_max;
    while let Some(largest) = holders.iter().min_by_key(|holder| {
        let lot = RandomSource::new(Some(seed ^ holder.node.0)).next_u64();
        (is_busy(holder), Reverse(holder.partitions.len()), holder.distance.0, lot)
    }) {
        let size = if goal == PlanGoal::Spread && in_flight == 0 { 1 } else { largest.partitions.len() };
        let group = largest.partitions[..size].to_vec();
        let mut equals: Vec<&Holder> = holders.iter().collect();
        equals
            .retain(|holder| group.iter().all(|position| holder.partitions.binary_search(position).is_ok()));
        let nearest = equals.iter().map(|holder| (is_busy(holder), holder.distance)).min();
        equals.retain(|holder| Some((is_busy(holder), holder.distance)) == nearest);
        let leaders: Vec<NodeId> = group.iter().map(|position| nodes[*position]).collect();
        let node = least_loaded(&equals, &leaders, goal).unwrap_or(largest.node);
        group.iter().for_each(|position| nodes[*position] = node);
        holders.retain_mut(|holder| {
            holder.partitions.retain(|position| group.binary_search(position).is_err());
            !holder.partitions.is_empty()
        });
    }
    nodes
}

/// Without a load, the leader answers: it needs no read index, and its caches stay warm. Otherwise the nodes
/// take turns, except for those with a longer queue. The queues alone would favor the leader, whose reads
/// wait for no other node.
///
/// A turn is about as long as the mean queue, so that no node runs out of work. Its reads share their
/// messages, their read index, and the caches of the CPU.
fn least_loaded(holders: &[&Holder], leaders: &[NodeId], goal: PlanGoal) -> Option<NodeId> {
    let (turn_min, indexes_per_read) = match goal {
        PlanGoal::Lookup => (TURN_LOOKUPS_MIN, INDEXES_PER_LOOKUP),
        _ => (1, INDEXES_PER_SEARCH),
    };
    let recent: usize = holders.iter().map(|holder| holder.calls.recent).sum();
    let in_flight: usize = holders.iter().map(|holder| holder.calls.in_flight).sum();
    let count = holders.len().max(1);
    // The rounding keeps the length stable while the queues change.
    let turn = in_flight.div_ceil(count).clamp(turn_min, RECENT_MAX / 8).next_power_of_two();
    let calls_max = (2 * (in_flight + leaders.len())).div_ceil(count).max(turn_min);
    let best = holders.iter().min_by_key(|holder| {
        let led = leaders.iter().filter(|leader| **leader == holder.node).count();
        let indexes = (recent - holder.calls.recent) * led / (leaders.len() * indexes_per_read);
        let turns = (holder.calls.recent + indexes) / turn;
        (in_flight > 0 || holder.node != leaders[0], holder.calls.in_flight >= calls_max, turns)
    });
    best.map(|holder| holder.node)
}

#[cfg(test)]
mod tests {
    use super::PlanGoal::{FewestNodes, Lookup, Spread};
    use super::*;

    /// Each node has its partitions, its calls in flight and its recent calls. Node n leads partition n - 1.
    fn plan(nodes: &[(&[usize], usize, usize)], goal: PlanGoal, seed: u64) -> Vec<u64> {
        let holders = (1..).zip(nodes).map(|(id, &(partitions, in_flight, recent))| Holder {
            node: NodeId(id),
            partitions: partitions.to_vec(),
            calls: NodeCalls { in_flight, recent },
            distance: (false, 0),
        });
        let last = *nodes.iter().flat_map(|node| node.0).max().unwrap() as u64;
        let leaders = (1..=last + 1).map(NodeId).collect();
        cover(holders.collect(), leaders, goal, seed).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn read_uses_the_fewest_and_least_loaded_nodes() {
        let all = &[0, 1, 2][..];
        for seed in 0..20 {
            let idle = [(all, 0, 90), (all, 0, 0), (all, 0, 0)];
            assert_eq!([plan(&idle, FewestNodes, seed), plan(&idle, Spread, seed)], [[1, 1, 1], [1, 2, 3]]);
            assert_eq!(plan(&[(all, 6, 90), (all, 9, 70), (all, 6, 85)], Spread, seed), [2, 2, 2]);
            assert_eq!(
                plan(&[(all, 6, 99), (all, 30, 10), (all, 6, 85)], FewestNodes, seed),
                [3, 3, 3],
                "2 is slow"
            );
            let one = &all[..1];
            assert_eq!(plan(&[(one, 1, 80), (one, 1, 85), (one, 1, 86)], FewestNodes, seed), [2], "1 leads");
            let with_whole_copy = |in_flight| [(&all[..2], 0, 0), (&all[2..], 0, 0), (all, in_flight, 9)];
            assert_eq!(plan(&with_whole_copy(9), FewestNodes, seed), [3, 3, 3]);
            assert_eq!(plan(&with_whole_copy(90), FewestNodes, seed), [1, 1, 2], "3 is busy");
        }
    }

    #[test]
    fn turns_grow_with_the_queues() {
        let turn_of_node_2 = |goal, in_flight| {
            let nodes =
                |recent| [(&[0][..], in_flight, 900), (&[0], in_flight, recent), (&[0], in_flight, 64)];
            (64..).take_while(|recent| plan(&nodes(*recent), goal, 0) == [2]).count()
        };
        assert_eq!([1, 4, 60, 900].map(|in_flight| turn_of_node_2(FewestNodes, in_flight)), [1, 4, 64, 64]);
        assert_eq!([1, 4, 60].map(|in_flight| turn_of_node_2(Lookup, in_flight)), [32, 32, 64]);
    }

    #[test]
    fn groups_depend_on_the_seed_and_not_on_the_load() {
        let [first, second, third] =
            [[1, 1, 2], [3, 3, 1], [1, 2, 2]].map(|ids| ReadPlan(ids.map(NodeId).into()));
        assert!(first.has_same_groups(&second) && !first.has_same_groups(&third));
        let groups = |seed, load: [usize; 3]| {
            let nodes = plan(
                &[(&[0, 1], load[0], 0), (&[1, 2], load[1], 0), (&[0, 2], load[2], 0)],
                FewestNodes,
                seed,
            );
            [nodes[0] == nodes[1], nodes[1] == nodes[2]]
        };
        assert!((0..20).all(|seed| groups(seed, [0; 3]) == groups(seed, [9, 0, 4])));
        assert_eq!(
            (0..20).map(|seed| groups(seed, [0; 3])).collect::<std::collections::BTreeSet<_>>().len(),
            3
        );
    }
}
