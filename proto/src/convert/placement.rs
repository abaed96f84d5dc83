//! The placement map.

use flotilla_model::Violation;
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::{
    CollectionPlacement, Node, NodeKind, NodeState, Partition, PlacementMap, Replacements, ReplicaChange,
    SlotMove, ring_slots,
};
use flotilla_model::schema::VectorSlot;

use super::collection::{collection_from_wire, collection_to_wire, vector_from_wire, vector_to_wire};
use super::enums::WireEnum as _;
use super::tenant::{tenancy_from_wire, tenancy_to_wire};
use crate::v1;

/// Converts the placement of a collection to a message.
pub fn placement_to_wire(placement: &CollectionPlacement) -> v1::CollectionPlacement {
    with_slots(placement, &placement.slots)
}

pub(super) fn placement_without_ring_slots(placement: &CollectionPlacement) -> v1::CollectionPlacement {
    with_slots(placement, if placement.has_ring_slots() { &[] } else { &placement.slots })
}

fn with_slots(placement: &CollectionPlacement, slots: &[u16]) -> v1::CollectionPlacement {
    let vector_slots = placement.spec.vector_slots.iter().map(|slot| v1::collection_placement::VectorSlot {
        column: slot.column.clone(),
        params: Some(vector_to_wire(&slot.spec)),
        is_dropped: slot.is_dropped,
    });
    v1::CollectionPlacement {
        vector_slots: vector_slots.collect(),
        collection: Some(collection_to_wire(placement)),
        partitions: placement.partitions.iter().map(partition_to_wire).collect(),
        slots: slots.iter().map(|owner| u32::from(*owner)).collect(),
        slot_move: placement.slot_move.as_ref().map(|m| v1::SlotMove {
            r#move: m.id,
            from: m.from.0,
            to: m.to.0,
            slots: m.slots.iter().map(|slot| u32::from(*slot)).collect(),
        }),
        tenancy: placement.tenancy.as_ref().map(tenancy_to_wire),
    }
}

fn partition_to_wire(partition: &Partition) -> v1::Partition {
    v1::Partition {
        id: partition.id.0,
        replicas: partition.replicas.iter().map(|node| node.0).collect(),
        learners: partition.learners.iter().map(|node| node.0).collect(),
        change: partition.change.map(|c| v1::PartitionChange {
            r#move: c.id,
            add: c.add.map_or(0, |node| node.0),
            remove: c.remove.map_or(0, |node| node.0),
        }),
    }
}

/// Converts the placement of a collection. Rejects slots without a valid partition.
pub fn placement_from_wire(placement: v1::CollectionPlacement) -> Result<CollectionPlacement, Violation> {
    let collection =
        placement.collection.ok_or_else(|| Violation::new("placement.collection", "is missing"))?;
    let (mut spec, id, epoch) = collection_from_wire(collection)?;
    for v1::collection_placement::VectorSlot { column, params, is_dropped } in placement.vector_slots {
        let params = vector_from_wire(&column, params.unwrap_or_default())?;
        spec.vector_slots.push(VectorSlot { column, spec: params, is_dropped });
    }
    let partitions: Vec<Partition> = placement
        .partitions
        .into_iter()
        .map(|p| Partition {
            id: PartitionId(p.id),
            replicas: p.replicas.into_iter().map(NodeId).collect(),
            learners: p.learners.into_iter().map(NodeId).collect(),
            change: p.change.map(|c| ReplicaChange {
                id: c.r#move,
                add: node_id(c.add),
                remove: node_id(c.remove),
            }),
        })
        .collect();
    let slot_count = spec.strategy.slots();
    let has_ring_slots = placement.slots.is_empty() && partitions.len() == spec.partitions as usize;
    let owners = placement.slots.into_iter().map(|ordinal| {
        u16::try_from(ordinal).ok().filter(|o| usize::from(*o) < partitions.len()).ok_or_else(|| {
            Violation::range("placement.slots", 0, partitions.len().saturating_sub(1), ordinal)
        })
    });
    let slots = if has_ring_slots {
        ring_slots(spec.partitions)
    } else {
        owners.collect::<Result<Vec<_>, _>>()?.into()
    };
    if slots.len() != slot_count {
        let description = format!("expected {slot_count} slots, got {}", slots.len());
        return Err(Violation::new("placement.slots", description));
    }
    let slot_move = placement.slot_move.map(|m| {
        Ok::<_, Violation>(SlotMove {
            id: m.r#move,
            from: PartitionId(m.from),
            to: PartitionId(m.to),
            slots: m.slots.into_iter().map(|slot| moved_slot(slot, slot_count)).collect::<Result<_, _>>()?,
        })
    });
    let slot_move = slot_move.transpose()?;
    let tenancy = placement.tenancy.map(tenancy_from_wire).transpose()?;
    let replacements = Replacements::default();
    Ok(CollectionPlacement { id, spec, epoch, partitions, slots, slot_move, replacements, tenancy })
}

fn moved_slot(slot: u32, slot_count: usize) -> Result<u16, Violation> {
    let slot = u16::try_from(slot).ok().filter(|slot| usize::from(*slot) < slot_count);
    slot.ok_or_else(|| Violation::new("placement.slot_move", "contains a slot that does not exist"))
}

fn node_id(id: u64) -> Option<NodeId> {
    (id != 0).then_some(NodeId(id))
}

/// Converts a node to a message.
pub fn node_to_wire(n: &Node) -> v1::Node {
    v1::Node {
        id: n.id.0,
        uuid: n.uuid.to_string(),
        address: n.address.clone(),
        weight: n.weight,
        peer_address: n.peer_address.clone(),
        zone: n.zone.clone(),
        role: n.role.into_wire(),
        state: n.state.into_wire(),
        ordinal: n.ordinal,
    }
}

/// Converts a node.
pub fn node_from_wire(n: v1::Node) -> Result<Node, Violation> {
    let uuid =
        n.uuid.parse().map_err(|_| Violation::new("node.uuid", format!("`{}` is not a uuid", n.uuid)))?;
    if !(n.weight.is_finite() && n.weight > 0.0 && n.weight <= 1e6) {
        return Err(Violation::new(
            "node.weight",
            format!("must be above 0 and at most 1e6, got {}", n.weight),
        ));
    }
    Ok(Node {
        id: NodeId(n.id),
        uuid,
        weight: n.weight,
        role: NodeKind::from_wire(n.role).unwrap_or(NodeKind::Shard),
        state: NodeState::from_wire(n.state).unwrap_or(NodeState::Active),
        address: n.address,
        peer_address: n.peer_address,
        zone: n.zone,
        ordinal: n.ordinal,
    })
}

/// Converts the placement map, without its entries, to one message.
pub fn map_to_wire(map: &PlacementMap) -> v1::PlacementMap {
    v1::PlacementMap {
        epoch: map.epoch.0,
        nodes: map.nodes.iter().map(node_to_wire).collect(),
        collections: map.collections.iter().map(|placement| placement_to_wire(placement)).collect(),
        meta: map.meta.iter().map(|node| node.0).collect(),
        aliases: map.aliases.iter().map(|(alias, name)| (alias.clone(), name.clone())).collect(),
        ..Default::default()
    }
}
