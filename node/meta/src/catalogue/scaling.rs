//! Scaling of shard nodes: the requested number, and the number that is safe.
//!
//! As in a StatefulSet, the nodes with the highest ordinals leave first. An operator requests a number of
//! nodes ([`ScaleTarget::target`]). The nodes beyond it are drained: `MetaController` moves their replicas
//! away. A node is **released** when it is draining, holds no voting replica and has no vote in the meta
//! group. Only then may its process stop for good. The **floor** is the highest ordinal that is not released,
//! plus one. With fewer nodes, data would be lost.
//!
//! Raising or cancelling a request reactivates nodes and aborts their moves. It does not affect nodes that an
//! operator drained manually.

use std::collections::BTreeSet;

use flotilla_model::ids::NodeId;
use flotilla_model::placement::{Node, NodeKind, NodeState, PlacementMap};
use flotilla_model::stored::message;

use super::moves::MoveKind;
use super::{Catalogue, ChangeError, Outcome};

/// A request for a number of shard nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScaleTarget {
    /// Requested number; `None` without a request.
    pub target: Option<u32>,
    /// Nodes that are draining because of the request.
    pub leaving: BTreeSet<NodeId>,
}
message!(ScaleTarget { target = 1, leaving = 2 });

impl ScaleTarget {
    /// Removes a node that has left. After the last one, the request is complete.
    pub(super) fn node_left(&mut self, node: NodeId) {
        if self.leaving.remove(&node) && self.leaving.is_empty() {
            self.target = None;
        }
    }
}

/// All shard nodes, including draining ones.
fn shards(map: &PlacementMap) -> impl Iterator<Item = &Node> {
    map.nodes.iter().filter(|node| node.role == NodeKind::Shard)
}

/// Number of shard nodes that are not draining.
pub fn active_shard_nodes(map: &PlacementMap) -> u32 {
    u32::try_from(map.nodes.iter().filter(|node| node.accepts_replicas()).count()).unwrap_or(u32::MAX)
}

/// Largest number of replicas of one partition.
pub fn replicas_per_partition_max(map: &PlacementMap) -> u32 {
    // After a change of the replication factor, the replicas do not exist yet.
    let replicas = map
        .collections
        .layouts()
        .map(|(layout, _)| layout.partition.target_replicas().len().max(layout.replication_factor as usize));
    u32::try_from(replicas.max().unwrap_or(0)).unwrap_or(u32::MAX)
}

/// Number of partitions with a voting replica on the node, including replicas that are being added or
/// removed.
pub fn voting_replicas(map: &PlacementMap, node: NodeId) -> usize {
    map.count_partitions(|partition, _| {
        partition.replicas.contains(&node)
            || partition.change.is_some_and(|change| change.add == Some(node) || change.remove == Some(node))
    })
}

/// Whether the node can stop for good without data loss.
pub fn is_released(map: &PlacementMap, node: &Node) -> bool {
    node.state == NodeState::Draining && !map.meta.contains(&node.id) && voting_replicas(map, node.id) == 0
}

/// Minimum number of shard nodes without data loss, counted by ordinals.
pub fn floor(map: &PlacementMap) -> u32 {
    ordinals_end(shards(map).filter(|node| !is_released(map, node)))
}

/// Whether the shard node with the highest ordinal can stop for good.
pub fn is_scale_in_safe(map: &PlacementMap) -> bool {
    floor(map) < ordinals_end(shards(map))
}

/// Returns the highest ordinal plus one, or the number of nodes if that is larger (some may have no ordinal).
/// A draining node without an ordinal does not count: it has usually lost its ordinal to its successor.
fn ordinals_end<'a>(nodes: impl Iterator<Item = &'a Node>) -> u32 {
    let nodes = nodes.filter(|node| node.ordinal.is_some() || node.accepts_replicas());
    let (count, ordinal) = nodes.fold((0_u32, 0), |(count, highest), node| {
        (count + 1, node.ordinal.map_or(highest, |ordinal| highest.max(ordinal.saturating_add(1))))
    });
    count.max(ordinal)
}

impl Catalogue {
    /// Requests a number of shard nodes. `None` cancels the request.
    pub(crate) fn scale(&mut self, target: Option<u32>) -> Result<Outcome, ChangeError> {
        let leaving = match target {
            Some(target) => self.nodes_beyond(target)?,
            None => BTreeSet::new(),
        };
        let former = std::mem::take(&mut self.scaling);
        let returning: Vec<NodeId> = former.leaving.difference(&leaving).copied().collect();
        for node in &returning {
            if self.map.node(*node).is_some() {
                self.set_node_state(*node, NodeState::Active)?;
            }
        }
        self.abort_moves_from(&returning)?;
        for node in &leaving {
            self.set_node_state(*node, NodeState::Draining)?;
        }
        self.scaling.target = target.filter(|_| !leaving.is_empty());
        self.scaling.leaving = leaving;
        Ok(Outcome::Epoch(self.map.epoch))
    }

    /// Lowers the target, if necessary, so that this node leaves.
    pub(super) fn leave(&mut self, node: NodeId) -> Result<Outcome, ChangeError> {
        let member = self.map.node(node).ok_or(ChangeError::NoNode(node.0))?;
        let Some(ordinal) = member.ordinal.filter(|_| member.role == NodeKind::Shard) else {
            let reason = format!(
                "node {node} is not a shard node with an ordinal (--shard-id): drain it by its id instead"
            );
            return Err(ChangeError::Invalid("scale.to".into(), reason));
        };
        let target = self.scaling.target.map_or(ordinal, |target| target.min(ordinal));
        self.scale(Some(target))
    }

    /// Raises the target, if necessary, so that this node stays.
    pub(super) fn stay(&mut self, node: NodeId) -> Result<Outcome, ChangeError> {
        let ordinal = self.map.node(node).ok_or(ChangeError::NoNode(node.0))?.ordinal;
        let (Some(ordinal), true) = (ordinal, self.scaling.leaving.contains(&node)) else {
            return Ok(Outcome::Epoch(self.map.epoch));
        };
        self.scale(Some(ordinal.saturating_add(1)))
    }

    /// Returns the nodes that must leave for this target, without those that an operator is already draining.
    fn nodes_beyond(&self, target: u32) -> Result<BTreeSet<NodeId>, ChangeError> {
        let nodes_min = replicas_per_partition_max(&self.map).max(1);
        if target < nodes_min {
            return Err(invalid_target(format!(
                "must be at least {nodes_min}, got {target}: a partition has {nodes_min} replicas, each on its own node"
            )));
        }
        if let Some(node) = shards(&self.map).find(|node| node.ordinal.is_none() && node.accepts_replicas()) {
            let reason = format!("node {} has no ordinal (--shard-id): drain it by its id instead", node.id);
            return Err(invalid_target(reason));
        }
        let is_managed = |node: &Node| node.accepts_replicas() || self.scaling.leaving.contains(&node.id);
        let leaving: BTreeSet<NodeId> = shards(&self.map)
            .filter(|node| node.ordinal.is_some_and(|ordinal| ordinal >= target) && is_managed(node))
            .map(|node| node.id)
            .collect();
        let remaining =
            shards(&self.map).filter(|node| is_managed(node) && !leaving.contains(&node.id)).count();
        if (remaining as u64) < u64::from(nodes_min) {
            return Err(invalid_target(format!(
                "only {remaining} nodes would remain, but a partition has {nodes_min} replicas"
            )));
        }
        Ok(leaving)
    }

    /// Aborts the moves of replicas away from these nodes.
    fn abort_moves_from(&mut self, nodes: &[NodeId]) -> Result<(), ChangeError> {
        let open = self.moves.open().filter_map(|m| match m.planned.kind {
            MoveKind::Replica { add: Some(_), remove: Some(node), .. } if nodes.contains(&node) => Some(m.id),
            _ => None,
        });
        let open: Vec<u64> = open.collect();
        open.into_iter().try_for_each(|id| self.abort(id))
    }
}

fn invalid_target(reason: String) -> ChangeError {
    ChangeError::Invalid("scale.to".into(), reason)
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::{Epoch, PartitionId};
    use flotilla_model::placement::{CollectionPlacement, Partition};
    use flotilla_model::schema::CollectionSpec;
    use uuid::Uuid;

    use super::super::Change;
    use super::super::moves::{MoveState, PlannedMove};
    use super::*;
    use crate::plan::{PlanInput, plan_scale};

    /// Nodes with ids from 1 and ordinals from 0, and one partition for each list of replicas.
    fn catalogue(nodes: u64, partitions: &[&[u64]]) -> Catalogue {
        let mut catalogue = Catalogue::default();
        for n in 1..=nodes {
            let mut node = Node::new(NodeId(0), Uuid::from_u128(n.into()), "h:1");
            node.ordinal = Some(n as u32 - 1);
            catalogue.apply_change(Change::AddNode(node)).unwrap();
        }
        let partition = |(n, nodes): (usize, &&[u64])| {
            Partition::new(PartitionId(n as u64 + 1), nodes.iter().map(|id| NodeId(*id)).collect())
        };
        let placement = CollectionPlacement {
            id: Uuid::nil(),
            spec: CollectionSpec::default(),
            epoch: Epoch(1),
            partitions: partitions.iter().enumerate().map(partition).collect(),
            slots: Vec::new().into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        catalogue.map.collections.insert(placement);
        catalogue
    }

    fn states(catalogue: &Catalogue) -> Vec<bool> {
        catalogue.map.nodes.iter().map(Node::accepts_replicas).collect()
    }

    #[test]
    fn plan_moves_replicas_only_to_remaining_nodes() {
        let mut catalogue = catalogue(5, &[&[1, 4, 5]]);
        let input = PlanInput { alive: (1..=5).map(NodeId).collect(), ..PlanInput::default() };
        let planned = plan_scale(catalogue.clone(), 3, &input).unwrap();
        assert_eq!(planned.leaving, [NodeId(4), NodeId(5)]);
        let targets = planned.plan.moves.iter().filter_map(|m| match m.kind {
            MoveKind::Replica { add, .. } => add,
            MoveKind::Slots { .. } => None,
        });
        assert_eq!(targets.collect::<BTreeSet<_>>(), BTreeSet::from([NodeId(2), NodeId(3)]));
        let error = plan_scale(catalogue.clone(), 2, &input).unwrap_err();
        assert!(error.to_string().contains("at least 3, got 2"), "{error}");

        catalogue.scale(Some(3)).unwrap();
        assert_eq!(plan_scale(catalogue, 4, &input).unwrap().returning, [NodeId(4)]);
    }

    #[test]
    fn floor_falls_once_drained_nodes_are_empty() {
        let mut catalogue = catalogue(4, &[&[1, 2], &[3, 4]]);
        assert_eq!((floor(&catalogue.map), is_scale_in_safe(&catalogue.map)), (4, false));
        catalogue.apply_change(Change::Scale(Some(3))).unwrap();
        assert_eq!(states(&catalogue), [true, true, true, false]);
        assert_eq!(
            (catalogue.scaling.target, floor(&catalogue.map)),
            (Some(3), 4),
            "node 4 still holds a replica"
        );
        catalogue.map.collections.first_mut().unwrap().partitions[1].replicas = vec![NodeId(3), NodeId(1)];
        assert_eq!((floor(&catalogue.map), is_scale_in_safe(&catalogue.map)), (3, true));
        catalogue.map.meta = vec![NodeId(4)];
        assert_eq!(floor(&catalogue.map), 4, "node 4 votes in the meta group");
    }

    #[test]
    fn cancelled_scale_in_reactivates_nodes_and_aborts_moves() {
        let mut catalogue = catalogue(5, &[&[1, 2], &[4, 5]]);
        catalogue.set_node_state(NodeId(2), NodeState::Draining).unwrap();
        catalogue.apply_change(Change::Scale(Some(3))).unwrap();
        assert_eq!(states(&catalogue), [true, false, true, false, false]);
        let kind =
            MoveKind::Replica { partition: PartitionId(2), add: Some(NodeId(1)), remove: Some(NodeId(5)) };
        let planned = PlannedMove { collection: Uuid::nil(), kind, bytes: 0, reason: "scale".into() };
        let epoch = catalogue.map.epoch;
        catalogue.apply_change(Change::QueueMoves { epoch, moves: vec![planned] }).unwrap();
        catalogue.apply_change(Change::StartMove { id: 1 }).unwrap();
        catalogue.apply_change(Change::Scale(Some(4))).unwrap();
        assert_eq!(states(&catalogue), [true, false, true, true, false]);
        assert_eq!(catalogue.moves.get(1).map(|m| m.state), Some(MoveState::Running));
        catalogue.apply_change(Change::Scale(None)).unwrap();
        assert_eq!(
            states(&catalogue),
            [true, false, true, true, true],
            "a manually drained node stays draining"
        );
        assert_eq!(catalogue.moves.get(1).map(|m| m.state), Some(MoveState::Aborted));
        assert_eq!(catalogue.scaling, ScaleTarget::default());
    }

    #[test]
    fn leave_requests_combine_in_any_order() {
        let leaving = |order: &[u64]| {
            let mut catalogue = catalogue(4, &[&[1]]);
            order.iter().for_each(|node| drop(catalogue.apply_change(Change::Leave(NodeId(*node))).unwrap()));
            catalogue
        };
        let mut catalogue = leaving(&[3, 4]);
        assert_eq!((catalogue.scaling.target, states(&catalogue)), (Some(2), vec![true, true, false, false]));
        assert_eq!(catalogue.scaling, leaving(&[4, 3]).scaling);
        catalogue.apply_change(Change::Stay(NodeId(1))).unwrap();
        assert_eq!(catalogue.scaling.target, Some(2), "node 1 was not leaving");
        catalogue.apply_change(Change::Stay(NodeId(3))).unwrap();
        assert_eq!((catalogue.scaling.target, states(&catalogue)), (Some(3), vec![true, true, true, false]));
        catalogue.apply_change(Change::Stay(NodeId(4))).unwrap();
        assert_eq!((catalogue.scaling.target, states(&catalogue)), (None, vec![true; 4]));
    }

    #[test]
    fn too_low_targets_are_rejected() {
        let mut two = catalogue(3, &[&[1, 2]]);
        let error_of = |catalogue: &mut Catalogue, to| {
            format!("{:?}", catalogue.apply_change(Change::Scale(Some(to))).unwrap_err())
        };
        assert!(error_of(&mut two, 1).contains("at least 2, got 1"));
        assert!(error_of(&mut catalogue(1, &[]), 0).contains("scale.to"));
        two.map.nodes[0].ordinal = None;
        assert!(error_of(&mut two, 2).contains("node 1 has no ordinal"));
    }
}
