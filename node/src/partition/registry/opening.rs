//! Opens replicas on first use, and closes those without records when they are idle.
//!
//! A node that runs alone opens no replica without need. New partitions cost nothing until the first request:
//! they have no files, no log entries and no Raft group. After a restart, requests open the replicas that
//! they use, and the node opens the others with data in the background ([`Registry::open_used`]): it must
//! delete their expired records and check their files. A replica without records is closed again when no
//! request has used it for one to two idle intervals.
//!
//! Members of a cluster open all their replicas immediately, because other nodes may need their votes.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs, task};
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::{CollectionPlacement, PlacementMap, Replacements};
use futures::StreamExt as _;
use tokio::sync::{oneshot, watch};

use super::folders::removal_name;
use super::{CONCURRENT_OPENS_MAX, Registry, ReplicaEntry};
use crate::partition::Replica;

/// Maximum time that the start of a node waits for its replicas with data.
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// A replica that is not open.
#[derive(Clone)]
pub(super) struct ClosedReplica {
    placement: Arc<CollectionPlacement>,
    /// Whether the replica is known to have no records.
    is_unused: bool,
}

/// Whether the map belongs to a node that runs alone. Such a node has no address for other nodes.
pub(super) fn has_single_node(map: &PlacementMap) -> bool {
    matches!(map.nodes.as_slice(), [node] if node.peer_address.is_empty())
}

/// Whether the partitions of the collection can stay closed. Slot moves and replacements also need partitions
/// without requests.
fn can_stay_closed(collection: &CollectionPlacement) -> bool {
    collection.slot_move.is_none() && collection.replacements == Replacements::default()
}

/// Whether the entry must be replaced with a closed replica at this placement.
fn is_outdated(entry: Option<&ReplicaEntry>, collection: &CollectionPlacement) -> bool {
    match entry {
        None => true,
        Some(ReplicaEntry::Closed(closed)) => closed.placement.epoch != collection.epoch,
        Some(_) => false,
    }
}

impl Registry {
    /// Adds the partitions in the map of a node that runs alone, without opening them. Starts to open those
    /// that cannot stay closed.
    pub(super) fn add_closed(&self, map: &PlacementMap) {
        for collection in &map.collections {
            if !can_stay_closed(collection) {
                collection.partitions.iter().for_each(|partition| self.open_closed(partition.id));
                continue;
            }
            for id in collection.partitions.iter().map(|partition| partition.id) {
                if !is_outdated(self.replicas.read().get(&id), collection) {
                    continue;
                }
                let folder = self.folders.assign(id, collection.tenancy.as_ref());
                if fs::exists(&removal_name(&folder)).unwrap_or(true) {
                    // The interrupted removal must be completed first.
                    continue;
                }
                if !matches!(self.staged_data(collection, id), Ok(None)) {
                    // A restored partition has records, so it is opened now.
                    continue;
                }
                let has_no_files = !fs::exists(&folder).unwrap_or(true) && !self.lanes.has_group(id.0);
                let placement = collection.share();
                let mut replicas = self.replicas.write();
                let is_unused = match replicas.get(&id) {
                    None => has_no_files,
                    Some(ReplicaEntry::Closed(closed)) => closed.is_unused,
                    // A request has opened the replica in the meantime.
                    Some(_) => continue,
                };
                replicas.insert(id, ReplicaEntry::Closed(ClosedReplica { placement, is_unused }));
            }
        }
    }

    /// Starts to open all closed replicas.
    pub(super) fn open_all_closed(&self) {
        self.closed_ids(|_| true).into_iter().for_each(|id| self.open_closed(id));
    }

    /// Starts to open a replica if it is closed. The work continues if the caller is canceled.
    pub(super) fn open_closed(&self, id: PartitionId) {
        let (opening, opened) = watch::channel(());
        let placement = {
            let mut replicas = self.replicas.write();
            let Some(ReplicaEntry::Closed(closed)) = replicas.get(&id).cloned() else { return };
            replicas.insert(id, ReplicaEntry::InTransition(opened));
            closed.placement
        };
        let spec = self.shared_spec(&placement);
        let start = self.start_mode(&placement, id);
        let replicas = self.replicas.clone();
        let folder = self.folder_of(id);
        let lanes = self.lanes.clone();
        let shared = self.shared.clone();
        let peers = shared.home.peers.clone();
        let open = task::spawn(async move {
            let opened = Replica::open(id, start, placement.id, spec, folder, &lanes, &shared).await;
            let entry = ReplicaEntry::of(id, opened);
            if let ReplicaEntry::Serving(replica) = &entry {
                replica.apply_placement(&placement);
            }
            entry
        });
        drop(task::spawn(async move {
            let entry = open.await.unwrap_or_else(|error| ReplicaEntry::Quarantined(error.to_string()));
            replicas.write().insert(id, entry);
            peers.count_wakeup();
            // Wakes the callers that wait for the replica.
            drop(opening);
        }));
    }

    /// Opens a replica if it is closed, and returns its entry.
    pub(super) async fn open_on_use(&self, id: PartitionId) -> Option<ReplicaEntry> {
        // One request can use 256 new partitions, each of which creates files and elects a leader.
        let _turn = if self.is_unused(id) { Some(Box::pin(self.first_uses.acquire()).await) } else { None };
        loop {
            self.open_closed(id);
            match self.opened_entry(id).await {
                // It was just closed, because it was idle.
                Some(ReplicaEntry::Closed(_)) => {}
                entry => return entry,
            }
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

    /// Starts the task that opens the closed replicas with data, and then closes idle replicas. Returns when
    /// the former are open, or after [`START_TIMEOUT`]. Only for a node that runs alone. `maps` receives the
    /// maps that the registry follows.
    pub async fn start_on_use_task(
        self: &Arc<Registry>,
        maps: watch::Receiver<Arc<PlacementMap>>,
        idle_interval: Duration,
    ) -> task::JoinHandle<()> {
        let registry = self.clone();
        let (opened, are_open) = oneshot::channel();
        let task = task::spawn(async move {
            registry.open_used().await;
            // The start may no longer wait for it.
            let _ = opened.send(());
            registry.close_idle(&maps, idle_interval).await;
        });
        let _ = tokio::time::timeout(START_TIMEOUT, are_open).await;
        task
    }

    /// Opens the closed replicas with data, a few at a time.
    pub async fn open_used(&self) {
        futures::stream::iter(self.closed_ids(|closed| !closed.is_unused))
            .for_each_concurrent(CONCURRENT_OPENS_MAX, |id| async move { drop(self.open_on_use(id).await) })
            .await;
    }

    /// Repeatedly closes idle replicas without records. Never returns.
    async fn close_idle(&self, maps: &watch::Receiver<Arc<PlacementMap>>, interval: Duration) {
        loop {
            clock::sleep(interval).await;
            for replica in self.serving().into_iter().filter(|replica| !replica.take_was_used()) {
                if replica.is_empty_and_quiet() {
                    self.close(&replica, maps).await;
                }
            }
        }
    }

    /// Closes a replica unless it was used. A request that still uses it fails, and its caller retries.
    pub(crate) async fn close(&self, replica: &Arc<Replica>, maps: &watch::Receiver<Arc<PlacementMap>>) {
        let id = replica.id();
        let _guard = self.change_lock.lock().await;
        let map = maps.borrow().clone();
        let collection =
            map.collections.iter().find(|c| c.id == replica.collection() && c.partition(id).is_some());
        let Some(placement) = collection.filter(|c| can_stay_closed(c)).map(|c| c.share()) else { return };
        let (closing, closed) = watch::channel(());
        {
            let mut replicas = self.replicas.write();
            let is_current = matches!(
                replicas.get(&id),
                Some(ReplicaEntry::Serving(current)) if Arc::ptr_eq(current, replica)
            );
            if !is_current || replica.take_was_used() {
                return;
            }
            replicas.insert(id, ReplicaEntry::InTransition(closed));
        }
        let replicas = self.replicas.clone();
        let replica = replica.clone();
        // The work continues if the caller is canceled.
        drop(task::spawn(async move {
            replica.stop().await;
            let is_unused = replica.status().records == 0;
            replicas.write().insert(id, ReplicaEntry::Closed(ClosedReplica { placement, is_unused }));
            // Wakes the callers that wait for the replica.
            drop(closing);
        }));
        self.opened_entry(id).await;
        if !self.is_unused(id) {
            // A write arrived before the group stopped.
            self.open_closed(id);
        }
    }

    /// Returns the partitions without records that are not open.
    pub fn unused(&self) -> Vec<PartitionId> {
        self.closed_ids(|closed| closed.is_unused)
    }

    /// Whether the partition is one of [`Registry::unused`].
    pub fn is_unused(&self, id: PartitionId) -> bool {
        matches!(self.replicas.read().get(&id), Some(ReplicaEntry::Closed(closed)) if closed.is_unused)
    }

    fn closed_ids(&self, is_wanted: impl Fn(&ClosedReplica) -> bool) -> Vec<PartitionId> {
        let replicas = self.replicas.read();
        let wanted = replicas
            .iter()
            .filter(|(_, entry)| matches!(entry, ReplicaEntry::Closed(closed) if is_wanted(closed)));
        wanted.map(|(id, _)| *id).collect()
    }
}
