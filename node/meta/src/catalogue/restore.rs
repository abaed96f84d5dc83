//! Creates a collection from partitions that a restore has staged on nodes.

use flotilla_model::ids::{CollectionId, NodeId};
use flotilla_model::placement::AliasChange;
use flotilla_model::schema::CollectionSpec;
use serde::{Deserialize, Serialize};

use super::{Catalogue, ChangeError, Outcome, Owner};

/// A collection with staged partitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoredCollection {
    /// The id under which the nodes have staged the partitions.
    pub id: CollectionId,
    /// Schema.
    pub spec: CollectionSpec,
    /// The ordinal of the partition that owns each slot.
    pub slots: Vec<u16>,
    /// The node with the data of each partition.
    pub nodes: Vec<NodeId>,
    /// The tenant that owns the collection, if any.
    pub owner: Option<Owner>,
    /// Aliases to create. Names that are in use are skipped.
    pub aliases: Vec<String>,
}

impl Catalogue {
    /// Each partition gets one replica; [`replication`](crate::replication) adds the others. Idempotent.
    pub(super) fn restore(&mut self, restored: RestoredCollection) -> Result<Outcome, ChangeError> {
        let RestoredCollection { id, spec, slots, nodes, owner, aliases } = restored;
        if let Some(existing) = self.map.collection_by_id(id) {
            if existing.spec.name != spec.name {
                return Err(ChangeError::Exists(existing.spec.name.clone()));
            }
            return Ok(Outcome::Placement(existing.clone()));
        }
        if let Some(node) =
            nodes.iter().find(|id| !self.map.node(**id).is_some_and(|node| node.accepts_replicas()))
        {
            return Err(ChangeError::Stale(format!(
                "node {node} does not accept replicas any more: repeat the restore"
            )));
        }
        let name = spec.name.clone();
        let replication_factor = spec.replication_factor;
        self.create(id, CollectionSpec { replication_factor: 1, ..spec }, &nodes, owner)?;
        let index = self.position(&name)?;
        let placement = &mut *self.map.collections[index];
        placement.spec.replication_factor = replication_factor;
        placement.slots = slots;
        for (partition, node) in placement.partitions.iter_mut().zip(nodes) {
            partition.replicas = vec![node];
        }
        let placement = placement.clone();
        for alias in aliases {
            if self.map.resolve(&alias).is_none() {
                // The collection exists already. The caller finds the aliases that exceed the limit in the map.
                let _skipped =
                    self.update_aliases(vec![AliasChange::Set { alias, collection: name.clone() }]);
            }
        }
        Ok(Outcome::Placement(placement))
    }
}
