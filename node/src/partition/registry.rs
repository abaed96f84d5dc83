//! The replicas of this node, kept consistent with the placement map.
//!
//! A task follows the map. It opens the replicas that the map assigns to this node. It stops and removes the
//! others once their Raft groups do not contain this node any more ([`removal`]). [`folders`] selects the
//! folder of each replica; tenants can have separate ones.
//!
//! Replicas open on use ([`opening`]) and close when they are idle ([`upkeep`]). The work for a new map
//! depends only on the collections that have changed.
//!
//! A replica that cannot be opened is **quarantined**: requests to it fail with the reason. The other
//! replicas serve.

mod closed;
mod erasure;
pub(super) mod folders;
mod log_ends;
mod opening;
mod removal;
mod table;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use flotilla_env::transfer::Throttle;
use flotilla_env::{clock, fs, task};
use flotilla_index::Device;
use flotilla_log::Lanes;
use flotilla_model::ids::{CollectionId, Epoch, LogIndex, NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, Partition, PlacementMap};
use flotilla_model::schema::CollectionSpec;
use flotilla_port::schedule::{self, FairQueue};
use flotilla_proto::api_error::ApiError;
use flotilla_raft::GroupStart;
use flotilla_raft::snapshot_receiver::SnapshotReceiver;
use flotilla_storage::Fault;
use futures::StreamExt as _;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

pub use self::erasure::ErasureProgress;
use self::folders::ReplicaFolders;
pub(crate) use self::table::ClosedContent;
use self::table::{ClosedReplica, ReplicaTable};
use super::backup_runner::BackupRunner;
use super::cuts::Cuts;
use super::query_cache::QueryCache;
use super::quota::StorageQuotas;
use super::staging::{StagedId, Staging};
use super::{Replica, ReplicaContext};
use crate::resources::ResourceLimits;
use crate::resources::replica_capacity::ReplicaCapacity;

const CONCURRENT_OPENS_MAX: usize = 4;
/// Maximum number of replicas that requests open at the same time.
const FIRST_USES_MAX: usize = 16;
/// Interval between the checks whether replicas that belong to other nodes can be removed.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between the searches for the data of abandoned restores.
const STAGING_CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Clone)]
enum ReplicaEntry {
    /// Not open. The next request opens it.
    Closed(Arc<ClosedReplica>),
    /// Being opened on use, or closed after a time without use. The channel closes at the end.
    InTransition(watch::Receiver<()>),
    Opening,
    Serving(Arc<Replica>),
    Quarantined(String),
}

/// The properties of the applied map that decide which replicas are open.
#[derive(Clone, Copy, Default, PartialEq)]
struct OpenMode {
    /// The map is at least as new as this process.
    is_fresh: bool,
    is_alone: bool,
    has_many: bool,
}

/// The replicas of this node.
pub struct Registry {
    node: NodeId,
    folders: ReplicaFolders,
    pub(crate) lanes: Arc<Lanes>,
    shared: ReplicaContext,
    replicas: Arc<RwLock<ReplicaTable>>,
    /// Locked before `replicas`.
    applied_map: RwLock<Arc<PlacementMap>>,
    mode: RwLock<OpenMode>,
    /// The partitions that may have files here, although the map does not assign them to this node.
    strays: Mutex<BTreeSet<PartitionId>>,
    /// The log index of the last complete erasure of each replica, on a node with many replicas.
    erased: Mutex<BTreeMap<PartitionId, LogIndex>>,
    specs: Mutex<BTreeMap<CollectionId, Weak<CollectionSpec>>>,
    applied_epoch: watch::Sender<Epoch>,
    /// Whether the placement map is at least as new as this process. Until then, the registry creates no
    /// replicas.
    is_map_current: watch::Sender<bool>,
    /// Serializes changes to the set of replicas.
    change_lock: tokio::sync::Mutex<()>,
    pub(crate) capacity: ReplicaCapacity,
    /// The turns of the requests that open replicas.
    first_uses: FairQueue,
    pub(crate) cuts: Arc<Cuts>,
    pub(crate) staging: Arc<Staging>,
    /// Weak, because the runner owns the node.
    pub(crate) backup_runner: OnceLock<Weak<dyn BackupRunner>>,
}

impl Registry {
    /// Creates an empty registry. A replica's folder is named after its partition, and is in `folder` or in
    /// the `tenants` folder next to it.
    pub fn new(folder: PathBuf, lanes: Arc<Lanes>, shared: ReplicaContext) -> Registry {
        let node = shared.home.peers.node();

        let staging = Arc::new(Staging::new(node, folder.with_file_name("restores"), shared.store));
        let folders = ReplicaFolders::new(folder);
        folders.remove_abandoned_links();
        Registry {
            node,
            strays: Mutex::new(folders.on_disk()),
            folders,
            lanes,
            shared,
            replicas: Arc::default(),
            applied_map: RwLock::default(),
            mode: RwLock::default(),
            erased: Mutex::default(),
            specs: Mutex::default(),
            applied_epoch: watch::Sender::new(Epoch(0)),
            is_map_current: watch::Sender::new(false),
            change_lock: tokio::sync::Mutex::new(()),
            capacity: ReplicaCapacity::default(),
            first_uses: FairQueue::with_owner_capacity(FIRST_USES_MAX, |all| {
                if schedule::is_contended() { 1 } else { all }
            }),
            cuts: Arc::default(),
            staging,
            backup_runner: OnceLock::new(),
        }
    }

    /// Returns this node's ID.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Whether this node runs without a cluster.
    pub fn is_alone(&self) -> bool {
        self.mode.read().is_alone
    }

    /// Returns the memory and disk limits of the node.
    pub fn resources(&self) -> &Arc<ResourceLimits> {
        &self.shared.resources
    }

    /// Returns the parts that the background work of all replicas shares.
    pub fn work_permits(&self) -> &crate::worker::WorkPermits {
        &self.shared.work_permits
    }

    /// Returns the query cache, which all replicas of the node share.
    pub fn query_cache(&self) -> &Arc<QueryCache> {
        &self.shared.query_cache
    }

    /// The device that all replicas share.
    pub fn device(&self) -> &dyn Device {
        &*self.shared.device
    }

    /// Returns the storage quotas of the tenants.
    pub fn quotas(&self) -> &Arc<StorageQuotas> {
        &self.shared.quotas
    }

    /// Returns `None` without a backup repository, and during the shutdown.
    pub fn backup_runner(&self) -> Option<Arc<dyn BackupRunner>> {
        self.backup_runner.get()?.upgrade()
    }

    /// Returns the staged data of a restored partition, if this node must create its group from it.
    fn staged_data(
        &self,
        collection: &CollectionPlacement,
        id: PartitionId,
    ) -> Result<Option<StagedId>, Fault> {
        let ordinal =
            collection.partitions.iter().position(|partition| partition.id == id).unwrap_or_default();
        let staged = StagedId { collection: collection.id, ordinal: ordinal as u32 };
        let folder = self.folder_of(id);
        let is_needed = self.first_voters(collection, id).is_some()
            && self.staging.is_ready(staged)?
            && !fs::exists(&folder).map_err(|error| Fault::io(&folder, &error))?;
        Ok(is_needed.then_some(staged))
    }

    /// Moves the staged data of a partition, if there is any, to the folder of its replica.
    async fn adopt(
        &self,
        collection: &CollectionPlacement,
        id: PartitionId,
        folder: &Path,
    ) -> Result<(), Fault> {
        let Some(staged) = self.staged_data(collection, id)? else { return Ok(()) };
        // A damaged lane rejects all groups that it may have lost. This replica is new, and can be the only
        // one.
        self.lanes
            .remove_group(id.0)
            .await
            .map_err(|error| Fault::io(folder, &std::io::Error::other(error)))?;
        self.staging.adopt(staged, folder)
    }

    /// Returns the rate limit for copies to other nodes.
    pub fn throttle(&self) -> &Throttle {
        &self.shared.home.throttle
    }

    /// Applies each new placement map until its sender is dropped.
    pub async fn follow_map(self: Arc<Registry>, mut maps: watch::Receiver<Arc<PlacementMap>>) {
        let mut freshness = self.is_map_current.subscribe();
        let mut cleanups = tokio::time::interval(STAGING_CLEANUP_INTERVAL);
        loop {
            // The order matters: a map that was read before the flag was set may be stale.
            let is_fresh = *freshness.borrow_and_update();
            let map = maps.borrow_and_update().clone();
            self.reconcile(&map, is_fresh).await;
            // Never remove a replica based on a possibly stale placement map.
            let mut some_remain = is_fresh && !self.remove_departed(&map).await;
            loop {
                tokio::select! {
                    changed = maps.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return,
                    },
                    _ = freshness.changed() => break,
                    _ = cleanups.tick(), if is_fresh => self.staging.remove_abandoned(&map).await,
                    () = clock::sleep(REMOVAL_INTERVAL), if some_remain => some_remain = !self.remove_departed(&map).await,
                }
            }
        }
    }

    /// Whether the placement map is at least as new as this process.
    pub fn is_map_current(&self) -> bool {
        *self.is_map_current.borrow()
    }

    /// Waits until the placement map is at least as new as this process.
    pub async fn wait_for_current_map(&self, timeout: Duration) -> Result<(), ApiError> {
        let mut freshness = self.is_map_current.subscribe();
        match tokio::time::timeout(timeout, freshness.wait_for(|is_fresh| *is_fresh)).await {
            Ok(_) => Ok(()),
            Err(_) => {
                Err(ApiError::Unavailable("this node has no current placement map yet; retry".to_owned()))
            }
        }
    }

    /// Marks the placement map as at least as new as this process. From now on, the registry creates and
    /// removes replicas.
    pub fn mark_map_current(&self) {
        self.is_map_current.send_replace(true);
    }

    /// Opens and closes replicas according to `map`. If the map may be stale (`is_fresh` is false), it
    /// neither creates nor removes replicas: the map may lack newer partitions that already contain
    /// acknowledged writes.
    pub async fn reconcile(&self, map: &PlacementMap, is_fresh: bool) {
        let _guard = self.change_lock.lock().await;
        let previous = std::mem::replace(&mut *self.applied_map.write(), Arc::new(map.clone()));
        let layouts = map.collections.layouts().filter(|(layout, _)| self.is_member(&layout.partition));
        let count: usize = layouts.map(|(_, count)| count).sum();
        // A node that runs alone has no address for other nodes.
        let is_alone = is_fresh && matches!(map.nodes.as_slice(), [node] if node.peer_address.is_empty());
        let mode = OpenMode { is_fresh, is_alone, has_many: count > self.kept_open() };
        self.shared.resources.set_replica_count(count.min(self.open_capacity()));
        self.shared.home.peers.update_addresses(map);
        let mut assigned = BTreeMap::new();
        let mut former = Vec::new();
        for (old, new) in map.collections.changes_since(&previous.collections) {
            former.extend(old.into_iter().flat_map(|c| self.own_partitions(c)));
            assigned.extend(new.into_iter().flat_map(|c| self.own_partitions(c).map(|id| (id, c.share()))));
        }
        if std::mem::replace(&mut *self.mode.write(), mode) != mode {
            assigned.extend(
                map.collections.iter().flat_map(|c| self.own_partitions(c).map(|id| (id, c.share()))),
            );
        }
        former.retain(|id| !assigned.contains_key(id));
        self.add_strays(former).await;
        if is_fresh {
            // Removes only partitions that no longer exist. For those on other nodes, `remove_departed` asks
            // the leader first.
            self.remove_unknown(map).await;
        }
        futures::stream::iter(assigned)
            .for_each_concurrent(CONCURRENT_OPENS_MAX, |(id, collection)| async move {
                tokio::task::coop::consume_budget().await;
                while !self.keep_closed(id, &collection, mode)
                    && !Box::pin(self.open_or_update(id, &collection, is_fresh)).await
                {}
            })
            .await;
        self.applied_epoch.send_replace(map.epoch);
    }

    fn is_member(&self, partition: &Partition) -> bool {
        partition.replica_nodes().any(|node| node == self.node)
    }

    fn own_partitions(&self, collection: &CollectionPlacement) -> impl Iterator<Item = PartitionId> {
        collection
            .partitions
            .iter()
            .filter(|partition| self.is_member(partition))
            .map(|partition| partition.id)
    }

    /// Returns false if the replica has just closed, with its former placement.
    async fn open_or_update(
        &self,
        id: PartitionId,
        collection: &CollectionPlacement,
        is_fresh: bool,
    ) -> bool {
        match self.opened_entry(id).await {
            Some(ReplicaEntry::Closed(_)) => return false,
            Some(ReplicaEntry::Serving(replica)) => {
                if *replica.spec() != collection.spec {
                    replica.set_spec(self.shared_spec(collection));
                }
                replica.apply_placement(collection);
            }
            Some(_) => {}
            None => {
                if is_fresh {
                    self.finish_removal(id).await;
                }
                let folder = self.folders.assign(id, collection.tenancy.as_ref());
                if is_fresh && let Err(fault) = self.adopt(collection, id, &folder).await {
                    // Otherwise the replica would start without its records.
                    self.replicas.write().insert(id, ReplicaEntry::of(id, Err(fault)));
                    return true;
                }
                // A stale map may contain a replica that has moved to another node since.
                let folder_exists = fs::exists(&folder).unwrap_or(true);
                if folder_exists || is_fresh {
                    let spec = self.shared_spec(collection);
                    self.open(id, collection.id, spec, self.start_mode(collection, id)).await;
                }
                if let Some(ReplicaEntry::Serving(replica)) = self.replicas.read().get(&id) {
                    replica.apply_placement(collection);
                    replica.elect_first_leader(collection);
                }
            }
        }
        true
    }

    /// Returns the specification that another replica already uses, or a copy. It can have megabytes.
    fn shared_spec(&self, collection: &CollectionPlacement) -> Arc<CollectionSpec> {
        let mut specs = self.specs.lock();
        let current = specs.get(&collection.id).and_then(Weak::upgrade);
        current.filter(|spec| **spec == collection.spec).unwrap_or_else(|| {
            let spec = Arc::new(collection.spec.clone());
            if specs.len().is_power_of_two() {
                specs.retain(|_, spec| spec.strong_count() > 0);
            }
            specs.insert(collection.id, Arc::downgrade(&spec));
            spec
        })
    }

    async fn open(
        &self,
        id: PartitionId,
        collection: CollectionId,
        spec: Arc<CollectionSpec>,
        start: GroupStart,
    ) {
        self.replicas.write().insert(id, ReplicaEntry::Opening);
        let folder = self.folder_of(id);
        let opened = Replica::open(id, start, collection, spec, folder, &self.lanes, &self.shared).await;
        self.replicas.write().insert(id, ReplicaEntry::of(id, opened));
        self.shared.home.peers.count_wakeup();
    }

    /// Replaces the replica's state with a received Raft snapshot that ends with the entry `end`, unless the
    /// replica has applied more by now. Reopens the replica.
    pub async fn install(
        &self,
        id: PartitionId,
        received: SnapshotReceiver,
        end: LogIndex,
    ) -> Result<(), ApiError> {
        let _guard = self.change_lock.lock().await;
        let entry = self.replicas.read().get(&id).cloned();
        let Some(ReplicaEntry::Serving(replica)) = entry else {
            return Err(ApiError::Unavailable(format!("this node has no replica of partition {id}")));
        };
        self.replicas.write().insert(id, ReplicaEntry::Opening);
        self.erased.lock().remove(&id);
        replica.stop().await;
        let folder = self.folder_of(id);
        let applied = replica.group().applied();
        let installed = task::spawn_cpu(move || received.install(&folder, applied, end)).await;
        if let Ok(Err(error)) = &installed {
            tracing::error!(partition = id.0, %error, "could not install a Raft snapshot");
        }
        // Reopen in any case: if the installation failed, the previous state is intact.
        self.open(id, replica.collection(), replica.spec(), GroupStart::default()).await;
        if let Some(ReplicaEntry::Serving(reopened)) = self.replicas.read().get(&id) {
            reopened.ownership.copy_from(&replica.ownership);
        }
        let failure = format!("could not install the Raft snapshot of partition {id}");
        let installed = installed.map_err(|lost| ApiError::Internal(format!("{failure}: {lost}")))?;
        installed.map(drop).map_err(|error| ApiError::Unavailable(format!("{failure}: {error}")))
    }

    /// Returns the folder of a partition's replica.
    pub fn folder_of(&self, id: PartitionId) -> PathBuf {
        self.folders.of(id)
    }

    /// Returns the replica of a partition, and opens it if necessary. Waits up to `timeout` until this node
    /// has applied the placement map of `epoch`.
    pub async fn replica(
        &self,
        id: PartitionId,
        epoch: Epoch,
        timeout: Duration,
    ) -> Result<Option<Arc<Replica>>, ApiError> {
        let entry = self.replicas.read().get(&id).cloned();
        let entry = match entry {
            Some(ReplicaEntry::Closed(_) | ReplicaEntry::InTransition(_)) | None => {
                // Boxed, because each call copies the size of its largest future.
                if entry.is_none() {
                    Box::pin(self.wait_for_epoch(epoch, timeout)).await?;
                }
                let opened = tokio::time::timeout(timeout, Box::pin(self.open_on_use(id))).await;
                opened.map_err(|_| opening_error(id))??
            }
            entry => entry,
        };
        let Some(replica) = entry.map(|entry| entry.serving(id)).transpose()? else { return Ok(None) };
        replica.mark_used();
        if !replica.leader_search.initialized() {
            // Without a leader, the request fails with the reason.
            let _ = tokio::time::timeout(timeout, Box::pin(replica.find_leader())).await;
        }
        Ok(Some(replica))
    }

    /// Whether the replicas follow the map of `epoch` or a later one, and that map is at least as new as this
    /// process.
    pub fn has_applied(&self, epoch: Epoch) -> bool {
        self.is_map_current() && *self.applied_epoch.borrow() >= epoch
    }

    /// Waits until this node has applied the placement map of `epoch` or a later one.
    pub async fn wait_for_epoch(&self, epoch: Epoch, timeout: Duration) -> Result<(), ApiError> {
        let mut applied_epoch = self.applied_epoch.subscribe();
        let deadline = (clock::now() + timeout).to_tokio();
        match tokio::time::timeout_at(deadline, applied_epoch.wait_for(|applied| *applied >= epoch)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(ApiError::Unavailable(format!(
                "this node has not applied the placement map of epoch {epoch} yet; retry"
            ))),
        }
    }

    /// Returns all replicas that serve requests.
    pub fn serving(&self) -> Vec<Arc<Replica>> {
        let entries = self.replicas.read();
        let replicas = entries.open.values().filter_map(|entry| match entry {
            ReplicaEntry::Serving(replica) if replica.quarantine_reason().is_none() => Some(replica.clone()),
            _ => None,
        });
        replicas.collect()
    }

    /// Returns the replica of a partition if it is open and serves requests.
    pub fn serving_replica(&self, id: PartitionId) -> Option<Arc<Replica>> {
        self.replicas.read().open.get(&id)?.clone().serving(id).ok()
    }

    /// Returns the serving replicas by partition.
    pub fn serving_by_id(&self) -> BTreeMap<PartitionId, Arc<Replica>> {
        self.serving().into_iter().map(|replica| (replica.id(), replica)).collect()
    }

    /// Returns the number of bytes that this node stores for each tenant.
    pub fn stored_by_tenant(&self) -> BTreeMap<String, u64> {
        let mut stored = self.replicas.read().stored_by_tenant.clone();
        for replica in self.serving() {
            if let Some(tenancy) = &replica.ownership().tenancy {
                let status = replica.status();
                *stored.entry(tenancy.tenant.clone()).or_default() +=
                    status.stored_bytes + status.staged_bytes;
            }
        }
        stored
    }

    /// Returns the partitions that are quarantined here, with the reasons.
    pub fn quarantined(&self) -> Vec<(PartitionId, String)> {
        let entries = self.replicas.read();
        let reasons = entries.open.iter().filter_map(|(id, entry)| match entry {
            ReplicaEntry::Quarantined(reason) => Some((*id, reason.clone())),
            ReplicaEntry::Serving(replica) => {
                replica.quarantine_reason().map(|reason| (*id, reason.to_owned()))
            }
            ReplicaEntry::Closed(_) | ReplicaEntry::InTransition(_) | ReplicaEntry::Opening => None,
        });
        reasons.collect()
    }

    /// Stops all replicas.
    pub async fn stop(&self) {
        // From now on, requests open no replicas. Those that are being opened must be stopped, too.
        self.replicas.write().remove_all_closed();
        let ids: Vec<PartitionId> = self.replicas.read().open.keys().copied().collect();
        let mut serving = Vec::with_capacity(ids.len());
        for id in ids {
            if let Some(ReplicaEntry::Serving(replica)) = self.take_entry(id).await {
                serving.push(replica);
            }
        }
        futures::stream::iter(serving)
            .for_each_concurrent(CONCURRENT_OPENS_MAX, |replica| async move { replica.stop().await })
            .await;
    }
}

impl ReplicaEntry {
    /// Returns the entry for a replica after the attempt to open it.
    fn of(id: PartitionId, opened: Result<Replica, Fault>) -> ReplicaEntry {
        match opened {
            Ok(replica) => ReplicaEntry::Serving(Arc::new(replica)),
            Err(fault) => {
                tracing::error!(partition = id.0, %fault, "could not open a replica: it is quarantined");
                ReplicaEntry::Quarantined(fault.to_string())
            }
        }
    }

    fn serving(self, id: PartitionId) -> Result<Arc<Replica>, ApiError> {
        match self {
            ReplicaEntry::Serving(replica) => match replica.quarantine_reason() {
                None => Ok(replica),
                Some(reason) => Err(quarantined(id, reason)),
            },
            ReplicaEntry::Closed(_) | ReplicaEntry::InTransition(_) | ReplicaEntry::Opening => {
                Err(opening_error(id))
            }
            ReplicaEntry::Quarantined(reason) => Err(quarantined(id, &reason)),
        }
    }
}

fn opening_error(id: PartitionId) -> ApiError {
    ApiError::Unavailable(format!("partition {id} is being opened on this node; retry"))
}

/// Returns the error for a quarantined replica, with advice for the caller.
pub(super) fn quarantined(id: PartitionId, reason: &str) -> ApiError {
    ApiError::DataLoss(format!(
        "partition {id} is quarantined on this node: {reason}; use another replica, from which this one is rebuilt; \
         without another replica, restore a backup, or save the other partitions with `flotilla export --allow-partial`"
    ))
}
