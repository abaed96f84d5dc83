//! Answers questions about closed replicas without opening them.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::Partition;
use flotilla_proto::peer;
use flotilla_raft::closing::IdlePosition;
use flotilla_raft::rollback::FolderState;

use super::table::{ClosedContent, ClosedReplica, ClosedTotals};
use super::{Registry, ReplicaEntry};
use crate::partition::closing::ClosingNote;

impl Registry {
    /// Whether the node has more replicas than it keeps open.
    pub fn has_many(&self) -> bool {
        self.mode.read().has_many
    }

    /// Waits while the node has many replicas, and all are closed. The timers of the tasks that visit the
    /// open ones would be most of the work of an idle node.
    pub async fn wait_while_all_closed(&self) {
        let mut openings = self.replicas.read().openings.subscribe();
        if self.has_many() && self.replicas.read().open.is_empty() {
            let _ = openings.changed().await;
        }
    }

    pub(crate) fn closed(&self, id: PartitionId) -> Option<Arc<ClosedReplica>> {
        self.replicas.read().closed(id).cloned()
    }

    pub(crate) fn closed_totals(&self) -> ClosedTotals {
        self.replicas.read().totals.clone()
    }

    /// Returns all closed replicas. Not for periodic work on a node with [many](Registry::has_many).
    pub fn closed_ids(&self) -> Vec<PartitionId> {
        self.replicas.read().closed_from(PartitionId(0)).map(|(id, _)| id).collect()
    }

    /// Whether the partition is closed and has no records. Only a node that runs alone can know this.
    pub fn is_unused(&self, id: PartitionId) -> bool {
        self.closed(id).is_some_and(|closed| closed.is_empty()) && self.mode.read().is_alone
    }

    /// Returns the note of a closed replica, if it follows the placement and lacks no acknowledged entry.
    pub(crate) fn current_note(&self, partition: &Partition) -> Option<ClosingNote> {
        let closed = self.closed(partition.id)?;
        let is_current = !closed.is_outdated
            && closed.placement.partition(partition.id) == Some(partition)
            && self.shared.home.peers.guard().is_floor_in_log(partition.id, &self.lanes);
        closed.note().filter(|_| is_current).cloned()
    }

    /// Returns for each node the number of its replicas that must catch up with closed groups.
    pub fn closed_behind(&self) -> BTreeMap<NodeId, u64> {
        let replicas = self.replicas.read();
        let own = Some((self.node, replicas.totals.unknown)).filter(|(_, count)| *count > 0);
        replicas.lagging.iter().map(|(node, ids)| (*node, ids.len() as u64)).chain(own).collect()
    }

    /// Returns the sizes of replicas that have closed since `cursor`, and the next cursor.
    pub fn closed_since(&self, cursor: u64, count_max: usize) -> (Vec<peer::ReplicaStatus>, u64) {
        let replicas = self.replicas.read();
        // The random offset makes the cursors of other processes invalid.
        let offset = self.quotas().boot();
        let mut last =
            Some(cursor.wrapping_sub(offset)).filter(|last| *last <= replicas.changes).unwrap_or(0);
        let mut page = Vec::new();
        for (change, id) in replicas.noted.range(last + 1..).take(count_max) {
            last = *change;
            page.extend(replicas.closed(*id).and_then(|closed| closed.note()).map(|note| {
                peer::ReplicaStatus {
                    partition: id.0,
                    is_leader: note.position.leader == self.node,
                    applied: note.position.log_index,
                    disk_bytes: note.disk_bytes,
                    records: note.records,
                    stored_bytes: note.stored_bytes,
                    ..Default::default()
                }
            }));
        }
        (page, last.wrapping_add(offset))
    }

    /// Answers an announcement of the leader `from` for a replica that does not serve. Returns whether it
    /// accepts the hibernation, and whether the leader may close.
    pub(in crate::partition) fn answer_as_closed(
        &self,
        from: NodeId,
        group: &peer::IdleGroup,
    ) -> (bool, bool) {
        let announced = IdlePosition { leader: from, term: group.term, log_index: group.log_index };
        let is_usable = self.shared.home.peers.guard().folder_state() == FolderState::Usable;
        match self.replicas.read().get(&PartitionId(group.partition)) {
            // A refusal would wake the group while this replica closes. The next announcement decides.
            Some(ReplicaEntry::InTransition(_)) => (group.is_hibernating, false),
            Some(ReplicaEntry::Closed(closed)) => {
                let note = closed.note().filter(|note| is_usable && note.position == announced);
                (note.is_some(), note.is_some_and(|note| Some(note.digest_hash) == group.closing_digest))
            }
            _ => (false, false),
        }
    }

    /// Lets the closed replicas open that lack entries, because the data folder is an old copy. Returns true
    /// if all replicas that do not serve are complete.
    pub fn have_closed_reached_floors(&self) -> bool {
        let guard = self.shared.home.peers.guard();
        let is_settled = |replicas: &super::ReplicaTable| {
            replicas.totals.unknown == 0
                && replicas.open.iter().all(|(id, entry)| {
                    !matches!(entry, ReplicaEntry::InTransition(_)) || guard.is_floor_in_log(*id, &self.lanes)
                })
        };
        if guard.folder_state() != FolderState::Usable || !is_settled(&self.replicas.read()) {
            return false;
        }
        for id in self.closed_ids().into_iter().filter(|id| !guard.is_floor_in_log(*id, &self.lanes)) {
            let mut replicas = self.replicas.write();
            if let Some(closed) = replicas.closed(id) {
                let lacking =
                    ClosedReplica { content: ClosedContent::Unknown, ..ClosedReplica::clone(closed) };
                replicas.insert(id, ReplicaEntry::Closed(Arc::new(lacking)));
            }
        }
        is_settled(&self.replicas.read())
    }
}
