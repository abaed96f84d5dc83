//! The replica of a partition on this node: the entry point of its writes and reads.
//!
//! ```text
//! write: admit (validate, encode) -> propose ──────────> machine -> store
//! read:  wait until fresh enough -> view ──> query ────> segments -> index
//! ```
//!
//! A replica owns its store, its Raft group and its background worker; no other component uses them directly.
//! Reads use a frozen [`View`](flotilla_storage::View). [`views`] keeps recent views by log index, so that
//! the second phase of a search reads its payloads from the same state that the first phase searched.

mod admit;
mod aggregate;
pub mod backup_runner;
pub mod closing;
mod compute;
pub mod cuts;
pub mod divergence;
mod elections;
mod erasure;
mod evaluate;
#[cfg(test)]
mod fault_tests;
pub mod freshness;
mod generation;
pub mod hibernation;
pub mod history;
pub mod lag;
pub mod move_endpoints;
mod neighbors;
mod ownership;
mod patch_steps;
mod pending;
pub mod query_cache;
pub mod quota;
pub mod read_index;
mod read_view;
pub mod recall;
mod record_batch;
mod record_encoder;
pub mod registry;
mod replace;
mod scan;
pub mod scan_pause;
mod search;
pub mod staging;
pub mod stopped;
#[cfg(test)]
pub(crate) mod test_node;
pub mod usage;
mod views;
mod write;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::{clock, task};
use flotilla_index::Device;
use flotilla_log::Lanes;
use flotilla_model::history::removed_at_ms;
use flotilla_model::ids::{CollectionId, LogIndex, PartitionId};
use flotilla_model::placement::CollectionPlacement;
use flotilla_model::projection::Projection;
use flotilla_model::record::Key;
use flotilla_model::schema::{CollectionSpec, check_max};
use flotilla_port::budget::Reservation;
use flotilla_proto::api_error::ApiError;
use flotilla_query::KeyRange;
use flotilla_raft::{self, Group, GroupStart, snapshot_receiver};
use flotilla_storage::store::{self, Store, StoreStatus};
use flotilla_storage::{Fault, Quarantine, SegmentView};
use parking_lot::Mutex;

use self::closing::{ClosingState, OpenLimits};
use self::lag::ReplicaLag;
use self::ownership::OwnershipState;
pub use self::ownership::{Ownership, PastRead, WriteRole};
use self::pending::FillStates;
pub use self::pending::PendingRecords;
use self::query_cache::QueryCache;
use self::quota::StorageQuotas;
pub use self::read_view::ReadTerms;
use self::recall::{RecallEstimate, RecallMonitor};
pub use self::record_batch::RecordBatch;
use self::record_encoder::{REQUESTED_ROWS_MAX, RecordEncoder};
pub use self::scan::{RecordPage, ScanQuery, ScanStart};
pub use self::search::PartitionSearchResult;
use self::search::SearchQueue;
use self::views::ViewCache;
pub use self::write::{ComputedVectors, WriteOperation, WriteResult};
use crate::machine::moves::PublishedState;
use crate::machine::{DIGEST_VIEW_AGE_MAX, Digests, PartitionMachine, WorkerSignals};
use crate::resources::ResourceLimits;
use crate::worker::{self, Worker};

/// Maximum time that opening a replica waits for log replay. Later calls wait on their own.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same if the replay can take any time. Changes of other collections wait meanwhile.
const DEFERRED_READY_TIMEOUT: Duration = Duration::from_millis(500);

/// A get of at most this number of keys runs on the calling task: a switch to a CPU thread and back takes
/// longer than the read. Measured on 2026-11-22 with 64 clients, two cores and 200,000 records in memory:
/// 22,200 gets/s instead of 14,400.
const INLINE_KEYS_MAX: usize = 8;
/// Interval at which expired views are dropped.
const VIEW_EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// The parts of a record that a read returns.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecordParts {
    /// True to return the payload (default false).
    pub payload: bool,
    /// Payload fields to return; `None` for all.
    pub fields: Option<Projection>,
    /// True to return the vectors (default false).
    pub vectors: bool,
    /// Return only this vector, and replace the values of each passage by its score for this query.
    pub scored: Option<Arc<(String, Vec<f32>)>>,
    /// A get omits the further keys once its records have this size.
    pub bytes_max: Option<usize>,
}

/// Resources and settings that all replicas of a node share.
#[derive(Clone)]
pub struct ReplicaContext {
    /// Options of the stores.
    pub store: store::Options,
    /// Computes scans and matrix products.
    pub device: Arc<dyn Device>,
    /// Resources that all Raft groups share.
    pub home: flotilla_raft::NodeContext,
    /// Limits the number of background jobs that run at the same time on this node.
    pub work_permits: worker::WorkPermits,
    /// Options of the background workers.
    pub worker: worker::Options,
    /// Settings of the recall measurement.
    pub recall: recall::RecallSampling,
    /// Memory and disk limits of the node.
    pub resources: Arc<ResourceLimits>,
    /// Search results, shared by all partitions of the node.
    pub query_cache: Arc<QueryCache>,
    /// Storage quotas of the tenants.
    pub quotas: Arc<StorageQuotas>,
    /// Lets the partitions of a large patch wait for each other.
    pub patch_memory: evaluate::PatchMemory,
    /// The reads that wait for a leader on another node.
    pub read_indexes: Arc<read_index::ReadIndexQueue>,
    /// When replicas close.
    pub open_limits: OpenLimits,
}

/// The copy of a partition that this node stores.
pub struct Replica {
    id: PartitionId,
    collection: CollectionId,
    folder: PathBuf,
    pub(crate) store: Arc<Store>,
    group: Arc<Group>,
    published_state: Arc<PublishedState>,
    /// The right to delay the other writes: see [`evaluate`].
    pause_turns: flotilla_port::schedule::FairQueue,
    /// Held while committed replacements are proposed, so that only one caller evaluates their filters.
    settling: tokio::sync::Mutex<()>,
    ownership: OwnershipState,
    pub(crate) views: Arc<ViewCache>,
    lag: ReplicaLag,
    recall: Arc<RecallMonitor>,
    fill_states: FillStates,
    /// Each read holds a clone while it computes.
    computing: Arc<()>,
    search_queue: Arc<SearchQueue>,
    pub(crate) worker: Arc<Worker>,
    /// See [`WorkerSignals::is_short_of_memory`].
    pub(crate) is_short_of_memory: Arc<AtomicBool>,
    pub(crate) digests: Arc<Digests>,
    quarantine: Arc<Quarantine>,
    shared: ReplicaContext,
    maintenance: Mutex<Option<task::JoinHandle<()>>>,
    /// Whether a request has used the replica since the last call of [`Replica::take_was_used`].
    was_used: AtomicBool,
    /// Number of requests since the replica was opened.
    requests: AtomicU64,
    /// CPU time of the reads since then, in microseconds.
    pub(crate) read_micros: AtomicU64,
    /// Number of records that it has written as the leader since then.
    pub(crate) written_records: AtomicU64,
    closing: Arc<ClosingState>,
    /// Empty from the opening of a closed replica until the end of its first search for a leader.
    leader_search: tokio::sync::OnceCell<()>,
}

impl Replica {
    /// Opens the replica in `folder`, or creates it there as specified by `start`.
    pub async fn open(
        id: PartitionId,
        start: GroupStart,
        collection: CollectionId,
        spec: Arc<CollectionSpec>,
        folder: PathBuf,
        lanes: &Lanes,
        shared: &ReplicaContext,
    ) -> Result<Replica, Fault> {
        let log = lanes.group(id.0).map_err(|e| Fault::Io {
            file: folder.clone(),
            reason: e.to_string(),
            is_full: false,
        })?;
        flotilla_raft::closing::remove_note(&log);
        let options = shared.store;
        let path = folder.clone();
        let opened = task::spawn_cpu(move || {
            snapshot_receiver::finish_installation(&path).map_err(|e| Fault::io(&path, &e))?;
            let quarantine = Quarantine::of(&path)?;
            let (store, restored) = Store::open(&path, spec, options)?;
            Ok::<_, Fault>((store, restored, quarantine))
        });
        let (store, restored, quarantine) = opened.await.map_err(|_| Fault::Cancelled)??;
        let store = Arc::new(store);
        // The first manifest has no history, so the replay of a dropped vector would end it.
        store.allow_history();
        let signals = WorkerSignals { quarantine: Arc::new(quarantine), ..WorkerSignals::default() };
        let machine = PartitionMachine::new(collection, store.clone(), restored, signals.clone())?;
        let published_state = machine.published_state();
        let is_created_alone = start.voters.len() == 1;
        let group = Arc::new(
            Group::open(id, start, log, Box::new(machine), folder.clone(), shared.home.clone()).await?,
        );
        // Other groups do not wait here: to elect a leader, they may need nodes that wait for this one. A new
        // group may not know its members yet.
        let members = group.members();
        let timeout = if group.has_deferred_replay() { DEFERRED_READY_TIMEOUT } else { READY_TIMEOUT };
        if (members.is_only_voter(group.node()) || members.voters().is_empty() && is_created_alone)
            && group.has_reached_floor()
            && let Err(error) = group.wait_ready(timeout).await
        {
            tracing::warn!(partition = id.0, %error, "opened a replica that has not finished its log replay");
        }
        let ReplicaContext { work_permits, worker: options, device, .. } = shared.clone();
        let worker =
            Worker::start(collection, store.clone(), group.clone(), &signals, work_permits, options, &device);
        let worker = Arc::new(worker);
        let views = Arc::<ViewCache>::default();
        let maintenance = run_maintenance(group.clone(), worker.clone(), signals.clone(), views.clone());
        let maintenance = Mutex::new(Some(task::spawn(maintenance)));
        let recall = RecallMonitor::new(shared.recall.clone());
        Ok(Replica {
            id,
            collection,
            folder,
            store,
            group,
            published_state,
            pause_turns: flotilla_port::schedule::FairQueue::new(1),
            settling: tokio::sync::Mutex::new(()),
            ownership: OwnershipState::default(),
            views,
            lag: ReplicaLag::default(),
            recall,
            fill_states: FillStates::default(),
            computing: Arc::default(),
            search_queue: Arc::default(),
            worker,
            is_short_of_memory: signals.is_short_of_memory,
            digests: signals.digests,
            quarantine: signals.quarantine,
            shared: shared.clone(),
            maintenance,
            was_used: AtomicBool::new(true),
            requests: AtomicU64::new(0),
            read_micros: AtomicU64::new(0),
            written_records: AtomicU64::new(0),
            closing: Arc::default(),
            leader_search: ().into(),
        })
    }

    /// Returns the Raft group.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Returns the partition's ID.
    pub fn id(&self) -> PartitionId {
        self.id
    }

    /// Returns the collection's ID, which is unique for each incarnation of a collection name.
    pub fn collection(&self) -> CollectionId {
        self.collection
    }

    /// Returns the collection's current specification.
    pub fn spec(&self) -> Arc<CollectionSpec> {
        self.store.spec()
    }

    /// Applies a changed specification of the collection.
    pub fn set_spec(&self, spec: Arc<CollectionSpec>) {
        self.store.set_spec(spec);
        self.worker.wake_all();
    }

    /// Applies a newer placement of the collection.
    pub fn apply_placement(&self, placement: &CollectionPlacement) {
        self.ownership.apply(Ownership::of(placement, self.id));
    }

    /// Returns the partition's ownership according to the newest placement that this node has applied.
    pub fn ownership(&self) -> Arc<Ownership> {
        self.ownership.current()
    }

    /// Returns the published state of slot moves and replacements.
    pub fn published_state(&self) -> &Arc<PublishedState> {
        &self.published_state
    }

    /// Takes the replica out of service: it rejects all requests, and its Raft group stops voting and
    /// leading. The reason is stored in the replica's folder until the replica is rebuilt.
    pub fn quarantine(&self, reason: &str) {
        self.quarantine.enter(reason);
    }

    /// Returns the reason for the quarantine; `None` while the replica serves requests.
    pub fn quarantine_reason(&self) -> Option<&str> {
        self.quarantine.reason()
    }

    /// Deletes a record only on this replica.
    #[cfg(test)]
    pub(crate) fn lose_record(&self, key: u64) {
        assert_eq!(self.store.delete(self.group.applied(), &[key.into()]).unwrap(), 1);
    }

    fn check_serving(&self) -> Result<(), ApiError> {
        self.quarantine_reason().map_or(Ok(()), |reason| Err(registry::quarantined(self.id, reason)))
    }

    /// Returns the existing records in the order of `keys`, encoded for the wire, and the view's log index.
    pub async fn get(
        &self,
        keys: Vec<Key>,
        parts: RecordParts,
        read_terms: ReadTerms<'_>,
    ) -> Result<(Vec<Bytes>, LogIndex), ApiError> {
        check_max("keys", "keys", flotilla_model::limits::LIMIT_MAX as usize, keys.len())?;
        let view = self.view_for(read_terms).await?;
        let log_index = view.at;
        let spec = self.store.spec();
        let hidden = read_terms.ownership.hidden_keys(&view, &keys)?;
        let is_short = keys.len() <= INLINE_KEYS_MAX;
        let read = move || {
            let mut reader = RecordEncoder::new(&spec, &parts, keys.len(), Reservation::empty());
            view.request(keys.iter().take(REQUESTED_ROWS_MAX).cloned(), parts.payload, parts.vectors);
            for key in keys.iter().filter(|key| !hidden.contains(*key)) {
                let position = view.find(key)?;
                let position = position.and_then(|(ordinal, row)| Some((view.segment(ordinal)?, row)));
                if let Some((segment, row)) = position {
                    reader.add(segment, row, key)?;
                }
                if parts.bytes_max.is_some_and(|bytes_max| reader.bytes() >= bytes_max) {
                    break;
                }
            }
            Ok(reader.finish())
        };
        Ok((self.compute_unless_cheap(is_short, read).await??, log_index))
    }

    /// Calls `visit` with each key that the partition owns and that exists in the current local state, in
    /// ascending order.
    pub async fn for_each_key(&self, mut visit: impl FnMut(Key)) -> Result<(), ApiError> {
        const KEYS_PER_PAGE: usize = 10_000;
        let view = self.store.view();
        let ownership = self.ownership();
        let mut after = None;
        loop {
            let view = view.clone();
            let from = after.take();
            let page = self
                .compute(move || {
                    let segments: Vec<&dyn SegmentView> = view.segments().collect();
                    let (rows, has_more) =
                        flotilla_query::scan(&segments, None, &KeyRange::after(from), KEYS_PER_PAGE)?;
                    Ok((rows.into_iter().map(|(key, ..)| key).collect::<Vec<Key>>(), has_more))
                })
                .await?;
            after = page.0.last().cloned();
            page.0.into_iter().filter(|key| ownership.area.contains(&key.to_bytes())).for_each(&mut visit);
            if !page.1 {
                return Ok(());
            }
        }
    }

    /// Returns the store's status.
    pub fn status(&self) -> StoreStatus {
        let mut status = self.store.status();
        // A deleted collection does not count against the quota of its tenant.
        if removed_at_ms(&self.spec().name).is_some() {
            status.stored_bytes = 0;
        }
        status
    }

    /// Returns the indexing rate in vectors per second, and the estimated time until all indexes are
    /// complete.
    pub fn indexing_progress(&self, status: &StoreStatus) -> (Option<f64>, Option<Duration>) {
        let (rate, eta) = self.worker.indexing_progress(status.waiting_vectors);
        // The rate of vectors does not predict the time for the index of a field.
        (rate, eta.filter(|_| status.stale_records == 0))
    }

    /// Returns the target and the measured recall of each vector with an approximate index.
    pub fn recall_estimates(&self, status: &StoreStatus) -> BTreeMap<String, RecallEstimate> {
        self.recall.estimates(&self.store.spec(), status.records)
    }

    /// Stops the worker and the group. The next start replays data that was only in memory from the log.
    pub async fn stop(&self) {
        let maintenance = self.maintenance.lock().take();
        if let Some(maintenance) = maintenance {
            maintenance.abort();
            let _ = maintenance.await;
        }
        self.worker.stop().await;
        self.group.stop().await;
    }

    /// Returns the replica's folder.
    pub fn folder(&self) -> &std::path::Path {
        &self.folder
    }
}

/// Drops expired views until the replica is quarantined; then stops its group and worker.
async fn run_maintenance(
    group: Arc<Group>,
    worker: Arc<Worker>,
    signals: WorkerSignals,
    views: Arc<ViewCache>,
) {
    let WorkerSignals { quarantine, digests, .. } = signals;
    let view_expiry = async {
        loop {
            views.wait_for_view().await;
            while views.drop_expired() {
                clock::sleep(VIEW_EXPIRY_INTERVAL).await;
            }
        }
    };
    let expiry = async {
        loop {
            digests.wait_for_view().await;
            while digests.expire(DIGEST_VIEW_AGE_MAX) {
                clock::sleep(DIGEST_VIEW_AGE_MAX).await;
            }
        }
    };
    tokio::select! {
        () = quarantine.entered() => {}
        reason = group.wait_failed() => quarantine.enter(&reason),
        () = expiry => {}
        () = view_expiry => {}
    }
    group.stop().await;
    worker.stop().await;
}

#[cfg(test)]
mod tests;
