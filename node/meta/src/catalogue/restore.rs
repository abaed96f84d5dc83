//! Creates a collection from partitions that a restore has staged on nodes.

use flotilla_model::ids::{CollectionId, NodeId};
use flotilla_model::placement::AliasChange;
use flotilla_model::schema::CollectionSpec;
use flotilla_model::stored::message;

use super::{Catalogue, ChangeError, Outcome, Owner};

/// A collection with staged partitions.
#[derive(Clone, Debug, PartialEq)]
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
message!(RestoredCollection { id = 1, spec = 2, slots = 3, nodes = 4, owner = 5, aliases = 6 });

impl Catalogue {
    /// The new collection receives the present aliases of the replaced one. An error changes nothing.
    /// Idempotent.
    pub(super) fn restore_over(
        &mut self,
        mut restored: RestoredCollection,
        replaced: CollectionId,
    ) -> Result<Outcome, ChangeError> {
        let name = &restored.spec.name;
        let mut next = self.clone();
        if replaced != restored.id
            && self.map.collection_by_id(replaced).is_some_and(|old| old.spec.name == *name)
        {
            restored.aliases = self.map.aliases.of(name).cloned().collect();
            next.delete(name)?;
        }
        let outcome = next.restore(restored)?;
        *self = next;
        Ok(outcome)
    }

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
        let mut placement = self.collection(&name)?.clone();
        placement.spec.replication_factor = replication_factor;
        // Equal slots stay shared with other collections.
        if *placement.slots != slots {
            placement.slots = slots.into();
        }
        for (partition, node) in placement.partitions.iter_mut().zip(nodes) {
            partition.replicas = vec![node];
        }
        self.map.collections.insert(placement.clone());
        for alias in aliases {
            if self.map.resolve(&alias).is_none() {
                // The collection exists already. The caller finds the aliases that exceed the limit in the
                // map.
                let _skipped =
                    self.update_aliases(vec![AliasChange::Set { alias, collection: name.clone() }]);
            }
        }
        Ok(Outcome::Placement(placement))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::placement::Node;
    use uuid::Uuid;

    use super::*;

    fn staged(id: u128, node: u64) -> RestoredCollection {
        RestoredCollection {
            id: Uuid::from_u128(id),
            spec: CollectionSpec { name: "c".into(), partitions: 1, ..Default::default() },
            slots: vec![0],
            nodes: vec![NodeId(node)],
            owner: None,
            aliases: vec![format!("alias{id}")],
        }
    }

    #[test]
    fn collection_is_replaced_completely_or_not_at_all() {
        let mut catalogue = Catalogue::default();
        catalogue.add_node(Node::new(NodeId(0), Uuid::nil(), "h:1")).unwrap();
        catalogue.restore(staged(1, 1)).unwrap();
        let old = Uuid::from_u128(1);
        let before = catalogue.clone();
        assert!(matches!(catalogue.restore_over(staged(2, 9), old), Err(ChangeError::Stale(_))));
        assert_eq!(catalogue, before);

        let outcome = catalogue.restore_over(staged(2, 1), old).unwrap();
        assert_eq!(catalogue.restore_over(staged(2, 1), old), Ok(outcome));
        assert_eq!(catalogue.restore_over(staged(3, 1), old), Err(ChangeError::Exists("c".into())));
        assert!(catalogue.map.collection_by_id(old).is_none());
        assert_eq!(catalogue.map.aliases, before.map.aliases);
    }
}
