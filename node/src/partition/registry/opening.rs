//! Opens closed replicas: for a request, for a message of their Raft group, or for work that is due.
//!
//! A new partition has no files, no log entries and no Raft group until then. Only a member of a cluster with
//! few replicas opens all of them immediately.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, task};
use flotilla_meta::catalogue::moves::started_entry;
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::limits::SMALL_MAP_COLLECTIONS_MAX;
use flotilla_model::placement::{CollectionPlacement, Partition};
use flotilla_model::tenant::split_qualified_name;
use flotilla_proto::api_error::ApiError;
use flotilla_raft::GroupStart;
use flotilla_raft::handler::RaftHandler;
use futures::StreamExt as _;
use tokio::sync::{OnceCell, watch};

use super::table::{ClosedContent, ClosedReplica};
use super::{CONCURRENT_OPENS_MAX, OpenMode, Registry, ReplicaEntry, opening_error};
use crate::partition::Replica;
use crate::partition::closing::{ClosingNote, can_stay_closed, is_filling, placement_hash};
use crate::resources::PressureStep;
use crate::resources::replica_capacity::open_capacity;

/// Number of replicas that open for their own work in one round, with and without room for them.
const DUE_OPENS_MAX: usize = 32;
const CROWDED_DUE_OPENS_MAX: usize = 4;
const CUT_PARTITIONS_MAX: usize = 256;
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Registry {
    /// The first replicas of a partition create its group together. Later replicas join it and receive its
    /// data. A move can be the first use of a group. The replica that it removes may already have deleted its
    /// log, so it creates the group only if no other can.
    pub(super) fn first_voters(
        &self,
        collection: &CollectionPlacement,
        id: PartitionId,
    ) -> Option<Vec<NodeId>> {
        let Partition { replicas, change, .. } = collection.partition(id)?;
        let is_moved = change.is_some_and(|change| [change.add, change.remove].contains(&Some(self.node)));
        (*replicas == [self.node] || replicas.contains(&self.node) && !is_moved).then(|| replicas.clone())
    }

    /// A voter that was absent at the start of a group joins it like a later replica.
    pub(super) fn start_mode(&self, collection: &CollectionPlacement, id: PartitionId) -> GroupStart {
        let is_started = self.applied_map.read().entries.contains_key(&started_entry(collection.id, id));
        self.first_voters(collection, id).filter(|_| !is_started).map(GroupStart::create).unwrap_or_default()
    }

    /// Applies a placement to a replica without opening it. Returns false if it is open or must open now.
    pub(super) fn keep_closed(
        &self,
        id: PartitionId,
        placement: &Arc<CollectionPlacement>,
        mode: OpenMode,
    ) -> bool {
        let has_folder = self.strays.lock().remove(&id);
        let may_stay = (mode.has_many || mode.is_alone) && can_stay_closed(placement, id);
        let is_new = self.replicas.read().get(&id).is_none();
        if is_new && may_stay && !has_folder && !mode.is_fresh {
            return true;
        }
        // An interrupted removal must be completed, and a restored partition adopted.
        if is_new
            && (!may_stay
                || self.folders.is_interrupted(id)
                || !has_folder && !matches!(self.staged_data(placement, id), Ok(None)))
        {
            return false;
        }
        let mut replicas = self.replicas.write();
        let (content, stopped_at) = match replicas.get(&id) {
            Some(ReplicaEntry::Closed(closed)) => (closed.content.clone(), closed.stopped_at),
            Some(_) => return false,
            None => (self.stored_content(id, has_folder), clock::now()),
        };
        let is_outdated = match &content {
            ClosedContent::Noted(note) => {
                note.placement_hash != placement_hash(placement, id, &self.shared)
                    || !mode.has_many && note.records > 0
            }
            _ => placement.replacements.generation > 0 || !mode.is_alone && is_filling(placement),
        };
        let closed = ClosedReplica { placement: placement.clone(), content, is_outdated, stopped_at };
        replicas.insert(id, ReplicaEntry::Closed(Arc::new(closed)));
        drop(replicas);
        if !may_stay {
            self.open_for_work(id);
        }
        may_stay
    }

    fn stored_content(&self, id: PartitionId, has_folder: bool) -> ClosedContent {
        match (has_folder, self.lanes.has_group(id.0)) {
            (false, false) => ClosedContent::Blank,
            (true, true) => ClosingNote::read(&self.lanes, id)
                .map_or(ClosedContent::Unknown, |note| ClosedContent::Noted(Box::new(note))),
            _ => ClosedContent::Unknown,
        }
    }

    /// Starts to open a replica if it is closed. The other members often do so at the same time, so only the
    /// preferred leader starts an election immediately.
    pub(crate) fn open_for_work(&self, id: PartitionId) {
        if let Some(closed) = self.closed(id) {
            self.open_closed(id, closed.preferred_leader(id) == Some(self.node));
        }
    }

    /// Returns the [`Replica::history_usage`] of the closed replicas.
    pub(crate) fn closed_with_history(&self) -> Vec<(PartitionId, (u64, u64))> {
        self.replicas.read().closed_with_history()
    }

    /// Starts to open a replica if it is closed. The work continues if the caller is canceled.
    fn open_closed(&self, id: PartitionId, starts_election: bool) {
        let (opening, opened) = watch::channel(());
        let closed = {
            let mut replicas = self.replicas.write();
            let Some(closed) = replicas.closed(id).cloned() else { return };
            replicas.insert(id, ReplicaEntry::InTransition(opened));
            closed
        };
        let spec = self.shared_spec(&closed.placement);
        let start =
            GroupStart { stopped_at: Some(closed.stopped_at), ..self.start_mode(&closed.placement, id) };
        let replicas = self.replicas.clone();
        let folder = self.folders.assign(id, closed.placement.tenancy.as_ref());
        let lanes = self.lanes.clone();
        let shared = self.shared.clone();
        let peers = shared.home.peers.clone();
        let previous = closed.note().map(|note| (note.position.log_index, closed.stopped_at.elapsed()));
        let open = task::spawn(async move {
            let mut opened =
                Replica::open(id, start, closed.placement.id, spec, folder, &lanes, &shared).await;
            if let Ok(replica) = &mut opened {
                replica.apply_placement(&closed.placement);
                *replica.closing.previous.lock() = previous;
                if !replica.group.members().is_only_voter(replica.group.node()) {
                    replica.leader_search = OnceCell::new();
                }
            }
            ReplicaEntry::of(id, opened)
        });
        drop(task::spawn(async move {
            let entry = open.await.unwrap_or_else(|error| ReplicaEntry::Quarantined(error.to_string()));
            replicas.write().insert(id, entry.clone());
            peers.count_wakeup();
            // Wakes the callers that wait for the replica.
            drop(opening);
            if starts_election && let ReplicaEntry::Serving(replica) = entry {
                replica.find_leader().await;
            }
        }));
    }

    /// Opens a replica if it is closed, and returns its entry.
    pub(super) async fn open_entry(&self, id: PartitionId) -> Option<ReplicaEntry> {
        loop {
            self.open_closed(id, false);
            match self.opened_entry(id).await {
                // It was just closed, because it was idle.
                Some(ReplicaEntry::Closed(_)) => {}
                entry => return entry,
            }
        }
    }

    /// Returns the handler for Raft calls from the partition's other replicas. Opens a closed replica.
    pub async fn raft_handler(&self, id: PartitionId) -> Result<Arc<dyn RaftHandler>, ApiError> {
        // The appends of all groups share a stream, which long waits must not fill.
        let timeout = self.shared.home.options.lease();
        let mut entry = self.replicas.read().get(&id).cloned();
        if entry.is_none() && self.has_many() {
            // The election for the first write to a collection can arrive before its map.
            let mut epochs = self.applied_epoch.subscribe();
            let added = epochs.wait_for(|_| self.replicas.read().get(&id).is_some());
            let _ = Box::pin(tokio::time::timeout(timeout / 4, added)).await;
            entry = self.replicas.read().get(&id).cloned();
        }
        if matches!(entry, Some(ReplicaEntry::Closed(_) | ReplicaEntry::InTransition(_))) {
            let opened = Box::pin(tokio::time::timeout(timeout, self.open_entry(id))).await;
            entry = opened.map_err(|_| opening_error(id))?;
        }
        match entry {
            Some(entry) => entry.serving(id).map(|replica| replica.group.clone() as _),
            None => Err(ApiError::Unavailable(format!("this node has no replica of partition {id}"))),
        }
    }

    /// Like [`Registry::open_entry`], within the limits for requests.
    pub(super) async fn open_on_use(&self, id: PartitionId) -> Result<Option<ReplicaEntry>, ApiError> {
        let Some(closed) = self.closed(id) else { return Ok(self.open_entry(id).await) };
        // One request can use 256 partitions, each of which opens files and elects a leader.
        let _turn = Box::pin(self.first_uses.acquire()).await;
        if self.closed(id).is_some() {
            self.check_room(split_qualified_name(&closed.placement.spec.name).0)?;
        }
        Ok(self.open_entry(id).await)
    }

    /// Returns the number of open replicas that the memory limit allows.
    pub(super) fn open_capacity(&self) -> usize {
        open_capacity(self.resources().memory_fraction(1))
    }

    /// Returns the number of replicas that may stay open while they are idle.
    pub(super) fn kept_open(&self) -> usize {
        self.shared.open_limits.replicas.min(self.open_capacity() / 4)
    }

    /// Rejects a further open replica if memory is short. A tenant gets one only while it has no more than
    /// remain free, so that others find room.
    fn check_room(&self, tenant: Option<&str>) -> Result<(), ApiError> {
        let capacity = self.open_capacity();
        let open = self.replicas.read().open.len();
        let is_short =
            self.resources().pressure_step() >= PressureStep::StopBuilds && open > self.kept_open();
        if !is_short && open < capacity / 2 {
            return Ok(());
        }
        let mut own = self.serving();
        own.retain(|replica| tenant.is_some() && split_qualified_name(&replica.spec().name).0 == tenant);
        if open + own.len() < capacity && (!is_short || tenant.is_some() && own.is_empty()) {
            return Ok(());
        }
        let what = format!("{open} replicas are in use on this node, and memory.max_heap_mb allows no more");
        Err(ApiError::Exhausted { what, retry_after: RETRY_AFTER })
    }

    /// Returns the number of partitions for one cut, which keeps them open. `None` if it can contain all.
    pub fn cut_partitions_max(&self) -> Option<usize> {
        let capacity = self.open_capacity();
        let is_large = self.applied_map.read().collections.len() > SMALL_MAP_COLLECTIONS_MAX;
        let replicas = self.replicas.read();
        let count = replicas.open.len() + replicas.totals.replicas as usize;
        (is_large || count > capacity).then_some((capacity / 8).clamp(1, CUT_PARTITIONS_MAX))
    }

    /// Delays the opening of a replica for a cut while those of the earlier cuts have not closed yet.
    pub async fn wait_for_room(&self, id: PartitionId, timeout: Duration) {
        let Some(page) = self.cut_partitions_max() else { return };
        let deadline = clock::now() + timeout;
        let open_max = self.kept_open() + page * 3 / 2;
        while self.closed(id).is_some()
            && self.replicas.read().open.len() >= open_max
            && clock::now() < deadline
        {
            clock::sleep(RETRY_AFTER / 10).await;
        }
    }

    /// Returns the entry of a replica. Waits while the replica is being opened or closed on use.
    pub(super) async fn opened_entry(&self, id: PartitionId) -> Option<ReplicaEntry> {
        loop {
            let entry = self.replicas.read().get(&id).cloned();
            match entry {
                // The sender is dropped at the end.
                Some(ReplicaEntry::InTransition(mut opened)) => drop(opened.changed().await),
                entry => return entry,
            }
        }
    }

    /// Removes the entry of a replica. Waits while the replica is being opened or closed on use.
    pub(super) async fn take_entry(&self, id: PartitionId) -> Option<ReplicaEntry> {
        loop {
            {
                let mut replicas = self.replicas.write();
                if !matches!(replicas.get(&id), Some(ReplicaEntry::InTransition(_))) {
                    return replicas.remove(&id);
                }
            }
            self.opened_entry(id).await;
        }
    }

    /// Opens some of the closed replicas with work, or all of them on a node with few replicas. These are
    /// replicas that are due, and those with entries for a node that answers again.
    pub async fn open_due(&self) {
        let has_many = self.has_many();
        if has_many && self.check_room(None).is_err() {
            return;
        }
        let unanswered = self.shared.home.peers.contacts().unanswered();
        let ids: Vec<PartitionId> = {
            let replicas = self.replicas.read();
            let count = match replicas.open.len() {
                _ if !has_many => usize::MAX,
                open if open < self.kept_open() => DUE_OPENS_MAX,
                _ => CROWDED_DUE_OPENS_MAX,
            };
            let due = replicas.due.range(..=(clock::unix_millis(), PartitionId(u64::MAX)));
            let lagging = replicas.lagging.iter().filter(|(node, _)| !unanswered.contains(node));
            let lagging = lagging.flat_map(|(_, ids)| ids).take(count);
            // Expiries are at the end, and must not wait for a change of all schemas.
            let due = due.clone().take(count / 2).chain(due.rev().take(count / 2));
            due.map(|(_, id)| id).chain(lagging).copied().collect()
        };
        futures::stream::iter(ids)
            .for_each_concurrent(CONCURRENT_OPENS_MAX, |id| async move {
                self.open_for_work(id);
                self.opened_entry(id).await;
            })
            .await;
    }
}
