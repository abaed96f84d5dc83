//! The state of each replica of a node. Sums and indexes of the closed ones change with each entry, so that
//! no periodic task visits them all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_env::clock::Instant;
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::CollectionPlacement;

use super::ReplicaEntry;
use crate::partition::closing::ClosingNote;

/// The state of a replica that is not open.
#[derive(Clone)]
pub(crate) enum ClosedContent {
    /// The replica has never been open here, so it has neither files nor a log.
    Blank,
    Noted(Box<ClosingNote>),
    /// The replica was open when the node stopped, or lacks entries. It must open.
    Unknown,
}

/// A replica that is not open.
#[derive(Clone)]
pub(crate) struct ClosedReplica {
    pub placement: Arc<CollectionPlacement>,
    pub content: ClosedContent,
    /// Whether the replica must open to follow its placement.
    pub is_outdated: bool,
    /// The replica has answered no leader since this time.
    pub stopped_at: Instant,
}

impl ClosedReplica {
    pub fn note(&self) -> Option<&ClosingNote> {
        if let ClosedContent::Noted(note) = &self.content { Some(note) } else { None }
    }

    /// Whether this replica is known to have no records. Others of its partition may have some.
    pub fn is_empty(&self) -> bool {
        matches!(self.content, ClosedContent::Blank) || self.note().is_some_and(|note| note.records == 0)
    }

    pub fn preferred_leader(&self, id: PartitionId) -> Option<NodeId> {
        self.placement.partition(id)?.replicas.first().copied()
    }

    fn due_ms(&self) -> Option<u64> {
        match &self.content {
            ClosedContent::Unknown => Some(0),
            _ if self.is_outdated => Some(1),
            _ => self.note()?.due_ms,
        }
    }
}

/// The sums over all closed replicas.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClosedTotals {
    pub replicas: u64,
    /// Replicas with [`ClosedContent::Unknown`].
    pub unknown: u64,
    pub disk_bytes: u64,
}

#[derive(Default)]
pub(super) struct ReplicaTable {
    /// All entries except for the closed ones.
    pub open: BTreeMap<PartitionId, ReplicaEntry>,
    /// With the position in `noted`.
    closed: BTreeMap<PartitionId, (u64, ReplicaEntry)>,
    /// The replicas with a note, in the order of their last change.
    pub noted: BTreeMap<u64, PartitionId>,
    pub changes: u64,
    /// The closed replicas with work, by its time.
    pub due: BTreeSet<(u64, PartitionId)>,
    /// For each other node, the closed replicas with entries that it may lack.
    pub lagging: BTreeMap<NodeId, BTreeSet<PartitionId>>,
    pub stored_by_tenant: BTreeMap<String, u64>,
    pub totals: ClosedTotals,
}

impl ReplicaTable {
    pub fn get(&self, id: &PartitionId) -> Option<&ReplicaEntry> {
        self.open.get(id).or_else(|| self.closed.get(id).map(|(_, entry)| entry))
    }

    pub fn closed(&self, id: PartitionId) -> Option<&Arc<ClosedReplica>> {
        if let Some((_, ReplicaEntry::Closed(closed))) = self.closed.get(&id) { Some(closed) } else { None }
    }

    pub fn closed_from(
        &self,
        first: PartitionId,
    ) -> impl Iterator<Item = (PartitionId, &Arc<ClosedReplica>)> {
        self.closed.range(first..).filter_map(|(id, _)| Some((*id, self.closed(*id)?)))
    }

    pub fn insert(&mut self, id: PartitionId, entry: ReplicaEntry) {
        self.remove(&id);
        let ReplicaEntry::Closed(closed) = &entry else {
            self.open.insert(id, entry);
            return;
        };
        self.changes += 1;
        self.totals.replicas += 1;
        self.totals.unknown += u64::from(matches!(closed.content, ClosedContent::Unknown));
        self.due.extend(closed.due_ms().map(|due_ms| (due_ms, id)));
        if let Some(note) = closed.note() {
            self.noted.insert(self.changes, id);
            self.totals.disk_bytes += note.disk_bytes;
            for node in &note.lagging {
                self.lagging.entry(*node).or_default().insert(id);
            }
            if let Some(tenancy) = &closed.placement.tenancy {
                *self.stored_by_tenant.entry(tenancy.tenant.clone()).or_default() += note.stored_bytes;
            }
        }
        self.closed.insert(id, (self.changes, entry));
    }

    pub fn remove(&mut self, id: &PartitionId) -> Option<ReplicaEntry> {
        let Some((change, ReplicaEntry::Closed(closed))) = self.closed.remove(id) else {
            return self.open.remove(id);
        };
        self.totals.replicas -= 1;
        self.totals.unknown -= u64::from(matches!(closed.content, ClosedContent::Unknown));
        if let Some(due_ms) = closed.due_ms() {
            self.due.remove(&(due_ms, *id));
        }
        if let Some(note) = closed.note() {
            self.noted.remove(&change);
            self.totals.disk_bytes -= note.disk_bytes;
            self.lagging.retain(|_, ids| !ids.remove(id) || !ids.is_empty());
            if let Some(tenancy) = &closed.placement.tenancy
                && let Some((tenant, bytes)) = self.stored_by_tenant.remove_entry(&tenancy.tenant)
                && bytes > note.stored_bytes
            {
                self.stored_by_tenant.insert(tenant, bytes - note.stored_bytes);
            }
        }
        Some(ReplicaEntry::Closed(closed))
    }

    pub fn remove_all_closed(&mut self) {
        *self = ReplicaTable { open: std::mem::take(&mut self.open), ..ReplicaTable::default() };
    }
}
