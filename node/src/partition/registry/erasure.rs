//! Erasure on request, for all files of the node: replicas, former replicas, Raft snapshots and the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_env::{clock, fs, task};
use flotilla_model::ids::{CollectionId, Epoch, LogIndex, PartitionId};
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_proto::api_error::ApiError;
use flotilla_raft::snapshot_receiver::staging_folder;
use futures::{StreamExt as _, TryStreamExt as _};

use super::{ClosedContent, Registry};
use crate::objects::ObjectTier;
use crate::partition::Replica;

/// Time for which one call waits for replicas to open and to catch up. The next call continues with the
/// others.
const WAIT_MAX: Duration = Duration::from_secs(5);
const CONCURRENT_REPLICAS_MAX: usize = 16;

/// The state of an erasure on this node.
#[derive(Debug, Default)]
pub struct ErasureProgress {
    /// For each partition that has started, the log index up to which dead data is removed.
    pub log_indexes: BTreeMap<u64, LogIndex>,
    /// Descriptions of the remaining work.
    pub pending: Vec<String>,
}

/// The state of an erasure in one replica.
#[derive(Default)]
struct ReplicaProgress {
    log_index: Option<LogIndex>,
    pending: Option<String>,
}

impl ReplicaProgress {
    fn not_started(reason: impl Into<String>) -> ReplicaProgress {
        ReplicaProgress { log_index: None, pending: Some(reason.into()) }
    }
}

impl Registry {
    /// Starts or continues to remove the dead data of a collection, or of all present and deleted ones.
    /// Partitions without an entry in `log_indexes` start at their present state. Call
    /// [`Registry::compact_log`] when no work is pending.
    ///
    /// # Errors
    /// [`ApiError::DataLoss`] if a replica is quarantined.
    pub async fn erase(
        &self,
        map: &PlacementMap,
        only: Option<CollectionId>,
        log_indexes: &BTreeMap<u64, LogIndex>,
    ) -> Result<ErasureProgress, ApiError> {
        self.shared.work_permits.record_erasure_call();
        let deadline = clock::now() + WAIT_MAX;
        let on_disk = self.folders.on_disk();
        // Partitions that are not in the map belong to deleted collections.
        let mut former: BTreeSet<PartitionId> =
            if only.is_none() { on_disk.clone() } else { BTreeSet::new() };
        let mut steps = Vec::new();
        let mut progress = ErasureProgress::default();
        let has_many = self.has_many();
        let mut waiting = 0;
        for (collection, partition) in map.partitions().filter(|(c, _)| only.is_none_or(|id| id == c.id)) {
            let id = partition.id;
            if !partition.replica_nodes().any(|node| node == self.node) {
                former.extend(on_disk.get(&id));
                continue;
            }
            former.remove(&id);
            let log_index = log_indexes.get(&id.0).copied();
            progress.log_indexes.extend(log_index.map(|index| (id.0, index)));
            // Complete replicas must be able to close again.
            if log_index.is_some() && self.erased.lock().get(&id).copied() == log_index
                || self.closed(id).is_some_and(|closed| matches!(closed.content, ClosedContent::Blank))
            {
                continue;
            }
            if has_many && steps.len() >= self.kept_open().max(CONCURRENT_REPLICAS_MAX) {
                waiting += 1;
            } else {
                steps.push(async move {
                    let step = self.erase_replica(collection, id, log_index, deadline).await;
                    step.map(|progress| (id, progress))
                });
            }
        }
        let replicas: Vec<(PartitionId, ReplicaProgress)> =
            futures::stream::iter(steps).buffered(CONCURRENT_REPLICAS_MAX).try_collect().await?;
        let with_snapshots = self.folders.with_temporary_folders();
        progress.pending.extend((waiting > 0).then(|| format!("{waiting} partitions wait for their turn")));
        for (id, ReplicaProgress { log_index, pending }) in replicas {
            let transfer = with_snapshots.contains(&id).then(|| "transfers a Raft snapshot".to_owned());
            match log_index.filter(|_| has_many && pending.is_none() && transfer.is_none()) {
                Some(log_index) => self.erased.lock().insert(id, log_index),
                None => self.erased.lock().remove(&id),
            };
            progress.log_indexes.extend(log_index.map(|index| (id.0, index)));
            progress.pending.extend(pending.or(transfer).map(|work| format!("partition {id} {work}")));
        }
        progress
            .pending
            .extend(former.iter().map(|id| format!("the former replica of partition {id} is being removed")));
        progress.pending.extend(self.deleted_objects(map).filter(|_| only.is_none()));
        let is_erased = |id| only.is_none() || map.partition(id).is_some_and(|(c, _)| Some(c.id) == only);
        progress.pending.extend(self.unfinished_branch(map, is_erased));
        Ok(progress)
    }

    fn unfinished_branch(
        &self,
        map: &PlacementMap,
        is_erased: impl Fn(PartitionId) -> bool,
    ) -> Option<String> {
        let id = self.staging.linked_partitions(map).into_iter().find(|id| is_erased(*id))?;
        Some(format!("an unfinished branch has files of partition {id}, for at most 25 minutes"))
    }

    /// Returns the progress of the removal of deleted collections. Opens no replica.
    pub fn deleted_collections(&self, map: &PlacementMap) -> ErasureProgress {
        let on_disk = task::block_in_place(|| self.folders.on_disk());
        let count = on_disk.iter().filter(|id| map.partition(**id).is_none()).count();
        let pending =
            (count > 0).then(|| format!("{count} replicas of deleted collections are being removed"));
        let branch = self.unfinished_branch(map, |id| map.partition(id).is_none());
        let pending = pending.into_iter().chain(self.deleted_objects(map)).chain(branch).collect();
        ErasureProgress { pending, ..Default::default() }
    }

    /// Evicts the cached objects of former replicas. Describes the remaining work in the store.
    fn deleted_objects(&self, map: &PlacementMap) -> Option<String> {
        let tier = self.object_tier()?;
        tier.evict_former_replicas(map);
        tier.has_deleted_partitions()
            .then(|| "the objects of deleted collections are being removed".to_owned())
    }

    /// See [`WorkPermits::moment_requests`](crate::worker::WorkPermits::moment_requests).
    pub fn moment_requests(&self) -> tokio::sync::watch::Sender<BTreeSet<CollectionId>> {
        self.shared.work_permits.moment_requests.clone()
    }

    /// Returns the object store of the node, which may have no connection.
    pub fn object_tier(&self) -> Option<&ObjectTier> {
        self.shared.work_permits.objects.as_deref()
    }

    async fn erase_replica(
        &self,
        collection: &CollectionPlacement,
        id: PartitionId,
        log_index: Option<LogIndex>,
        deadline: clock::Instant,
    ) -> Result<ReplicaProgress, ApiError> {
        let replica = match self.replica(id, Epoch(0), deadline - clock::now()).await {
            Ok(Some(replica)) => replica,
            Ok(None) | Err(ApiError::Unavailable(_) | ApiError::Exhausted { .. }) => {
                return Ok(ReplicaProgress::not_started("is being opened"));
            }
            Err(error) => return Err(error),
        };
        let log_index = match log_index {
            Some(log_index) => log_index,
            None => {
                // Until the end of a move, a partition has hidden copies of records that the other one may
                // have deleted.
                let is_moving =
                    || collection.slot_move.is_some() || !replica.published_state().moves().is_settled();
                if is_moving() {
                    return Ok(ReplicaProgress::not_started("waits for the end of a slot move"));
                }
                match catch_up(&replica, deadline).await {
                    Some(log_index) if !is_moving() => log_index,
                    _ => return Ok(ReplicaProgress::not_started("has not caught up with a leader")),
                }
            }
        };
        self.remove_abandoned_snapshot(&replica, deadline).await;
        Ok(ReplicaProgress { log_index: Some(log_index), pending: replica.erase(log_index).await? })
    }

    /// Removes the files of an interrupted Raft snapshot if the replica has caught up without it.
    async fn remove_abandoned_snapshot(&self, replica: &Replica, deadline: clock::Instant) {
        let staging = staging_folder(replica.folder());
        if !fs::exists(&staging).unwrap_or(false) || catch_up(replica, deadline).await.is_none() {
            return;
        }
        // An installation holds this lock too.
        let _guard = self.change_lock.lock().await;
        if let Ok(Err(error)) = task::spawn_cpu(move || fs::remove_dir_all(&staging)).await {
            tracing::warn!(partition = replica.id().0, %error, "could not remove an abandoned Raft snapshot");
        }
    }

    /// Removes the purged entries of all groups from the files of the log. Returns the reason if it must be
    /// repeated later.
    ///
    /// # Errors
    /// [`ApiError::Unavailable`] if a lane is damaged or has failed.
    pub async fn compact_log(&self) -> Result<Option<String>, ApiError> {
        match self.lanes.compact().await {
            Ok(()) => Ok(None),
            Err(error @ flotilla_log::Error::LacksSpace { missing_bytes, .. }) => {
                self.resources().request_space(missing_bytes);
                Ok(Some(error.to_string()))
            }
            Err(error) => Err(ApiError::Unavailable(error.to_string())),
        }
    }
}

async fn catch_up(replica: &Replica, deadline: clock::Instant) -> Option<LogIndex> {
    let caught_up = replica.catch_up(deadline - clock::now());
    tokio::time::timeout_at(deadline.to_tokio(), caught_up).await.ok()?.ok()
}
