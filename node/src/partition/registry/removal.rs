//! Decides whether a replica that the placement map no longer assigns to this node can be removed.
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
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_env::fs;
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::{CollectionPlacement, Partition, PlacementMap};
use flotilla_proto::peer;
use flotilla_raft::GroupStart;
use flotilla_raft::peers::Peers;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tonic::Request;

use super::{CONCURRENT_OPENS_MAX, Registry, ReplicaEntry};

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

impl Registry {
    /// Removes replicas that now belong to other nodes, and quarantined replicas that must be rebuilt, if
    /// their groups do not contain this node. Returns false if some remain.
    pub(crate) async fn remove_departed(&self, map: &PlacementMap) -> bool {
        let mut local_ids: BTreeSet<PartitionId> = self.replicas.read().keys().copied().collect();
        local_ids.extend(self.folders.on_disk());
        let mut departing = Vec::new();
        for collection in &map.collections {
            let partitions = collection.partitions.iter().filter(|partition| {
                local_ids.contains(&partition.id)
                    && (self.is_quarantined(partition.id)
                        || !partition.replica_nodes().any(|node| node == self.node))
            });
            departing.extend(partitions.map(|partition| (&**collection, partition)));
        }
        let some_remain = AtomicBool::new(false);
        futures::stream::iter(departing)
            .for_each_concurrent(CONCURRENT_OPENS_MAX, |(collection, partition)| {
                let some_remain = &some_remain;
                async move {
                    if !self.remove_if_departed(collection, partition).await {
                        some_remain.store(true, Ordering::Relaxed);
                    }
                }
            })
            .await;
        !some_remain.into_inner()
    }

    async fn remove_if_departed(&self, collection: &CollectionPlacement, partition: &Partition) -> bool {
        let id = partition.id;
        let peers = &self.shared.home.peers;
        let open = || self.open(id, collection.id, Arc::new(collection.spec.clone()), GroupStart::Join);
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

    fn is_quarantined(&self, id: PartitionId) -> bool {
        match self.replicas.read().get(&id) {
            Some(ReplicaEntry::Quarantined(_)) => true,
            Some(ReplicaEntry::Serving(replica)) => replica.quarantine_reason().is_some(),
            _ => false,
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
