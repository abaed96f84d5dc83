//! The partitions that restores and branches build on this node, before their collections exist.
//!
//! ```text
//! <data>/restores/<collection id>-<ordinal>          receives files and pages
//! <data>/restores/<collection id>-<ordinal>.ready    finished: a replica's folder, with this node as the
//!                                                    only voter
//! ```
//!
//! When the placement map gets the collection, the registry renames the finished folder to that of the
//! replica. So a restored collection appears whole or not at all.

mod forks;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs, task, transfer};
use flotilla_model::Violation;
use flotilla_model::ids::{CollectionId, NodeId, PartitionId};
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::blob_file_to_wire;
use flotilla_proto::v1;
use flotilla_storage::ForkedFolder;
use flotilla_storage::backup::{ChangePage, ContentDigest, KeptKeys, StagedFolder};
use flotilla_storage::{Fault, Options, Store};
use parking_lot::Mutex;

use crate::machine::persisted_state::SharedFiles;
use crate::machine::restored_state;

pub use self::forks::BranchStart;

/// Time after the last step, or after the start of the node, at which staged data is deleted.
const IDLE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The same for a branch. It exceeds the longest deadline of a request.
const FORK_IDLE_MAX: Duration = Duration::from_secs(900);
/// Maximum number of partitions that are staged at once.
const PARTITIONS_MAX: usize = 1_024;
const READY_SUFFIX: &str = ".ready";
/// A folder with this suffix marks the partition of a branch. It contains the id of the parent's partition.
const FORK_SUFFIX: &str = ".fork";

/// Identifies a staged partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedId {
    /// The future id of the collection.
    pub collection: CollectionId,
    /// The position of the partition in it.
    pub ordinal: u32,
}

impl StagedId {
    fn name(self) -> String {
        format!("{}-{}", self.collection, self.ordinal)
    }
}

/// A step of a restore: see `StageRequest`.
pub enum StagingStep {
    /// Starts or resumes.
    Begin(Arc<CollectionSpec>),
    /// Writes pieces of files.
    Write(Vec<v1::FilePiece>),
    /// Applies a page of changes.
    Apply(v1::StagedChanges),
    /// Applies a page of kept keys.
    KeptKeys(v1::StagedChanges),
    /// Makes the data durable, and returns its digest.
    Finish,
    /// Deletes the data.
    Discard,
}

struct StagedPartition {
    used_at: clock::Instant,
    spec: Option<Arc<CollectionSpec>>,
    /// `None` before `Begin`, and when the folder is finished.
    folder: Option<StagedFolder>,
    /// The files of a branch. They hold their objects until the map contains the branch.
    fork: Option<ForkedFolder>,
}

/// The staged partitions of this node.
pub struct Staging {
    node: NodeId,
    dir: PathBuf,
    options: Options,
    started_at: clock::Instant,
    partitions: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<StagedPartition>>>>,
}

impl Staging {
    /// Uses the folder `dir`, which need not exist yet.
    pub fn new(node: NodeId, dir: PathBuf, options: Options) -> Staging {
        Staging { node, dir, options, started_at: clock::now(), partitions: Mutex::default() }
    }

    fn ready_folder(&self, id: StagedId) -> PathBuf {
        self.dir.join(id.name() + READY_SUFFIX)
    }

    fn fork_marker(&self, id: StagedId) -> PathBuf {
        self.dir.join(id.name() + FORK_SUFFIX)
    }

    /// Whether the partition is finished, and no replica has received it yet.
    pub fn is_ready(&self, id: StagedId) -> Result<bool, Fault> {
        fs::exists(&self.ready_folder(id)).map_err(|error| Fault::io(&self.dir, &error))
    }

    /// Renames a finished partition to the folder of its replica.
    pub fn adopt(&self, id: StagedId, folder: &Path) -> Result<(), Fault> {
        let parent = folder.parent().unwrap_or(folder);
        fs::make_dir(parent).map_err(|error| Fault::io(folder, &error))?;
        fs::rename(&self.ready_folder(id), folder).map_err(|error| Fault::io(folder, &error))?;
        self.partitions.lock().remove(&id.name());
        Store::destroy(&self.fork_marker(id))?;
        fs::sync_dir(parent).and_then(|()| fs::sync_dir(&self.dir)).map_err(|error| Fault::io(folder, &error))
    }

    /// Applies a step. Deletes the staged data if it is damaged, so that the next attempt starts again.
    pub async fn step(
        self: &Arc<Staging>,
        id: StagedId,
        step: StagingStep,
    ) -> Result<v1::StageResponse, ApiError> {
        let mut staged = self.entry(id)?.lock_owned().await;
        if staged.spec.is_none() && !matches!(step, StagingStep::Begin(_) | StagingStep::Discard) {
            return Err(ApiError::Aborted(
                "this restore is not open on the node any more: repeat the restore".to_owned(),
            ));
        }
        let staging = self.clone();
        let done = task::spawn_background(move || {
            staged.used_at = clock::now();
            let result = staging.apply(id, &mut staged, step);
            if let Err(fault) = &result {
                staged.spec = None;
                staged.folder = None;
                if !matches!(fault, Fault::Io { .. }) {
                    Store::destroy(&staging.dir.join(id.name()))?;
                }
            }
            result
        });
        done.await.unwrap_or(Err(Fault::Cancelled)).map_err(|fault| match fault {
            Fault::Io { is_full: true, .. } => ApiError::Exhausted {
                what: format!("the disk of node {} is full: {fault}", self.node),
                retry_after: Duration::from_secs(60),
            },
            Fault::Io { .. } | Fault::Unavailable(_) | Fault::ObjectStore(_) | Fault::Cancelled => {
                ApiError::Aborted(fault.to_string())
            }
            Fault::Damaged { .. } | Fault::OtherFormat { .. } => {
                Violation::new("step", fault.to_string()).into()
            }
        })
    }

    fn entry(&self, id: StagedId) -> Result<Arc<tokio::sync::Mutex<StagedPartition>>, ApiError> {
        let mut partitions = self.partitions.lock();
        if partitions.len() >= PARTITIONS_MAX {
            partitions.retain(|_, staged| {
                staged.try_lock().map_or(true, |staged| staged.spec.is_some() || staged.fork.is_some())
            });
        }
        if partitions.len() >= PARTITIONS_MAX && !partitions.contains_key(&id.name()) {
            let what = format!("the node already restores {PARTITIONS_MAX} partitions");
            return Err(ApiError::Exhausted { what, retry_after: IDLE_MAX });
        }
        let staged = partitions.entry(id.name()).or_insert_with(|| {
            Arc::new(StagedPartition { used_at: clock::now(), spec: None, folder: None, fork: None }.into())
        });
        Ok(staged.clone())
    }

    fn apply(
        &self,
        id: StagedId,
        staged: &mut StagedPartition,
        step: StagingStep,
    ) -> Result<v1::StageResponse, Fault> {
        let dir = self.dir.join(id.name());
        let ready = self.ready_folder(id);
        let mut response = v1::StageResponse::default();
        match step {
            StagingStep::Begin(spec) => {
                if staged.folder.is_none() && !self.is_ready(id)? {
                    fs::make_dir(&self.dir).map_err(|error| Fault::io(&self.dir, &error))?;
                    staged.folder = Some(StagedFolder::open(&dir, spec.clone(), self.options)?);
                }
                staged.spec = Some(spec);
                match staged.folder.as_ref().map(|folder| (folder, folder.sequence())) {
                    Some((folder, None)) => {
                        response.files = folder.files()?.into_iter().map(blob_file_to_wire).collect()
                    }
                    Some((_, Some(sequence))) => {
                        response.has_all_files = true;
                        response.sequence = sequence;
                    }
                    None => {
                        response.has_all_files = true;
                        response.sequence = u64::MAX;
                    }
                }
            }
            StagingStep::Write(pieces) => {
                staged.folder.iter().try_for_each(|folder| {
                    pieces.iter().try_for_each(|piece| folder.write(&piece.path, piece.offset, &piece.data))
                })?;
            }
            StagingStep::Apply(changes) => {
                if let Some(folder) = &mut staged.folder {
                    folder.apply(changes.sequence, ChangePage::decode(&changes.page)?)?;
                }
            }
            StagingStep::KeptKeys(kept) => {
                if let Some(folder) = &mut staged.folder {
                    folder.keep(kept.sequence, &KeptKeys::decode(&kept.page)?)?;
                }
            }
            StagingStep::Finish => {
                if let Some(folder) = staged.folder.take() {
                    // No partition applies more than one command per microsecond. So new versions also differ
                    // from those that clients have read between the backup and the restore.
                    let index_min = clock::unix_millis().saturating_mul(1_000);
                    folder.finish(index_min, |index, digest| {
                        restored_state(&[self.node], index, digest, &SharedFiles::default())
                    })?;
                    transfer::install(&dir, &ready).map_err(|error| Fault::io(&ready, &error))?;
                }
                // Another attempt can have committed the collection. Opening a store would create the folder
                // again.
                let spec =
                    self.is_ready(id)?.then(|| staged.spec.clone()).flatten().ok_or(Fault::Cancelled)?;
                // Reads the durable files, so that the digest covers exactly the data that the replica opens.
                let (store, _) = Store::open(&ready, spec, self.options)?;
                // All other replicas will be copies of these files.
                store.verify()?;
                let view = store.view();
                let digests = ContentDigest::of(&view)?.to_wire();
                response.content =
                    Some(v1::PartitionContent { records: view.live(), digests, ..Default::default() });
            }
            StagingStep::Discard => {
                staged.spec = None;
                staged.folder = None;
                staged.fork = None;
                Store::destroy(&dir)?;
                // A partial deletion must not look finished.
                if self.is_ready(id)? {
                    fs::rename(&ready, &dir).map_err(|error| Fault::io(&ready, &error))?;
                    Store::destroy(&dir)?;
                }
                Store::destroy(&self.fork_marker(id))?;
            }
        }
        Ok(response)
    }

    /// Iterates over the staged folders that no replica in the map needs, and whether each marks a branch.
    fn unneeded<'a>(&'a self, map: &'a PlacementMap) -> impl Iterator<Item = (StagedId, bool)> + 'a {
        fs::read_dir(&self.dir).unwrap_or_default().into_iter().filter_map(|name| {
            let stem = name.trim_end_matches(READY_SUFFIX).trim_end_matches(FORK_SUFFIX);
            let (collection, ordinal) = stem.rsplit_once('-')?;
            let id = StagedId { collection: collection.parse().ok()?, ordinal: ordinal.parse().ok()? };
            let partition =
                map.collection_by_id(id.collection).and_then(|c| c.partitions.get(id.ordinal as usize));
            // A voter that has not finished its files in time receives a Raft snapshot instead.
            let is_needed = partition.is_some_and(|partition| partition.replicas.contains(&self.node))
                && self.is_ready(id).unwrap_or(true);
            (!is_needed).then(|| (id, name.ends_with(FORK_SUFFIX)))
        })
    }

    /// Returns the partitions whose files unfinished branches link. A router may still commit such a branch,
    /// so an erasure must wait instead of removing it.
    pub fn linked_partitions(&self, map: &PlacementMap) -> Vec<PartitionId> {
        let markers = self.unneeded(map).filter(|(_, is_fork)| *is_fork).map(|(id, _)| self.fork_marker(id));
        let names = markers.flat_map(|marker| fs::read_dir(&marker).unwrap_or_default());
        names.filter_map(|name| name.parse().ok().map(PartitionId)).collect()
    }

    /// Deletes the data of abandoned restores. `map` must be current.
    pub async fn remove_abandoned(self: &Arc<Staging>, map: &PlacementMap) {
        for (id, is_fork) in self.unneeded(map) {
            let staged = self.partitions.lock().get(&id.name()).cloned();
            let used_at = match staged {
                Some(staged) => staged.try_lock().map_or_else(|_| clock::now(), |staged| staged.used_at),
                None => self.started_at,
            };
            if used_at.elapsed() >= if is_fork { FORK_IDLE_MAX } else { IDLE_MAX }
                && let Err(error) = self.step(id, StagingStep::Discard).await
            {
                tracing::warn!(%error, "could not delete the data of an abandoned restore");
            }
        }
    }
}
