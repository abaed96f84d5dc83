//! Collections, their partitions, and the owners of their slots.

use std::collections::BTreeMap;

use flotilla_model::history::removed_at_ms;
use flotilla_model::ids::{CollectionId, Epoch, NodeId, PartitionId};
use flotilla_model::limits::{
    CLUSTER_ANNOTATIONS_BYTES_MAX, CLUSTER_LISTS_BYTES_MAX, COLLECTIONS_MAX, PARTITIONS_MAX,
    SMALL_MAP_COLLECTIONS_MAX, TENANT_ANNOTATIONS_BYTES_MAX, TENANT_LISTS_BYTES_MAX,
    UNCOUNTED_SETTINGS_BYTES_MAX,
};
use flotilla_model::placement::{CollectionPlacement, Partition, initial_slots};
use flotilla_model::record::Key;
use flotilla_model::schema::{
    CollectionChange, CollectionSpec, Embedding, Strategy, annotation_bytes, check_max,
};
use flotilla_model::tenant::Tenancy;

use super::moves::MoveKind;
use super::{Catalogue, ChangeError, Outcome, Owner, replica_placement};

/// The first command set with more than [`SMALL_MAP_COLLECTIONS_MAX`] collections. Until it is active, all
/// nodes apply the limits of older versions, so that the replay of an older log has the same results.
const LARGE_MAP_COMMAND_SET: u32 = 10;
/// The first command set that places partitions in copy sets.
const COPY_SETS_COMMAND_SET: u32 = 15;

/// A limit on a part of the descriptions of all collections, because each process keeps them in memory.
struct SpecQuota {
    field: &'static str,
    items: &'static str,
    bytes_of: fn(&CollectionSpec) -> usize,
    tenant_bytes_max: usize,
    cluster_bytes_max: usize,
}

const QUOTAS: [SpecQuota; 3] = [
    SpecQuota {
        field: "text_settings",
        items: "bytes of stop words and synonyms",
        bytes_of: CollectionSpec::word_list_bytes,
        tenant_bytes_max: TENANT_LISTS_BYTES_MAX,
        cluster_bytes_max: CLUSTER_LISTS_BYTES_MAX,
    },
    SpecQuota {
        field: "annotations",
        items: "bytes",
        bytes_of: |spec| annotation_bytes(&spec.annotations),
        tenant_bytes_max: TENANT_ANNOTATIONS_BYTES_MAX,
        cluster_bytes_max: CLUSTER_ANNOTATIONS_BYTES_MAX,
    },
    SpecQuota {
        field: "embedding",
        items: "bytes in definitions of derived vectors",
        bytes_of: |spec| spec.embeddings.values().map(Embedding::bytes).sum(),
        tenant_bytes_max: TENANT_ANNOTATIONS_BYTES_MAX,
        cluster_bytes_max: CLUSTER_ANNOTATIONS_BYTES_MAX,
    },
];

impl Catalogue {
    pub(super) fn create(
        &mut self,
        id: CollectionId,
        spec: CollectionSpec,
        alive: &[NodeId],
        owner: Option<Owner>,
    ) -> Result<Outcome, ChangeError> {
        if self.map.resolve(&spec.name).is_some() {
            return Err(ChangeError::Exists(spec.name));
        }
        if self.command_set < LARGE_MAP_COMMAND_SET && self.map.collections.len() >= SMALL_MAP_COLLECTIONS_MAX
        {
            return Err(ChangeError::LimitReached(format!(
                "the limit of {SMALL_MAP_COLLECTIONS_MAX} collections is reached: upgrade all nodes, or delete one"
            )));
        }
        if self.map.collections.len() >= COLLECTIONS_MAX {
            return Err(ChangeError::LimitReached(format!(
                "the limit of {COLLECTIONS_MAX} collections is reached: delete one first"
            )));
        }
        spec.check()?;
        let tenancy = self.tenancy(&spec.name, owner)?;
        self.check_quotas(&spec, tenancy.as_ref())?;
        let partitions = self.new_partitions(&[], spec.partitions, spec.replication_factor, alive)?;
        let slots = initial_slots(&spec);
        let epoch = self.next_epoch();
        let slot_move = None;
        let replacements = Default::default();
        let placement =
            CollectionPlacement { id, spec, epoch, partitions, slots, slot_move, replacements, tenancy };
        self.map.collections.insert(placement.clone());
        Ok(Outcome::Placement(placement))
    }

    /// Rejects a new description if its tenant or the cluster would exceed one of the [`QUOTAS`].
    fn check_quotas(&self, spec: &CollectionSpec, tenancy: Option<&Tenancy>) -> Result<(), ChangeError> {
        let table = &self.map.collections;
        let counts_all = self.command_set < LARGE_MAP_COMMAND_SET;
        let uncounted_bytes_max = if counts_all { 0 } else { UNCOUNTED_SETTINGS_BYTES_MAX };
        for SpecQuota { field, items, bytes_of, tenant_bytes_max, cluster_bytes_max } in QUOTAS {
            let mut cluster_bytes = bytes_of(spec);
            if cluster_bytes <= uncounted_bytes_max {
                continue;
            }
            let mut tenant_bytes = cluster_bytes;
            let others: Vec<_> = if counts_all { table.iter().collect() } else { table.large().collect() };
            for other in others {
                let bytes = bytes_of(&other.spec);
                // The upkeep of the history limits the deleted collections.
                let is_removed = removed_at_ms(&other.spec.name).is_some();
                if bytes <= uncounted_bytes_max || other.spec.name == spec.name || is_removed {
                    continue;
                }
                cluster_bytes += bytes;
                if tenancy.zip(other.tenancy.as_ref()).is_some_and(|(own, other)| own.tenant == other.tenant)
                {
                    tenant_bytes += bytes;
                }
            }
            check_max(field, &format!("{items} of the tenant"), tenant_bytes_max, tenant_bytes)?;
            check_max(field, &format!("{items} in the cluster"), cluster_bytes_max, cluster_bytes)?;
        }
        Ok(())
    }

    /// Creates `count` partitions and places their replicas on the nodes in `alive`.
    fn new_partitions(
        &mut self,
        siblings: &[Partition],
        count: u32,
        replication_factor: u32,
        alive: &[NodeId],
    ) -> Result<Vec<Partition>, ChangeError> {
        let nodes: Vec<_> = self
            .map
            .nodes
            .iter()
            .filter(|node| node.accepts_replicas() && alive.contains(&node.id))
            .collect();
        let replicas = replica_placement::replica_count(replication_factor, nodes.len());
        if nodes.len() < replicas as usize {
            let reason = format!(
                "each replica needs its own shard node: {replicas} requested, {} available",
                nodes.len()
            );
            return Err(ChangeError::Invalid("spec.replication_factor".into(), reason));
        }
        // The replay of an older log must have the same results.
        let siblings = (self.command_set >= COPY_SETS_COMMAND_SET).then_some(siblings);
        let chosen =
            replica_placement::place_replicas(&self.map, &nodes, siblings, count as usize, replicas as usize);
        let learners = self.read_replicas();
        let first = self.next_partition;
        self.next_partition += u64::from(count);
        let partitions = (0..).zip(chosen).map(|(n, replicas)| Partition {
            learners: learners.clone(),
            ..Partition::new(PartitionId(first + n), replicas)
        });
        Ok(partitions.collect())
    }

    pub(super) fn update(&mut self, name: &str, change: CollectionChange) -> Result<Outcome, ChangeError> {
        let mut placement = self.collection(name)?.clone();
        let spec = placement.spec.changed(change)?;
        self.check_quotas(&spec, placement.tenancy.as_ref())?;
        placement.spec = spec;
        // Open replacements have staged records for the former schema.
        placement.replacements.open.clear();
        Ok(self.store(placement))
    }

    /// Stores a changed collection with a new epoch.
    fn store(&mut self, mut placement: CollectionPlacement) -> Outcome {
        placement.epoch = self.next_epoch();
        self.map.collections.insert(placement.clone());
        Outcome::Placement(placement)
    }

    /// Open replacements continue unless the vector is renamed, which changes the schema of their records.
    pub(super) fn complete_fill(&mut self, id: CollectionId, column: &str) -> Outcome {
        let epoch = self.next_epoch();
        if let Some(mut placement) = self.map.collections.by_id_mut(id) {
            let vectors = placement.spec.vectors.len();
            if placement.spec.complete_fill(column) {
                placement.epoch = epoch;
            }
            if placement.spec.vectors.len() != vectors {
                placement.replacements.open.clear();
            }
        }
        Outcome::Epoch(epoch)
    }

    pub(super) fn set_replication_factor(&mut self, name: &str, factor: u32) -> Result<Outcome, ChangeError> {
        let mut placement = self.collection(name)?.clone();
        replica_placement::check_replication_factor(&self.map, factor)?;
        placement.spec.replication_factor = factor;
        Ok(self.store(placement))
    }

    pub(super) fn set_learners(
        &mut self,
        id: CollectionId,
        epoch: Epoch,
        learners: Vec<Vec<NodeId>>,
    ) -> Result<Outcome, ChangeError> {
        // The start of a move does not change the epoch of its collection.
        let unchanged = self.map.collection_by_id(id).filter(|collection| {
            collection.epoch == epoch
                && collection.partitions.iter().all(|partition| partition.change.is_none())
        });
        let mut placement =
            unchanged.ok_or_else(|| ChangeError::Stale("the collection has changed".into()))?.clone();
        for (partition, mut learners) in placement.partitions.iter_mut().zip(learners) {
            learners.retain(|node| self.map.node(*node).is_some() && !partition.replicas.contains(node));
            partition.learners = learners;
        }
        Ok(self.store(placement))
    }

    /// The epochs of the collections stay, because the order of the replicas affects no request.
    pub(super) fn set_preferred_leaders(&mut self, leaders: &BTreeMap<PartitionId, NodeId>) -> Outcome {
        for (id, leader) in leaders {
            if let Some(collection) = self.map.collections.by_partition(*id).map(|collection| collection.id)
                && let Some(mut collection) = self.map.collections.by_id_mut(collection)
                && let Some(partition) =
                    collection.partitions.iter_mut().find(|partition| partition.id == *id)
                && let Some(position) = partition.replicas.iter().position(|node| node == leader)
            {
                partition.replicas.swap(0, position);
            }
        }
        Outcome::Epoch(self.next_epoch())
    }

    pub(super) fn delete(&mut self, name: &str) -> Result<Outcome, ChangeError> {
        let id = self.collection(name)?.id;
        self.map.collections.remove(name);
        self.map.aliases.remove_collection(name);
        self.moves.abort_collection(id);
        self.remove_entries(id);
        Ok(Outcome::Epoch(self.next_epoch()))
    }

    /// Adds partitions, which own no slots at first. With strategy `range`, splits ranges first; both halves
    /// keep their owner.
    pub(super) fn grow(
        &mut self,
        name: &str,
        partitions: u32,
        alive: &[NodeId],
        splits: Vec<Key>,
    ) -> Result<Outcome, ChangeError> {
        let mut placement = self.collection(name)?.clone();
        let current = placement.partitions.len() as u32;
        if partitions < current || partitions > PARTITIONS_MAX {
            let reason = format!("must be {current} to {PARTITIONS_MAX}, got {partitions}");
            return Err(ChangeError::Invalid("partitions".into(), reason));
        }
        let id = placement.id;
        if !splits.is_empty()
            && self
                .moves
                .open()
                .any(|m| m.planned.collection == id && matches!(m.planned.kind, MoveKind::Slots { .. }))
        {
            // A slot move identifies ranges by their number, and a split changes the numbers.
            return Err(ChangeError::Stale(
                "ranges of the collection are still moving: retry when their moves have ended".into(),
            ));
        }
        let replication_factor = placement.spec.replication_factor;
        let mut spec = placement.spec.clone();
        let mut slots = placement.slots.clone();
        let has_splits = !splits.is_empty();
        split(&mut spec, &mut slots, splits);
        spec.partitions = partitions;
        spec.check()?;
        let added =
            self.new_partitions(&placement.partitions, partitions - current, replication_factor, alive)?;
        placement.partitions.extend(added);
        if has_splits {
            placement.replacements.open.clear();
        }
        placement.spec = spec;
        placement.slots = slots;
        Ok(self.store(placement))
    }
}

/// Adds split points. Both halves of a range keep its owner.
fn split(spec: &mut CollectionSpec, slots: &mut Vec<u16>, keys: Vec<Key>) {
    let Strategy::Range { splits } = &mut spec.strategy else { return };
    for key in keys {
        let index = splits.partition_point(|split| *split < key);
        if splits.get(index) != Some(&key)
            && let Some(owner) = slots.get(index).copied()
        {
            splits.insert(index, key);
            slots.insert(index + 1, owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::limits::TEXT_LIST_BYTES_MAX;
    use flotilla_model::placement::Node;
    use flotilla_model::schema::{FieldType, TextSettings, WordList};

    use super::*;

    #[test]
    fn word_lists_of_the_cluster_are_limited() {
        let mut catalogue = Catalogue::default();
        catalogue.add_node(Node::new(NodeId(0), uuid::Uuid::nil(), "h:1")).unwrap();
        let synonyms = Some(WordList::new("#".repeat(TEXT_LIST_BYTES_MAX)));
        let text_settings = [("t".to_owned(), TextSettings { synonyms, ..Default::default() })].into();
        let fields = [("t".to_owned(), FieldType::TEXT)].into();
        let spec = CollectionSpec { partitions: 1, fields, text_settings, ..Default::default() };
        let fitting = CLUSTER_LISTS_BYTES_MAX / TEXT_LIST_BYTES_MAX;
        for n in 0..=fitting {
            let spec = CollectionSpec { name: n.to_string(), ..spec.clone() };
            let created = catalogue.create(CollectionId::from_u128(n as u128), spec, &[NodeId(1)], None);
            assert_eq!(created.is_ok(), n < fitting);
        }
        let same_size = CollectionChange { text_settings: spec.text_settings, ..Default::default() };
        assert!(catalogue.update("0", same_size).is_ok());
    }
}
