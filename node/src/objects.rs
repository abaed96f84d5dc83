//! The object store of a cluster, as one node uses it.
//!
//! Each partition uploads and deletes its own objects, in its [worker](crate::worker). This module has the
//! parts that concern all of them: the connection, the [claim](claims) on the store, the [keys] of the
//! tenants, and the removal of the objects of deleted partitions.
//!
//! **Turning it off.** The catalogue keeps the URL. A node without the setting uses it to download its files,
//! and uploads nothing.

mod borrowed;
mod claims;
mod keys;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_env::objects::{
    BLOCK_BYTES, CacheOptions, ObjectCache, ObjectClient, ObjectError, ObjectId, ObjectKey, ObjectStore,
    PARTITIONS_FOLDER,
};
use flotilla_env::{Fault, fs};
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::Change;
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_model::placement::PlacementMap;
use flotilla_proto::api_error::ApiError;
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::watch;
use uuid::Uuid;

pub(crate) use self::claims::has_marker;
use self::claims::{Claim, ListedClaim};

/// The leaders list their folders again after this number of intervals, because an abandoned upload can
/// arrive after its deletion.
pub(crate) const SWEEP_INTERVALS: u32 = 60;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens the store of a URL. It is implemented above this crate.
pub trait StoreOpener: fmt::Debug + Send + Sync {
    /// Makes no request.
    fn open(&self, url: &str) -> Result<Arc<dyn ObjectStore>, String>;
}

/// The settings of the object store.
#[derive(Clone, Debug, SmartDefault)]
pub struct Options {
    /// The store for the sealed segments. `None` (default): they stay on the disk, or return to it.
    pub url: Option<String>,
    /// Without it, the node cannot use any store.
    pub opener: Option<Arc<dyn StoreOpener>>,
    /// The first one wraps the keys of the tenants, and the others only open them. Without any (default), new
    /// objects are not encrypted.
    pub master_keys: Vec<ObjectKey>,
    /// Maximum size of the cache in bytes; 0 (default): half of the disk.
    pub cache_bytes: u64,
    /// The folder of the cache (default: `cache` in the data folder).
    pub cache_dir: Option<PathBuf>,
    /// Size of the blocks of new objects, in bytes (default 64 KiB).
    #[default(BLOCK_BYTES)]
    pub block_bytes: u32,
    /// Minimum age of an uploaded segment, and time between the uploads of a partition (default 60 s).
    #[default(Duration::from_secs(60))]
    pub interval: Duration,
}

/// See the module.
pub struct ObjectTier {
    pub(crate) cache: Arc<ObjectCache>,
    pub(crate) options: Options,
    /// Size of the disk in bytes, if the node has the setting.
    pub(crate) disk_bytes: u64,
    meta: Arc<MetaGroup>,
    cluster: Uuid,
    node: NodeId,
    started: Instant,
    /// The URL of the connection.
    connected: watch::Sender<Option<String>>,
    /// Whether this cluster may write and delete objects: see [`claims`].
    is_owner: AtomicBool,
    /// Why it may not.
    conflict: Mutex<Option<String>>,
    /// The first listing of the claims and its time, if this is the first start after `ctl recover`.
    recovered_claims: Option<OnceLock<(Vec<ListedClaim>, Instant)>>,
    /// [`ObjectTier::deletions`] at the last removal of the objects of deleted partitions, and its time.
    swept: Mutex<Option<((u64, usize), Instant)>>,
}

impl fmt::Debug for ObjectTier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectTier").field("url", &self.options.url).finish_non_exhaustive()
    }
}

fn setting_fault(reason: impl fmt::Display) -> Fault {
    Fault::Unavailable(format!("storage.objects: {reason}"))
}

impl ObjectTier {
    /// Mounts the cache, and checks the store if the node has the setting.
    ///
    /// # Errors
    /// If the store rejects the credentials or belongs to another cluster, or if a master key is missing. A
    /// store that does not answer stops only the first start.
    pub(crate) async fn open(
        data_dir: &Path,
        options: Options,
        meta: Arc<MetaGroup>,
        cluster: Uuid,
        is_recovered: bool,
    ) -> Result<Arc<ObjectTier>, Fault> {
        let dir = options.cache_dir.clone().unwrap_or_else(|| data_dir.join("cache"));
        let cache_options =
            CacheOptions { dir, bytes_max: options.cache_bytes, block_bytes: options.block_bytes };
        let disk_bytes = options.url.as_ref().map_or(Ok(0), |_| fs::total_bytes(data_dir));
        let tier = ObjectTier {
            cache: ObjectCache::mount(data_dir, cache_options),
            disk_bytes: disk_bytes.map_err(|error| Fault::io(data_dir, &error))?,
            options,
            node: meta.group().node(),
            meta,
            cluster,
            started: clock::now(),
            connected: watch::Sender::new(None),
            is_owner: AtomicBool::new(false),
            conflict: Mutex::default(),
            recovered_claims: is_recovered.then(OnceLock::new),
            swept: Mutex::default(),
        };
        let map = tier.meta.map();
        let claim = Claim::of(&map);
        if claim.as_ref().is_some_and(|claim| !claim.is_drained) {
            tier.check_master_keys(&map).map_err(Fault::Unavailable)?;
        }
        if let Some(url) = &tier.options.url {
            let client = tier.client_for(url).map_err(setting_fault)?;
            match tier.check_store(&client, url, claim.as_ref()).await {
                Err(ObjectError::Unavailable(reason)) if claim.is_some() || tier.cache.was_used() => {
                    tracing::warn!(reason, "starting without an answer of the object store");
                }
                checked => checked.map_err(setting_fault)?,
            }
            tier.connect(url, client).map_err(setting_fault)?;
        } else if let Some(claim) = claim {
            tier.connect_to_former(&claim.url);
        }
        Ok(Arc::new(tier))
    }

    /// Returns the URL of the store, also while the node only downloads from it.
    pub(crate) fn connected_url(&self) -> Option<String> {
        self.connected.borrow().clone()
    }

    fn client_for(&self, url: &str) -> Result<ObjectClient, String> {
        let opener = self.options.opener.as_ref().ok_or("this program cannot open an object store")?;
        Ok(ObjectClient::new(opener.open(url)?, self.key_lookup()))
    }

    fn connect(&self, url: &str, client: ObjectClient) -> Result<(), String> {
        self.cache
            .connect(client)
            .map_err(|error| format!("cannot create the cache in the data folder: {error}"))?;
        self.connected.send_replace(Some(url.to_owned()));
        Ok(())
    }

    fn connect_to_former(&self, url: &str) {
        if let Err(reason) = self.client_for(url).and_then(|client| self.connect(url, client)) {
            tracing::error!(reason, "cannot open the object store that the cluster has used");
        }
    }

    /// Waits until the node has a store. Without the setting, that may never happen.
    pub(crate) async fn wait_for_connection(&self) {
        let _ = self.connected.subscribe().wait_for(Option::is_some).await;
    }

    /// Returns `None` until the node has a store.
    pub fn client(&self) -> Option<&ObjectClient> {
        self.cache.client()
    }

    /// Whether the cluster may write and delete objects, as far as this node knows.
    pub fn is_owner(&self) -> bool {
        self.is_owner.load(Ordering::SeqCst)
    }

    /// Returns a present problem with the store, for the status.
    pub fn recent_error(&self) -> Option<String> {
        self.client()?.recent_error().or_else(|| self.conflict.lock().clone())
    }

    /// Whether the node has the setting, but may not write to the store.
    pub fn is_read_only(&self) -> bool {
        self.options.url.is_some() && !self.is_owner()
    }

    async fn swap_entry(&self, name: &str, map: &PlacementMap, value: Vec<u8>) -> Result<(), ApiError> {
        let expected = map.entries.get(name).cloned();
        let change = Change::SwapEntry { name: name.to_owned(), expected, value: value.into() };
        self.meta.submit(change, CHANGE_TIMEOUT).await.map(drop)
    }

    /// Does the regular work for the whole cluster. Never returns.
    pub(crate) async fn run(self: Arc<ObjectTier>) {
        let mut maps = self.meta.watch();
        while self.client().is_none() {
            let claim = Claim::of(&maps.borrow_and_update());
            match claim {
                Some(claim) => self.connect_to_former(&claim.url),
                None if maps.changed().await.is_err() => return,
                None => continue,
            }
            if self.client().is_none() {
                clock::sleep(self.options.interval).await;
            }
        }
        loop {
            let next = (clock::now() + self.options.interval).to_tokio();
            if let Err(reason) = self.maintain().await {
                tracing::warn!(reason, "cannot check the object store");
            }
            self.evict_former_replicas(&self.meta.map());
            // The objects of a deleted collection do not wait for the next interval.
            loop {
                if let Err(error) = self.remove_deleted_partitions().await {
                    tracing::warn!(%error, "cannot remove the objects of deleted collections");
                    tokio::time::sleep_until(next).await;
                }
                if clock::now().to_tokio() >= next
                    || tokio::time::timeout_at(next, maps.changed()).await.is_err()
                {
                    break;
                }
            }
        }
    }

    async fn maintain(&self) -> Result<(), String> {
        self.renew_claim().await?;
        if self.meta.group().is_leader() {
            self.rewrap_keys().await?;
        }
        Ok(())
    }

    /// Evicts the cached objects of the partitions that have left this node.
    pub(crate) fn evict_former_replicas(&self, map: &PlacementMap) {
        for id in self.cache.partitions() {
            let partition = map.partition(PartitionId(id));
            if partition.is_none_or(|(_, partition)| partition.replica_nodes().all(|node| node != self.node))
            {
                self.cache.evict_unused(id);
            }
        }
    }

    /// Whether this node must still remove the objects of deleted partitions.
    pub(crate) fn has_deleted_partitions(&self) -> bool {
        self.meta.group().is_leader()
            && Claim::of(&self.meta.map()).is_some_and(|claim| !claim.is_drained)
            && self.deletions() != self.swept.lock().map_or((0, 0), |(counts, _)| counts)
    }

    /// Returns the number of deleted partitions, and that of their objects which branches still read.
    fn deletions(&self) -> (u64, usize) {
        self.meta.read_catalogue(|catalogue| {
            let borrowed = borrowed::borrowed_objects(&catalogue.map).into_iter();
            (
                catalogue.deleted_partitions(),
                borrowed.filter(|id| catalogue.is_deleted(PartitionId(id.partition))).count(),
            )
        })
    }

    async fn remove_deleted_partitions(&self) -> Result<(), ObjectError> {
        let pause = self.options.interval * SWEEP_INTERVALS;
        let is_overdue = self.swept.lock().is_some_and(|(_, at)| at.elapsed() >= pause);
        let is_due = self.has_deleted_partitions() || is_overdue && self.meta.group().is_leader();
        let Some(client) = self.client().filter(|_| is_due && self.is_owner()) else { return Ok(()) };
        let deleted = self.deletions();
        for id in client.list(PARTITIONS_FOLDER).await?.iter().filter_map(|name| name.parse().ok()) {
            if self.meta.read_catalogue(|catalogue| catalogue.is_deleted(PartitionId(id))) {
                // No later branch can refer to an object that neither the partition nor these branches have.
                let borrowed = self.borrowed();
                delete_objects(client, id, |object| !borrowed.contains(&object)).await?;
            }
        }
        *self.swept.lock() = Some((deleted, clock::now()));
        Ok(())
    }
}

/// Deletes the chunks of the selected objects of a partition. The listing only provides their names.
pub(crate) async fn delete_objects(
    client: &ObjectClient,
    partition: u64,
    is_released: impl Fn(ObjectId) -> bool,
) -> Result<(), ObjectError> {
    let folder = ObjectId::folder(partition);
    let mut names = client.list(&folder).await?;
    names.retain(|name| ObjectId::of_chunk(partition, name).is_some_and(&is_released));
    client.delete(names.iter().map(|name| format!("{folder}/{name}")).collect()).await
}
