//! Decides which silent nodes lose their replicas, and which ones leave the cluster. Pure functions.
//!
//! Healing only plans moves, which add a replica before they remove one, and which need a quorum. It never
//! forces a membership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_model::placement::{Node, NodeKind, NodeState, PlacementMap};
use smart_default::SmartDefault;

use super::catalogue::scaling;

/// A node without an answer for this time is silent. Shorter gaps occur during elections.
const SILENCE_MIN: Duration = Duration::from_secs(2);
/// Silence after which a drained node counts as stopped for good. A restart takes less time.
const STOPPED_AFTER: Duration = Duration::from_secs(30);
/// Healing stops if more than one node is silent, and more than 1/3 of them: a zone may fail, but not the
/// network.
const SILENT_DIVISOR: usize = 3;

/// Settings of healing and balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct Options {
    /// Silence after which the replicas of a shard node are rebuilt elsewhere, and a read replica is removed
    /// (default 5 min). Zero disables both.
    #[default(Duration::from_secs(300))]
    pub heal_after: Duration,
    /// How long the same nodes must have answered before the cluster moves replicas and leaders to even them
    /// out (default 10 s). `None` disables this.
    #[default(Some(Duration::from_secs(10)))]
    pub balance_after: Option<Duration>,
}

/// The next steps of healing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealingPlan {
    /// Shard nodes that must lose their replicas.
    pub evacuate: BTreeSet<NodeId>,
    /// Nodes to remove from the cluster.
    pub remove: Vec<NodeId>,
    /// Why the replicas of other silent nodes stay for now; empty if there are none.
    pub note: String,
}

/// Returns the next steps. `silence` contains the time since the last answer of each node. An operator
/// removes the drained nodes of its StatefulSet itself, because it must release their volumes first.
pub fn plan(
    map: &PlacementMap,
    silence: &BTreeMap<NodeId, Duration>,
    heal_after: Duration,
    has_operator: bool,
) -> HealingPlan {
    let mut plan = HealingPlan::default();
    let mut failed: Vec<(NodeId, Duration)> = Vec::new();
    for node in &map.nodes {
        let silent_for = silence.get(&node.id).copied().unwrap_or_default();
        if silent_for < SILENCE_MIN.min(enabled(heal_after)) {
            continue;
        }
        if scaling::is_released(map, node) {
            let is_stopped = silent_for >= STOPPED_AFTER.min(enabled(heal_after));
            if has_successor(map, node) || is_stopped && !(has_operator && node.ordinal.is_some()) {
                plan.remove.push(node.id);
            }
        } else if node.role == NodeKind::Replica {
            plan.remove.extend((silent_for >= enabled(heal_after)).then_some(node.id));
        } else if node.state == NodeState::Draining {
            plan.evacuate.insert(node.id);
        } else if scaling::voting_replicas(map, node.id) > 0 {
            failed.push((node.id, silent_for));
        }
    }
    let members = scaling::active_shard_nodes(map) as usize;
    if failed.len() > 1 && failed.len() * SILENT_DIVISOR > members {
        plan.note = format!(
            "{} of {members} shard nodes are silent, so the cause may be the network. If they are lost, replace them with `flotilla \
             ctl replace`, or start them with empty data folders",
            failed.len()
        );
        return plan;
    }
    for (node, silent_for) in failed {
        if silent_for >= enabled(heal_after) {
            plan.evacuate.insert(node);
        } else if heal_after.is_zero() {
            plan.note = format!("node {node} is silent, and cluster.heal_after_seconds is 0");
        } else {
            let seconds = (heal_after - silent_for).as_secs();
            plan.note = format!("node {node} is silent: its replicas are rebuilt elsewhere in {seconds} s");
        }
    }
    plan
}

/// Returns a time that is never reached if healing is disabled.
fn enabled(heal_after: Duration) -> Duration {
    if heal_after.is_zero() { Duration::MAX } else { heal_after }
}

/// Whether a later member has the address of this node.
fn has_successor(map: &PlacementMap, node: &Node) -> bool {
    map.nodes.iter().any(|other| other.id > node.id && other.peer_address == node.peer_address)
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::{Epoch, PartitionId};
    use flotilla_model::placement::{CollectionPlacement, Partition};

    use super::*;

    const HEAL_AFTER: Duration = Duration::from_secs(300);

    /// Returns a cluster in which the first `holders` nodes have a replica.
    fn map(nodes: u64, holders: u64) -> PlacementMap {
        let node = |id: u64| Node {
            peer_address: format!("h{id}:1"),
            ordinal: Some(id as u32 - 1),
            ..Node::new(NodeId(id), uuid::Uuid::from_u128(id.into()), "h:1")
        };
        let collection = CollectionPlacement {
            id: uuid::Uuid::nil(),
            spec: Default::default(),
            epoch: Epoch(1),
            partitions: vec![Partition::new(PartitionId(1), (1..=holders).map(NodeId).collect())],
            slots: Vec::new().into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        PlacementMap {
            nodes: (1..=nodes).map(node).collect(),
            collections: [collection].into(),
            ..Default::default()
        }
    }

    fn silence(nodes: &[u64], seconds: u64) -> BTreeMap<NodeId, Duration> {
        nodes.iter().map(|node| (NodeId(*node), Duration::from_secs(seconds))).collect()
    }

    #[test]
    fn silent_node_is_healed_after_the_configured_time() {
        let early = plan(&map(4, 3), &silence(&[2], 299), HEAL_AFTER, false);
        assert!(early.evacuate.is_empty() && early.note.contains("in 1 s"), "{early:?}");
        let due = plan(&map(4, 3), &silence(&[2], 300), HEAL_AFTER, false);
        assert_eq!(due, HealingPlan { evacuate: [NodeId(2)].into(), ..Default::default() });
        assert!(plan(&map(4, 3), &silence(&[2], 9_999), Duration::ZERO, false).evacuate.is_empty());
        assert_eq!(
            plan(&map(4, 3), &silence(&[4], 9_999), HEAL_AFTER, false),
            HealingPlan::default(),
            "it may return"
        );
    }

    #[test]
    fn many_silent_nodes_stop_the_healing() {
        let two_of = |nodes| plan(&map(nodes, 5), &silence(&[1, 2], 300), HEAL_AFTER, false);
        assert!(two_of(5).evacuate.is_empty() && two_of(5).note.starts_with("2 of 5"));
        assert_eq!(two_of(6).evacuate.len(), 2, "one of three zones");
    }

    #[test]
    fn drained_nodes_and_read_replicas_leave_when_they_have_stopped() {
        let mut map = map(5, 3);
        map.nodes[3].state = NodeState::Draining;
        map.nodes[4].role = NodeKind::Replica;
        let removed = |map: &PlacementMap, seconds, has_operator| {
            plan(map, &silence(&[4, 5], seconds), HEAL_AFTER, has_operator).remove
        };
        assert_eq!(removed(&map, 29, false), []);
        assert_eq!(removed(&map, 30, false), [NodeId(4)]);
        assert_eq!(removed(&map, 300, true), [NodeId(5)]);
        map.nodes[4].peer_address = map.nodes[3].peer_address.clone();
        assert_eq!(removed(&map, 2, true), [NodeId(4)], "another node has its address");
    }
}
