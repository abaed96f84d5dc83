//! The state of each replica of a node. Sums and indexes of the closed ones change with each entry, so that
//! no periodic task visits them all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_env::clock::Instant;
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::CollectionPlacement;
use flotilla_proto::shard::ClosedPartitions;
use tokio::sync::watch;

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
    /// By the node that has led them last, or will lead them first.
    pub by_leader: BTreeMap<NodeId, ClosedPartitions>,
}

impl ClosedTotals {
    /// Adds a replica to the sums with `u64::saturating_add`, or removes it with `u64::saturating_sub`.
    fn update(&mut self, id: PartitionId, closed: &ClosedReplica, change: fn(u64, u64) -> u64) {
        self.replicas = change(self.replicas, 1);
        let leader = match &closed.content {
            ClosedContent::Unknown => return self.unknown = change(self.unknown, 1),
            ClosedContent::Blank => closed.preferred_leader(id).unwrap_or_default(),
            ClosedContent::Noted(note) => note.position.leader,
        };
        let sums = self.by_leader.entry(leader).or_default();
        sums.count = change(sums.count, 1);
        if let Some(note) = closed.note() {
            self.disk_bytes = change(self.disk_bytes, note.disk_bytes);
            sums.records = change(sums.records, note.records);
            sums.stored_bytes = change(sums.stored_bytes, note.stored_bytes);
            sums.disk_bytes = change(sums.disk_bytes, note.disk_bytes);
        }
    }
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
    /// Changes when `open` gets an entry.
    pub openings: watch::Sender<()>,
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
            self.openings.send_replace(());
            return;
        };
        self.changes += 1;
        self.totals.update(id, closed, u64::saturating_add);
        self.due.extend(closed.due_ms().map(|due_ms| (due_ms, id)));
        if let Some(note) = closed.note() {
            self.noted.insert(self.changes, id);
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
        self.totals.update(*id, &closed, u64::saturating_sub);
        if let Some(due_ms) = closed.due_ms() {
            self.due.remove(&(due_ms, *id));
        }
        if let Some(note) = closed.note() {
            self.noted.remove(&change);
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

    pub fn closed_with_history(&self) -> Vec<(PartitionId, (u64, u64))> {
        let notes = self.due.iter().filter_map(|(_, id)| Some((*id, self.closed(*id)?.note()?)));
        notes.filter_map(|(id, note)| Some((id, (note.history_ms?, note.history_bytes)))).collect()
    }

    pub fn remove_all_closed(&mut self) {
        let ReplicaTable { open, openings, .. } = std::mem::take(self);
        *self = ReplicaTable { open, openings, ..ReplicaTable::default() };
    }
}
