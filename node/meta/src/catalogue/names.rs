//! Branches, and changes of the names of collections: renames, promotions, and deletions that can be undone.
//!
//! A collection that loses its name keeps its partitions under a [hidden name](flotilla_model::history). So
//! each of these operations is one change of the map, and a crash leaves all of it or nothing.

use bytes::Bytes;
use flotilla_model::history::{entry_name, is_hidden, removed_at_ms, removed_name, split_moment};
use flotilla_model::ids::{CollectionId, Epoch, NodeId};
use flotilla_model::placement::CollectionPlacement;
use flotilla_model::stored::message;
use flotilla_model::template::is_template;
use flotilla_model::tenant::{TenantLimit, check_collection, split_qualified_name};
use flotilla_proto::shard::Origin;
use prost::Message as _;

use super::restore::RestoredCollection;
use super::{Catalogue, ChangeError, Outcome};

/// The first command set in which a name change leaves the named moments of unrelated collections.
const STEPS_COMMAND_SET: u32 = 14;
/// The first command set in which a branch can have voters that lack its files.
const ABSENT_VOTERS_COMMAND_SET: u32 = 17;

/// The parts of a branch that a restored collection lacks.
#[derive(Clone, Debug, PartialEq)]
pub struct BranchOrigin {
    /// The collection with the linked files. Its deletion can have removed their objects.
    pub source: CollectionId,
    /// The voters of each partition. A majority has the data, including the first.
    pub replicas: Vec<Vec<NodeId>>,
    /// Entries of the map, by name.
    pub entries: Vec<(String, Bytes)>,
    /// The collection that has the name now.
    pub displaced: Option<Displacement>,
}
message!(BranchOrigin { source = 1, replicas = 2, entries = 3, displaced = 4 });

/// Takes the name from a collection.
#[derive(Clone, Debug, PartialEq)]
pub struct Displacement {
    /// The collection.
    pub id: CollectionId,
    /// The epoch up to which its partitions reject writes. The change fails if it has a later one.
    pub epoch: Option<Epoch>,
    /// In milliseconds since 1970.
    pub time_ms: u64,
    /// The content of its entry `removal`, which only routers interpret.
    pub removal: Bytes,
}
message!(Displacement { id = 1, epoch = 2, time_ms = 3, removal = 4 });

/// See [`Change::SetName`](super::Change::SetName).
#[derive(Clone, Debug, PartialEq)]
pub struct NameChange {
    /// A collection and its new name.
    pub renamed: Option<(CollectionId, String)>,
    /// Replaces its entry `origin`.
    pub origin: Option<Bytes>,
    /// The collection that has the name now, or the one to delete.
    pub displaced: Option<Displacement>,
}
message!(NameChange { renamed = 1, origin = 2, displaced = 3 });

/// Returns the name of the entry with the objects of other partitions that a partition of a branch reads.
pub fn objects_entry(collection: CollectionId, ordinal: usize) -> String {
    entry_name(collection, &format!("objects/{ordinal}"))
}

impl Catalogue {
    fn collection_with_id(&self, id: CollectionId) -> Result<CollectionPlacement, ChangeError> {
        let stale = || ChangeError::Stale("the collection was deleted meanwhile".to_owned());
        self.map.collection_by_id(id).cloned().ok_or_else(stale)
    }

    fn origin(&self, id: CollectionId) -> Origin {
        let entry = self.map.entries.get(&entry_name(id, "origin"));
        entry.and_then(|entry| Origin::decode(&entry[..]).ok()).unwrap_or_default()
    }

    /// An error changes nothing. Idempotent.
    pub(super) fn branch(
        &mut self,
        mut restored: RestoredCollection,
        origin: BranchOrigin,
    ) -> Result<Outcome, ChangeError> {
        if self.map.collection_by_id(restored.id).is_some() {
            return Ok(Outcome::Epoch(self.map.epoch));
        }
        let source = self.collection_with_id(origin.source)?;
        let id = restored.id;
        let mut next = self.clone();
        if let Some(displaced) = origin.displaced {
            restored.aliases = next.displace(displaced)?;
        } else if let Some(tenancy) = source.tenancy.filter(|tenancy| tenancy.is_full) {
            let max = tenancy.limits.max_storage_bytes;
            return Err(ChangeError::Limited { tenant: tenancy.tenant, limit: TenantLimit::Storage, max });
        }
        // A node that is draining keeps the replicas that it has, but gets no new one.
        let accepts = |node: &NodeId| next.map.node(*node).is_some_and(|node| node.accepts_replicas());
        if let Some(node) = origin.replicas.iter().flatten().find(|node| !accepts(node)) {
            return Err(ChangeError::Stale(format!("node {node} does not accept replicas any more: retry")));
        }
        next.restore(restored)?;
        let mut replicated = Vec::new();
        if let Some(mut branch) = next.map.collections.by_id_mut(id) {
            for (partition, nodes) in branch.partitions.iter_mut().zip(origin.replicas) {
                replicated.extend((nodes.len() > 1).then_some(partition.id));
                partition.replicas = nodes;
            }
        }
        if self.command_set >= ABSENT_VOTERS_COMMAND_SET {
            replicated.into_iter().for_each(|partition| next.mark_started(id, partition));
        }
        next.map.entries.extend(origin.entries);
        *self = next;
        Ok(Outcome::Epoch(self.map.epoch))
    }

    /// An error changes nothing. Idempotent.
    pub(super) fn set_name(&mut self, change: NameChange) -> Result<Outcome, ChangeError> {
        let mut next = self.clone();
        let is_repeated = change.displaced.as_ref().is_some_and(|displaced| match &change.renamed {
            Some((id, name)) => self.map.collection(name).is_some_and(|collection| collection.id == *id),
            None => self
                .map
                .collection_by_id(displaced.id)
                .is_none_or(|collection| is_hidden(&collection.spec.name)),
        });
        if is_repeated {
            return Ok(Outcome::Epoch(self.map.epoch));
        }
        // A promotion must not shorten the history of the name.
        let former = change.displaced.as_ref().and_then(|displaced| self.map.collection_by_id(displaced.id));
        if let Some(((id, _), former)) = change.renamed.as_ref().zip(former)
            && let Some(mut promoted) = next.map.collections.by_id_mut(*id)
        {
            promoted.spec.copy_history_of(&former.spec);
        }
        let aliases = change.displaced.map(|displaced| next.displace(displaced)).transpose()?;
        if let Some((id, name)) = change.renamed {
            let former = next.collection_with_id(id)?.spec.name;
            if former != name {
                next.rename(id, &former, &name)?;
            }
            aliases.into_iter().flatten().for_each(|alias| next.map.aliases.insert(alias, name.clone()));
            next.map.entries.extend(change.origin.map(|origin| (entry_name(id, "origin"), origin)));
        }
        *self = next;
        Ok(Outcome::Epoch(self.map.epoch))
    }

    fn rename(&mut self, id: CollectionId, former: &str, name: &str) -> Result<(), ChangeError> {
        check_collection("to", name)?;
        if is_template(former) || is_hidden(former) {
            return Err(ChangeError::Invalid(
                "name".to_owned(),
                "templates and moments cannot be renamed".to_owned(),
            ));
        }
        // The predecessors of a promoted branch belong to another line of history than those of its parent.
        let is_promoted =
            self.map.collections.hidden_of(name).any(|other| removed_at_ms(&other.spec.name).is_some());
        // An unrelated collection that had the name keeps it, so that an undo can bring it back.
        let line = [vec![id.to_string()], self.origin(id).predecessors].concat();
        let hidden = self.map.collections.hidden_of(former).filter(|other| {
            if removed_at_ms(&other.spec.name).is_some() {
                return !is_promoted && line.contains(&other.id.to_string());
            }
            let Origin { ancestors, parent_line, .. } = self.origin(other.id);
            let mut sources = ancestors.iter().map(|ancestor| &ancestor.id).chain(&parent_line);
            // The entries of an earlier set move all named moments, and the replicas must agree.
            self.command_set < STEPS_COMMAND_SET || sources.any(|source| line.contains(source))
        });
        let hidden: Vec<(CollectionId, String)> =
            hidden.map(|other| (other.id, other.spec.name.replacen(former, name, 1))).collect();
        let aliases: Vec<String> = self.map.aliases.of(former).cloned().collect();
        self.map.aliases.remove_collection(former);
        self.move_collection(id, name)?;
        aliases
            .into_iter()
            .filter(|alias| alias != name)
            .for_each(|alias| self.map.aliases.insert(alias, name.to_owned()));
        hidden.iter().try_for_each(|(id, name)| self.move_collection(*id, name))
    }

    /// Changes only the name and the epoch of a collection.
    fn move_collection(&mut self, id: CollectionId, name: &str) -> Result<(), ChangeError> {
        let mut placement = self.collection_with_id(id)?;
        self.map.collections.remove(&placement.spec.name);
        if self.map.resolve(name).is_some() {
            return Err(ChangeError::Exists(name.to_owned()));
        }
        if split_qualified_name(name).0 != split_qualified_name(&placement.spec.name).0 {
            return Err(ChangeError::Invalid("to".to_owned(), "must belong to the same tenant".to_owned()));
        }
        placement.spec.name = name.to_owned();
        placement.replacements.open.clear();
        placement.epoch = self.next_epoch();
        self.map.collections.insert(placement);
        Ok(())
    }

    /// Hides a collection, or deletes it if it keeps no history. Returns its aliases.
    fn displace(&mut self, displaced: Displacement) -> Result<Vec<String>, ChangeError> {
        let CollectionPlacement { id, spec, epoch, .. } = self.collection_with_id(displaced.id)?;
        if is_hidden(&spec.name) || displaced.epoch.is_some_and(|fenced| fenced != epoch) {
            return Err(ChangeError::Stale(format!(
                "collection `{}` has changed meanwhile: retry",
                split_moment(&spec.name).0
            )));
        }
        let aliases = self.map.aliases.of(&spec.name).cloned().collect();
        if spec.history().is_zero() || is_template(&spec.name) {
            self.delete(&spec.name)?;
            return Ok(aliases);
        }
        // The times order the collections that have had a name, whatever the clocks of the leaders are.
        let earlier =
            self.map.collections.hidden_of(&spec.name).filter_map(|other| removed_at_ms(&other.spec.name));
        let time_ms = earlier.fold(displaced.time_ms, |time_ms, other| time_ms.max(other + 1));
        self.map.aliases.remove_collection(&spec.name);
        self.move_collection(id, &removed_name(&spec.name, time_ms))?;
        self.map.entries.insert(entry_name(id, "removal"), displaced.removal);
        Ok(aliases)
    }

    pub(super) fn renew_epoch(&mut self, id: CollectionId) -> Outcome {
        let epoch = self.next_epoch();
        if let Some(mut collection) = self.map.collections.by_id_mut(id) {
            collection.epoch = epoch;
        }
        Outcome::Epoch(epoch)
    }

    /// Removes the entries of a deleted collection.
    pub(super) fn remove_entries(&mut self, id: CollectionId) {
        let prefix = entry_name(id, "");
        let names: Vec<String> =
            self.map.entries_with_prefix(&prefix).map(|(rest, _)| format!("{prefix}{rest}")).collect();
        names.iter().for_each(|name| _ = self.map.entries.remove(name));
    }
}
