//! Removes the replicas that the placement map no longer assigns to this node.
//!
//! The map alone is not sufficient. An aborted move can leave this node with a vote in the group, and with
//! writes that the group acknowledged because of that vote. A node that applies maps late may also read that
//! it lost a replica which it has received again since. The registry therefore removes a replica only when
//! the **leader of its group** confirms that this node is not a member. Until then the replica keeps running
//! and voting, while the leader adapts the group to the map.
//!
//! The registry asks the leader twice: while the replica is running, and after it has stopped. The second
//! answer is final, because a node that does not respond cannot become a voter.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{fs, task};
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::{CollectionPlacement, Partition, PlacementMap};
use flotilla_proto::peer;
use flotilla_raft::peers::Peers;
use flotilla_raft::{GroupStart, snapshot_receiver};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tonic::Request;

use super::folders::{removal_name, rename_for_removal};
use super::{CONCURRENT_OPENS_MAX, Registry, ReplicaEntry};

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of removals at a time on a node with many replicas. Each one opens its group on all members.
const DEPARTURES_MAX: usize = 64;

impl Registry {
    /// Removes replicas that now belong to other nodes, and quarantined replicas that must be rebuilt, if
    /// their groups do not contain this node. Returns false if some remain.
    pub(crate) async fn remove_departed(&self, map: &PlacementMap) -> bool {
        let has_many = self.has_many();
        let mut ids: BTreeSet<PartitionId> = self.strays.lock().clone();
        ids.extend(self.quarantined().into_iter().map(|(id, _)| id));
        let mut departing = Vec::new();
        let mut is_complete = true;
        for (collection, partition) in ids.into_iter().filter_map(|id| map.partition(id)) {
            // Without its files, the only replica in the map would create the group again.
            if partition.replicas == [self.node]
                || has_many && self.is_member(partition) && partition.change.is_none()
            {
                continue;
            }
            if has_many && departing.len() == DEPARTURES_MAX {
                is_complete = false;
                break;
            }
            departing.push(self.remove_if_departed(collection, partition));
        }
        let removals = futures::stream::iter(departing).buffer_unordered(CONCURRENT_OPENS_MAX);
        !removals.collect::<Vec<bool>>().await.contains(&false) && is_complete
    }

    /// Records the partitions that the map no longer assigns to this node. Requests do not open them.
    pub(super) async fn add_strays(&self, ids: Vec<PartitionId>) {
        for id in ids {
            self.strays.lock().insert(id);
            while let Some(ReplicaEntry::Closed(_)) = self.opened_entry(id).await {
                let mut replicas = self.replicas.write();
                if replicas.closed(id).is_some() {
                    replicas.remove(&id);
                }
            }
        }
    }

    async fn remove_if_departed(&self, collection: &CollectionPlacement, partition: &Partition) -> bool {
        let id = partition.id;
        let peers = &self.shared.home.peers;
        let open = || self.open(id, collection.id, Arc::new(collection.spec.clone()), GroupStart::default());
        // A renamed folder can be removed in any case: the leader confirmed that before the rename.
        let folder_exists = fs::exists(&self.folder_of(id)).unwrap_or(true);
        if folder_exists && !is_removed_from_group(peers, partition).await {
            let _guard = self.change_lock.lock().await;
            let entry = self.replicas.read().get(&id).cloned();
            match entry {
                Some(ReplicaEntry::Serving(replica)) => replica.apply_placement(collection),
                Some(_) => {}
                // Found on the disk at startup: the group may need its vote.
                None => open().await,
            }
            return false;
        }
        let _guard = self.change_lock.lock().await;
        let entry = self.take_entry(id).await;
        if let Some(ReplicaEntry::Serving(replica)) = &entry {
            replica.stop().await;
        }
        // The replica has stopped, so the answer cannot change any more.
        if folder_exists && !is_removed_from_group(peers, partition).await {
            open().await;
            return false;
        }
        self.remove_files(id).await;
        if partition.replica_nodes().any(|node| node == self.node) {
            // Rebuild the replica: it starts empty and receives its data from the leader.
            open().await;
        }
        true
    }

    pub(super) async fn remove_unknown(&self, map: &PlacementMap) {
        let unwanted: Vec<PartitionId> =
            self.strays.lock().iter().filter(|id| map.partition(**id).is_none()).copied().collect();
        for id in unwanted {
            if let Some(ReplicaEntry::Serving(replica)) = self.take_entry(id).await {
                replica.stop().await;
            }
            self.remove_files(id).await;
        }
    }

    /// Removes a replica's files. It renames the folder permanently before it removes the log. At startup,
    /// even a stale map opens a folder that still has its name, and without the log, the replica would have
    /// lost writes and votes.
    async fn remove_files(&self, id: PartitionId) {
        let folder = self.folder_of(id);
        match task::spawn_cpu(move || rename_for_removal(&folder)).await {
            Ok(Ok(())) => self.remove_log_and_folder(id).await,
            Ok(Err(error)) => {
                tracing::warn!(partition = id.0, %error, "could not remove a dropped partition")
            }
            Err(_) => {}
        }
        if self.strays.lock().contains(&id) {
            self.folders.mark_interrupted(id);
        }
    }

    /// Removes the log, and then the renamed folder. The removal is incomplete while that folder exists.
    async fn remove_log_and_folder(&self, id: PartitionId) {
        if let Err(error) = self.lanes.remove_group(id.0).await {
            tracing::warn!(partition = id.0, %error, "could not remove the log of a dropped partition");
            return;
        }
        let folder = self.folder_of(id);
        let path = folder.clone();
        // Links exist only after a failure or during a transfer, and the search for them lists all folders.
        let seeks_links = !self.has_many() || self.folders.is_interrupted(id);
        let removed = task::spawn_cpu(move || {
            if seeks_links {
                snapshot_receiver::remove_links(&path)?;
            }
            snapshot_receiver::remove_installation(&path)?;
            flotilla_env::removal::remove_folder(&removal_name(&path))
        });
        match removed.await {
            Ok(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(folder = %folder.display(), %error, "could not remove the files of a dropped partition");
            }
            Ok(_) => {
                self.folders.mark_removed(id);
                self.strays.lock().remove(&id);
                self.erased.lock().remove(&id);
            }
            Err(_) => {}
        }
    }

    /// Completes an interrupted removal before the partition is created again.
    pub(super) async fn finish_removal(&self, id: PartitionId) {
        let folder = self.folder_of(id);
        let is_removal_pending = fs::exists(&removal_name(&folder)).unwrap_or(false);
        if is_removal_pending && !fs::exists(&folder).unwrap_or(true) {
            self.remove_log_and_folder(id).await;
        }
    }
}

/// Returns whether the leader of the partition's group confirms that this node is not a member; `false` if no
/// leader answers.
async fn is_removed_from_group(peers: &Peers, partition: &Partition) -> bool {
    let others = partition.replica_nodes().filter(|node| *node != peers.node());
    let requests = others.map(|node| async move {
        let mut request = Request::new(peer::LeaveRequest { to: Some(peers.recipient(node, partition.id)) });
        request.set_timeout(RESPONSE_TIMEOUT);
        let mut client = peers.raft(node).ok()?;
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.leave(request)).await.ok()?;
        Some(response.ok()?.into_inner().is_out)
    });
    let mut responses: FuturesUnordered<_> = requests.collect();
    while let Some(response) = responses.next().await {
        // Only the leader answers.
        if let Some(is_out) = response {
            return is_out;
        }
    }
    false
}
