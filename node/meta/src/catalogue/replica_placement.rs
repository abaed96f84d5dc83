//! Chooses nodes for replicas: first in different zones, then by load relative to weight. Pure functions.
//!
//! The partitions of a collection prefer the same sets of nodes (Cidon et al., "Copysets", ATC 2013). One
//! node of each set then suffices for a read.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::ids::NodeId;
use flotilla_model::limits::{REPLICATION_FACTOR_DEFAULT, REPLICATION_FACTORS};
use flotilla_model::placement::{Node, Partition, PlacementMap};

/// Load of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PlacementLoad {
    /// Number of voting replicas.
    pub replicas: f64,
    /// Number of partitions with this node as preferred leader.
    pub leaders: f64,
}

/// Returns the number of replicas for a replication factor in a cluster with this number of nodes. The factor
/// 0 means one replica per node, up to the default.
pub fn replica_count(replication_factor: u32, nodes: usize) -> u32 {
    match replication_factor {
        0 => u32::try_from(nodes).unwrap_or(u32::MAX).clamp(1, REPLICATION_FACTOR_DEFAULT),
        factor => factor,
    }
}

/// Returns the number of replicas for a replication factor in a cluster with enough nodes.
pub fn full_replica_count(replication_factor: u32) -> usize {
    if replication_factor == 0 { REPLICATION_FACTOR_DEFAULT as usize } else { replication_factor as usize }
}

/// Returns the nodes for the replicas of new partitions. If too few are `reachable`, silent nodes fill the
/// gap, so that their return protects against the loss of another node. `None` if the reachable nodes would
/// lack a quorum.
pub fn with_absent_voters(map: &PlacementMap, reachable: &[NodeId], factor: u32) -> Option<Vec<NodeId>> {
    let available = map.nodes.iter().filter(|node| node.accepts_replicas()).map(|node| node.id);
    let (mut nodes, silent): (Vec<_>, Vec<_>) = available.partition(|node| reachable.contains(node));
    let replicas = replica_count(factor, nodes.len() + silent.len()) as usize;
    if !silent.is_empty() && nodes.len() <= replicas / 2 {
        return None;
    }
    nodes.extend(silent.into_iter().take(replicas.saturating_sub(nodes.len())));
    Some(nodes)
}

/// Checks the new replication factor of an existing collection.
pub fn check_replication_factor(map: &PlacementMap, factor: u32) -> Result<(), Violation> {
    let nodes = super::scaling::active_shard_nodes(map);
    let reason = if !REPLICATION_FACTORS.contains(&factor) {
        format!("must be one of {REPLICATION_FACTORS:?}, got {factor}")
    } else if factor > nodes {
        format!("each replica needs its own shard node: {factor} requested, {nodes} available")
    } else {
        return Ok(());
    };
    Err(Violation::new("replication_factor", reason))
}

/// Returns the load of each node after all running changes of the map.
pub fn loads(map: &PlacementMap) -> BTreeMap<NodeId, PlacementLoad> {
    let mut loads: BTreeMap<NodeId, PlacementLoad> =
        map.nodes.iter().map(|node| (node.id, PlacementLoad::default())).collect();
    for (layout, count) in map.collections.layouts() {
        for (n, node) in layout.partition.target_replicas().into_iter().enumerate() {
            let load = loads.entry(node).or_default();
            load.replicas += count as f64;
            load.leaders += if n == 0 { count as f64 } else { 0.0 };
        }
    }
    loads
}

/// The number of partitions of one collection that each pair of nodes has in common.
#[derive(Debug, Default)]
pub struct SharedPartitions(BTreeMap<(NodeId, NodeId), i32>);

impl SharedPartitions {
    /// Counts a partition with replicas on these nodes.
    pub fn add(&mut self, nodes: &[NodeId]) {
        for pair in nodes.iter().flat_map(|a| nodes.iter().map(|b| (*a, *b))) {
            *self.0.entry(pair).or_default() += 1;
        }
    }

    /// Returns the sum for `node` and each of the `others`.
    pub fn between(&self, node: NodeId, others: impl IntoIterator<Item = NodeId>) -> i32 {
        others.into_iter().filter_map(|other| self.0.get(&(node, other))).sum()
    }

    /// Like [`compare`]: spreads the collection evenly, and then keeps its sets of nodes.
    fn compare(&self, a: &Node, b: &Node, chosen: &[&Node]) -> Ordering {
        let fill =
            |node: &Node| f64::from(self.between(node.id, [node.id])) / node.weight.max(f64::MIN_POSITIVE);
        let common = |node: &Node| self.between(node.id, chosen.iter().map(|other| other.id));
        let by_zone = replicas_in_zone(a, chosen).cmp(&replicas_in_zone(b, chosen));
        by_zone.then(fill(a).total_cmp(&fill(b))).then(common(b).cmp(&common(a)))
    }
}

/// Chooses nodes for the replicas of `count` new partitions. `nodes` must contain at least `replicas` nodes.
/// The first node of each partition is its preferred leader. `siblings` are the other partitions of their
/// collection; with `None`, each partition is placed by itself.
pub fn place_replicas(
    map: &PlacementMap,
    nodes: &[&Node],
    siblings: Option<&[Partition]>,
    count: usize,
    replicas: usize,
) -> Vec<Vec<NodeId>> {
    let mut loads = loads(map);
    let mut shared = SharedPartitions::default();
    siblings.into_iter().flatten().for_each(|partition| shared.add(&partition.target_replicas()));
    let mut placed = Vec::with_capacity(count);
    for _ in 0..count {
        let mut chosen: Vec<&Node> = Vec::with_capacity(replicas);
        while chosen.len() < replicas {
            let free = nodes.iter().copied().filter(|node| !chosen.iter().any(|c| c.id == node.id));
            let best = free
                .min_by(|a, b| shared.compare(a, b, &chosen).then_with(|| compare(a, b, &chosen, &loads)));
            let Some(next) = best else { break };
            chosen.push(next);
        }
        put_preferred_leader_first(&mut chosen, &loads);
        for (n, node) in chosen.iter().enumerate() {
            let load = loads.entry(node.id).or_default();
            load.replicas += 1.0;
            load.leaders += if n == 0 { 1.0 } else { 0.0 };
        }
        let ids: Vec<NodeId> = chosen.iter().map(|node| node.id).collect();
        if siblings.is_some() {
            shared.add(&ids);
        }
        placed.push(ids);
    }
    placed
}

/// Number of chosen nodes in the zone of `node`. Nodes without a zone never share one.
pub fn replicas_in_zone(node: &Node, chosen: &[&Node]) -> usize {
    if node.zone.is_empty() { 0 } else { chosen.iter().filter(|c| c.zone == node.zone).count() }
}

/// Returns the number of replicas of a node, relative to its weight.
pub fn relative_load(node: &Node, loads: &BTreeMap<NodeId, PlacementLoad>) -> f64 {
    loads.get(&node.id).map_or(0.0, |load| load.replicas) / node.weight.max(f64::MIN_POSITIVE)
}

/// Puts the node with the fewest leaders, relative to its weight, first.
fn put_preferred_leader_first(chosen: &mut [&Node], loads: &BTreeMap<NodeId, PlacementLoad>) {
    let leads = |node: &Node| {
        loads.get(&node.id).map_or(0.0, |load| load.leaders) / node.weight.max(f64::MIN_POSITIVE)
    };
    let first = (0..chosen.len()).min_by(|a, b| {
        leads(chosen[*a]).total_cmp(&leads(chosen[*b])).then(chosen[*a].id.cmp(&chosen[*b].id))
    });
    if let Some(first) = first {
        chosen[..=first].rotate_right(1);
    }
}

/// Returns the best of `nodes` for another replica of a partition that has replicas on the `existing` nodes.
pub fn best_node(
    map: &PlacementMap,
    nodes: &[&Node],
    existing: &[NodeId],
    loads: &BTreeMap<NodeId, PlacementLoad>,
) -> Option<NodeId> {
    let existing_nodes: Vec<&Node> = existing.iter().filter_map(|id| map.node(*id)).collect();
    let free = nodes.iter().copied().filter(|node| !existing.contains(&node.id));
    free.min_by(|a, b| compare(a, b, &existing_nodes, loads)).map(|node| node.id)
}

/// Orders the candidates for a replica beside those on `existing`, the best first.
fn compare(a: &Node, b: &Node, existing: &[&Node], loads: &BTreeMap<NodeId, PlacementLoad>) -> Ordering {
    let by_zone = replicas_in_zone(a, existing).cmp(&replicas_in_zone(b, existing));
    by_zone.then(relative_load(a, loads).total_cmp(&relative_load(b, loads))).then(a.id.cmp(&b.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, zone: &str, weight: f64) -> Node {
        let mut node = Node::new(NodeId(id), uuid::Uuid::from_u128(id.into()), "h:1");
        node.zone = zone.to_owned();
        node.weight = weight;
        node
    }

    #[test]
    fn replicas_are_spread_over_nodes_and_zones() {
        let nodes: Vec<Node> = (1..=6).map(|id| node(id, ["a", "b", "c"][id as usize % 3], 1.0)).collect();
        let map = PlacementMap { nodes: nodes.clone(), ..Default::default() };
        let placed = place_replicas(&map, &nodes.iter().collect::<Vec<_>>(), Some(&[]), 12, 3);
        let mut replicas = BTreeMap::new();
        let mut leaders = BTreeMap::new();
        for partition in &placed {
            let mut zones: Vec<&str> =
                partition.iter().map(|id| map.node(*id).unwrap().zone.as_str()).collect();
            zones.sort_unstable();
            assert_eq!(zones, ["a", "b", "c"]);
            *leaders.entry(partition[0]).or_insert(0) += 1;
            partition.iter().for_each(|id| *replicas.entry(*id).or_insert(0) += 1);
        }
        assert!(replicas.values().all(|n| *n == 6), "{replicas:?}");
        assert!(leaders.values().all(|n| *n == 2), "{leaders:?}");
    }

    #[test]
    fn new_partitions_join_the_sets_of_their_siblings() {
        let nodes: Vec<Node> = (1..=6).map(|id| node(id, "", 1.0)).collect();
        let map = PlacementMap { nodes: nodes.clone(), ..Default::default() };
        let sibling = Partition { replicas: [1, 3, 5].map(NodeId).into(), ..Default::default() };
        for replicas in place_replicas(&map, &nodes.iter().collect::<Vec<_>>(), Some(&[sibling]), 7, 3) {
            assert!(replicas.iter().all(|node| node.0 % 2 == replicas[0].0 % 2), "{replicas:?}");
        }
    }

    #[test]
    fn default_number_of_replicas_depends_on_nodes() {
        assert_eq!([0, 1, 2, 3, 9].map(|nodes| replica_count(0, nodes)), [1, 1, 2, 3, 3]);
        assert_eq!(replica_count(5, 1), 5);
        assert_eq!([0, 1, 5].map(full_replica_count), [3, 1, 5]);
    }

    #[test]
    fn silent_nodes_vote_only_if_they_are_needed_and_a_minority() {
        let chosen = |nodes: u64, reachable: u64, factor| {
            let nodes = (1..=nodes).map(|id| node(id, "", 1.0)).collect();
            let reachable: Vec<NodeId> = (1..=reachable).map(NodeId).collect();
            with_absent_voters(&PlacementMap { nodes, ..Default::default() }, &reachable, factor)
                .map(|nodes| nodes.len())
        };
        assert_eq!([chosen(3, 2, 0), chosen(3, 2, 3), chosen(5, 3, 5)], [3, 3, 5].map(Some));
        assert_eq!([chosen(4, 3, 0), chosen(3, 2, 1)], [3, 2].map(Some));
        assert_eq!([chosen(3, 1, 0), chosen(2, 1, 0), chosen(5, 2, 5)], [None; 3]);
    }

    #[test]
    fn heavier_nodes_get_more_replicas() {
        let nodes = [node(1, "", 1.0), node(2, "", 3.0)];
        let map = PlacementMap { nodes: nodes.to_vec(), ..Default::default() };
        let placed = place_replicas(&map, &nodes.iter().collect::<Vec<_>>(), Some(&[]), 8, 1);
        assert_eq!(placed.iter().filter(|p| p[0] == NodeId(2)).count(), 6);
    }
}
