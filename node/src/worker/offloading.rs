//! The offloading track: moves the sealed segments of a replica to the object store, and back.
//!
//! ```text
//! leader:        propose Announce -> upload -> propose Place -> ... -> release and delete
//! each replica:  apply Place -> hold the objects -> catch up -> probe -> replace the files by stubs
//! ```
//!
//! No write waits for this track. A segment is uploaded when it has existed for one interval, so most of the
//! segments that a merge soon replaces never reach the store. For the deletion, see [`super::releasing`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_env::objects::{
    ChunkCheck, FileLocation, ObjectClient, ObjectError, ObjectFile, ObjectId, ObjectLayout,
};
use flotilla_env::{random, task};
use flotilla_index::Progress;
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::StorageClass;
use flotilla_model::tenant::split_qualified_name;
use flotilla_proto::peer;
use flotilla_storage::store::{RemoteConditions, StoredFile, Upload};
use flotilla_storage::{Fault, SegmentName};
use futures::StreamExt as _;
use parking_lot::Mutex;

use super::releasing::{CALL_TIMEOUT, Sweep, unavailable};
use super::{Track, Worker, WorkerState};
use crate::machine::stored_objects::{ObjectSignals, ObjectStep};
use crate::objects::{ObjectTier, SWEEP_INTERVALS, has_marker};

/// While work is pending, this number of passes run in each interval.
const PASSES_PER_INTERVAL: u32 = 10;
/// A replica that closes with pending work opens again after this number of intervals.
const REOPENING_INTERVALS: u32 = 10;
/// After a failed download, merges omit remote segments for this number of intervals.
const DOWNLOAD_PAUSE_INTERVALS: u32 = 5;
/// A merged segment has at most this fraction (1/n) of the size of the disk.
const SEGMENT_DISK_DIVISOR: u64 = 8;
/// Segments are uploaded at once if those of a collection exceed this fraction (1/n) of the free disk space.
const BACKLOG_DISK_DIVISOR: u64 = 4;
const PARALLEL_UPLOADS: usize = 4;

/// The state of the offloading track that other tasks read.
pub(super) struct OffloadingState {
    pub signals: Arc<ObjectSignals>,
    pub progress: Progress,
    pub sweep: Mutex<Option<Sweep>>,
    /// When the last download for a merge has failed.
    pub download_failure: Mutex<Option<Instant>>,
    /// Whether the last pass has left work for a later one.
    is_pending: AtomicBool,
    /// The log index at which the replica has last tried to close, and whether a pass has run since.
    closing: Mutex<Option<(LogIndex, bool)>>,
}

impl OffloadingState {
    pub fn new(signals: Arc<ObjectSignals>) -> OffloadingState {
        OffloadingState {
            signals,
            progress: Progress::new(),
            sweep: Mutex::default(),
            download_failure: Mutex::default(),
            is_pending: AtomicBool::new(false),
            closing: Mutex::default(),
        }
    }
}

/// The state that only the track uses.
struct Offloader {
    worker: Arc<WorkerState>,
    tier: Arc<ObjectTier>,
    /// The segments that wait for their upload, each with the time at which a pass first found it.
    waiting: BTreeMap<SegmentName, Instant>,
    last_upload: Option<Instant>,
    last_release: Option<Instant>,
    has_upload_failed: bool,
    warmed: Vec<FileLocation>,
    last_check: Instant,
}

impl Worker {
    /// Returns the time after which a closing replica must open again, if its objects need further work.
    /// `last_closing` is the log index at which it has closed before, and how long it stayed closed.
    pub fn offloading_pause(&self, last_closing: Option<(LogIndex, Duration)>) -> Option<Duration> {
        let WorkerState { offloading, group, .. } = &*self.state;
        let tier = self.state.tier()?;
        let has_lent = offloading.sweep.lock().as_ref().is_some_and(|sweep| !sweep.borrowed.is_empty());
        if has_lent || offloading.is_pending.load(Ordering::SeqCst) {
            return Some(tier.options.interval * REOPENING_INTERVALS);
        }
        // An abandoned upload can arrive after its release, so one sweep must follow much later. A leader
        // sweeps after each opening. Half of the pause counts, because the closing takes a part of it.
        let pause = tier.options.interval * SWEEP_INTERVALS;
        let swept_index = last_closing.filter(|(_, time)| *time >= pause / 2).map_or(0, |(index, _)| index);
        let needs_sweep = offloading.signals.state().released_at > swept_index && !tier.is_drained();
        (group.is_leader() && needs_sweep).then_some(pause)
    }
}

impl WorkerState {
    /// Returns `None` while the node has no store.
    pub(super) fn tier(&self) -> Option<&Arc<ObjectTier>> {
        self.permits.objects.as_ref().filter(|tier| tier.client().is_some())
    }

    /// Returns `None` unless the segments of this replica belong in the store.
    pub(super) fn remote_conditions(&self) -> Option<RemoteConditions> {
        let tier = self.tier().filter(|tier| tier.options.url.is_some())?;
        let pause = tier.options.interval * DOWNLOAD_PAUSE_INTERVALS;
        let is_store_down = tier.client()?.is_failing()
            || self.offloading.download_failure.lock().is_some_and(|at| at.elapsed() < pause);
        let conditions =
            RemoteConditions { segment_bytes_max: tier.disk_bytes / SEGMENT_DISK_DIVISOR, is_store_down };
        (self.store.spec().storage_class() != StorageClass::Local).then_some(conditions)
    }

    /// Starts a pass without the usual delays, and returns whether it is complete.
    pub(super) fn prepare_offloading_for_closing(&self) -> bool {
        let Some(tier) = self.tier() else { return true };
        let stored = self.offloading.signals.state();
        if stored.live.is_empty()
            && stored.released_at == 0
            && !self.store.has_movable_files(tier.cache.block_bytes())
        {
            return true;
        }
        let applied = self.group.applied();
        let mut closing = self.offloading.closing.lock();
        if closing.is_none_or(|(index, _)| index != applied) {
            *closing = Some((applied, false));
            self.offloading.signals.wake.notify_one();
        }
        *closing == Some((applied, true))
    }

    /// Runs the track until the worker stops.
    pub(super) async fn run_offloading(self: Arc<WorkerState>) {
        let Some(tier) = self.permits.objects.clone() else { return };
        if self.unless_stopped(tier.wait_for_connection()).await.is_none() {
            return;
        }
        let mut offloader = Offloader {
            worker: self.clone(),
            tier,
            waiting: BTreeMap::new(),
            last_upload: None,
            last_release: None,
            has_upload_failed: false,
            warmed: Vec::new(),
            last_check: clock::now(),
        };
        while !self.is_stopping.load(Ordering::SeqCst) {
            let closing = *self.offloading.closing.lock();
            let is_closing = closing == Some((self.group.applied(), false));
            match Box::pin(offloader.pass(is_closing)).await {
                Ok(is_pending) => self.offloading.is_pending.store(is_pending, Ordering::SeqCst),
                Err(fault) => return self.stop_for(&fault, Track::Offloading),
            }
            if let Some((_, is_complete)) =
                self.offloading.closing.lock().as_mut().filter(|now| Some(**now) == closing)
            {
                *is_complete = true;
            }
            let woken = self.offloading.signals.wake.notified();
            match offloader.next_pause() {
                Some(pause) => _ = tokio::time::timeout(pause, woken).await,
                None => woken.await,
            }
        }
    }

    /// Waits until this replica has applied all entries that were committed before the call.
    async fn catch_up(&self) -> Result<(), Fault> {
        let leader = self.group.leader().ok_or_else(|| unavailable("the partition has no leader"))?;
        if leader == self.group.node() {
            return self.group.read_fence().await.map(drop).map_err(unavailable);
        }
        let peers = self.group.peers();
        let cluster = peers.cluster().to_string();
        let request = peer::ReadIndexesRequest {
            efforts: Vec::new(),
            cluster,
            from: peers.node().0,
            partitions: vec![self.group.id().0],
        };
        let response =
            peers.peer(leader).map_err(unavailable)?.read_indexes(request).await.map_err(unavailable)?;
        let index = response.get_ref().indexes.first().filter(|index| **index > 0);
        self.group
            .wait_applied(*index.ok_or_else(|| unavailable("the leader has changed"))?)
            .await
            .map_err(unavailable)
    }

    /// Reads a chunk from the store, and restores it if necessary.
    async fn check_chunk(&self, tier: &ObjectTier, layout: &ObjectLayout, chunk: u32) -> Result<(), Fault> {
        match self.unless_stopped(tier.cache.check_chunk(layout, chunk)).await.ok_or(Fault::Cancelled)? {
            Ok(ChunkCheck::Intact) => {}
            Ok(ChunkCheck::Restored) => self.file_checks.record(&Fault::Unavailable(format!(
                "the object {} was missing or damaged, and is restored from the cache",
                layout.id.chunk_name(chunk)
            ))),
            Err(error @ (ObjectError::Missing(_) | ObjectError::Damaged(_))) => {
                tracing::error!(%error, "the cache of this node cannot restore an object");
                return Err(unavailable(error));
            }
            Err(error) => return Err(unavailable(error)),
        }
        Ok(())
    }

    /// Opens one file of each object of the segments, so that a merge meanwhile does not release them.
    fn hold_objects(&self, tier: &ObjectTier) -> Vec<ObjectFile> {
        let locations =
            self.store.stub_locations().into_iter().map(|location| (location.object.id, location));
        let locations: BTreeMap<ObjectId, FileLocation> = locations.collect();
        locations.into_values().map(|location| ObjectFile::new(&tier.cache, location)).collect()
    }

    /// Checks all chunks of the replica's objects. Returns the first failure after it has tried all of them.
    pub(super) async fn check_objects(&self, has_caller_left: impl Fn() -> bool) -> Result<(), Fault> {
        let Some(tier) = self.tier() else { return Ok(()) };
        let mut result = Ok(());
        for file in self.hold_objects(tier) {
            let layout = &file.location().object;
            for chunk in 0..layout.chunks() {
                if has_caller_left() || result.is_err() && tier.client().is_some_and(ObjectClient::is_failing)
                {
                    return result.and(Err(Fault::Cancelled));
                }
                result = result.and(self.check_chunk(tier, layout, chunk).await);
            }
        }
        result
    }
}

impl Offloader {
    fn block_bytes(&self) -> u32 {
        self.tier.cache.block_bytes()
    }

    fn next_pause(&self) -> Option<Duration> {
        let WorkerState { offloading, options, store, .. } = &*self.worker;
        let interval = self.tier.options.interval;
        if offloading.is_pending.load(Ordering::SeqCst) {
            return Some(interval / PASSES_PER_INTERVAL);
        }
        let checks = store.has_stubs() && !options.verify_every.is_zero();
        let check = checks.then(|| options.verify_every.saturating_sub(self.last_check.elapsed()));
        let sweep = (offloading.signals.state().released_at > 0).then(|| interval * SWEEP_INTERVALS);
        check.into_iter().chain(sweep).min()
    }

    /// Does all work that is due. Returns whether some remains.
    ///
    /// # Errors
    /// Only if the replica must stop.
    async fn pass(&mut self, is_closing: bool) -> Result<bool, Fault> {
        let worker = self.worker.clone();
        let applied = worker.group.applied();
        let stored = worker.offloading.signals.state();
        if worker
            .store
            .stub_locations()
            .iter()
            .any(|location| stored.is_released(location.object.id, applied))
        {
            let remove =
                move |state: &WorkerState| state.store.remove_stubs(|id| stored.is_released(id, applied));
            is_pending_after(worker.step(Track::Offloading, remove).await.map(|()| false))?;
        }
        let is_remote = worker.remote_conditions().is_some();
        // A failure of one stage must not block the others.
        let mut is_pending = is_pending_after(self.upload_and_place(is_remote, is_closing).await)?;
        is_pending |= is_pending_after(if is_remote { self.offload().await } else { self.restore().await })?;
        let pause = self.tier.options.interval / PASSES_PER_INTERVAL;
        if is_closing || self.last_release.is_none_or(|at| at.elapsed() >= pause) {
            self.last_release = Some(clock::now());
            is_pending_after(worker.release_objects(&self.tier).await.map(|()| false))?;
        }
        is_pending_after(worker.sweep(&self.tier).await.map(|()| false))?;
        is_pending |= worker.has_garbage();
        self.tier.cache.evict_unused(worker.group.id().0);
        if !is_closing {
            is_pending |= is_pending_after(self.warm().await)?;
            is_pending_after(self.check_if_due().await)?;
        }
        Ok(is_pending)
    }

    /// On the leader: uploads the segments that are due, and proposes the locations of all files. Returns
    /// whether segments still wait.
    async fn upload_and_place(&mut self, is_remote: bool, is_closing: bool) -> Result<bool, Fault> {
        let worker = self.worker.clone();
        let signals = &worker.offloading.signals;
        if !worker.group.is_leader() {
            self.waiting.clear();
            // The election of a single replica does not change its role, so it would not wake this track.
            return Ok(worker.group.replica_nodes() == [worker.group.node()]);
        }
        // A new leader first adopts the segments that its predecessor may have uploaded.
        if !worker.builds_itself() || worker.is_replaying() {
            return Ok(true);
        }
        let uploads =
            if is_remote { worker.store.uploads(&signals.state().files, self.block_bytes()) } else { vec![] };
        let due = self.select_due(uploads, is_closing);
        let mut files = Vec::new();
        let result = if due.is_empty() { Ok(()) } else { self.upload(due, &mut files).await };
        let stored = signals.state();
        files.extend_from_slice(&stored.files);
        files = if is_remote { worker.store.stored_files(&files, self.block_bytes()) } else { Vec::new() };
        files.retain(|file| stored.live.contains(&file.location.object.id));
        if files != stored.files {
            worker.propose_objects(ObjectStep::Place(files)).await?;
        }
        result.map(|()| !self.waiting.is_empty())
    }

    fn select_due(&mut self, mut uploads: Vec<Upload>, is_closing: bool) -> Vec<Upload> {
        let since = |upload: &Upload| self.waiting.get(&upload.segment()).copied().unwrap_or_else(clock::now);
        self.waiting = uploads.iter().map(|upload| (upload.segment(), since(upload))).collect();
        let interval = self.tier.options.interval;
        let bytes: u64 = uploads.iter().map(Upload::bytes).sum();
        let partitions = u64::from(self.worker.store.spec().partitions.max(1));
        let is_urgent = is_closing
            || bytes * partitions > self.worker.permits.resources.disk().free / BACKLOG_DISK_DIVISOR;
        let is_paused = (self.has_upload_failed || !is_urgent)
            && self.last_upload.is_some_and(|at| at.elapsed() < interval);
        if is_paused || !self.tier.is_owner() || self.tier.client().is_none_or(ObjectClient::is_failing) {
            return Vec::new();
        }
        uploads.retain(|upload| is_urgent || self.waiting[&upload.segment()].elapsed() >= interval);
        uploads
    }

    /// Announces and writes the objects. Appends the files of the complete ones to `files`.
    async fn upload(&mut self, uploads: Vec<Upload>, files: &mut Vec<StoredFile>) -> Result<(), Fault> {
        let worker = self.worker.clone();
        self.last_upload = Some(clock::now());
        self.has_upload_failed = true;
        let spec = worker.store.spec();
        let key = worker
            .unless_stopped(self.tier.provide_key(split_qualified_name(&spec.name).0.unwrap_or_default()));
        let key = key.await.ok_or(Fault::Cancelled)?.map_err(unavailable)?;
        let partition = worker.group.id().0;
        let ids: Vec<_> =
            uploads.iter().map(|_| ObjectId { partition, log_index: 0, random: random::u64() }).collect();
        let log_index = worker.propose_objects(ObjectStep::Announce(ids.clone())).await?;
        let puts = uploads
            .into_iter()
            .zip(ids)
            .map(|(upload, id)| self.put(upload, ObjectId { log_index, ..id }, key.clone()));
        let mut puts = futures::stream::iter(puts.collect::<Vec<_>>()).buffer_unordered(PARALLEL_UPLOADS);
        while let Some(put) = worker.unless_stopped(puts.next()).await.ok_or(Fault::Cancelled)? {
            files.extend(put?);
        }
        drop(puts);
        self.has_upload_failed = false;
        Ok(())
    }

    async fn put(
        &self,
        mut upload: Upload,
        id: ObjectId,
        key: Option<String>,
    ) -> Result<Vec<StoredFile>, Fault> {
        let (layout, files) = upload.locate(id, key);
        // The next leader does not release the object while this node writes it.
        let _held = files.first().map(|file| ObjectFile::new(&self.tier.cache, file.location.clone()));
        for chunk in 0..layout.chunks() {
            let _turn = self.worker.permits.uploading.acquire_for(self.worker.tenant()).await;
            let client =
                self.tier.client().filter(|_| self.worker.group.is_leader()).ok_or(Fault::Cancelled)?;
            let tier = self.tier.clone();
            let layout = layout.clone();
            let sealed = task::spawn_cpu(move || {
                // The checks of the files decide whether a failed read is damage.
                let blocks =
                    upload.read_blocks(layout.chunk_blocks(chunk).len() as u32).map_err(unavailable)?;
                let content = tier.client().ok_or(Fault::Cancelled)?.seal_chunk(&layout, chunk, &blocks);
                Ok::<_, Fault>((upload, content.map_err(unavailable)?))
            });
            let content;
            (upload, content) = sealed.await.map_err(|_| Fault::Cancelled)??;
            client.put(&id.chunk_name(chunk), content).await.map_err(unavailable)?;
        }
        if !has_marker(self.tier.client().ok_or(Fault::Cancelled)?).await.map_err(unavailable)? {
            return Err(unavailable("the store has lost its marker, so it may lose this object too"));
        }
        Ok(files)
    }

    /// Replaces the placed files by stubs. Returns whether some remain.
    async fn offload(&self) -> Result<bool, Fault> {
        let worker = &self.worker;
        let signals = &worker.offloading.signals;
        let block_bytes = self.block_bytes();
        let files = worker.store.files_to_offload(&signals.state().files, block_bytes);
        let Some(client) = self.tier.client().filter(|client| !files.is_empty() && !client.is_failing())
        else {
            return Ok(!files.is_empty());
        };
        let held = files
            .into_iter()
            .map(|file| (Arc::new(ObjectFile::new(&self.tier.cache, file.location.clone())), file));
        let held: Vec<_> = held.collect();
        // A leader that asks from now on finds the objects in use. Earlier releases are applied after this.
        let caught_up = worker.unless_stopped(tokio::time::timeout(CALL_TIMEOUT, worker.catch_up())).await;
        caught_up.ok_or(Fault::Cancelled)?.map_err(unavailable)??;
        let placed = signals.state();
        let mut segments: BTreeMap<SegmentName, Vec<(String, Arc<ObjectFile>)>> = BTreeMap::new();
        for (object, file) in held.into_iter().filter(|(_, file)| placed.files.contains(file)) {
            segments.entry(file.segment).or_default().push((file.file, object));
        }
        for (segment, objects) in segments {
            // This node can lack the credentials or the key, or see another store.
            let layouts = objects.iter().map(|(_, object)| &object.location().object);
            let layouts: BTreeMap<_, _> = layouts.map(|layout| (layout.id, layout)).collect();
            let probes =
                futures::future::try_join_all(layouts.into_values().map(|layout| client.probe(layout)));
            worker.unless_stopped(probes).await.ok_or(Fault::Cancelled)?.map_err(unavailable)?;
            let offload = move |state: &WorkerState| match state.store.offload(segment, &objects) {
                // The checks of the files can repair an index.
                Err(fault @ Fault::Damaged { .. }) => Err(unavailable(fault)),
                result => result,
            };
            worker.step(Track::Offloading, offload).await?;
        }
        Ok(!worker.store.files_to_offload(&signals.state().files, block_bytes).is_empty())
    }

    /// Downloads all files. Returns whether some remain.
    async fn restore(&self) -> Result<bool, Fault> {
        let restore = |state: &WorkerState| {
            state.store.restore_files(
                state.permits.resources.disk().reserve_with_margin(),
                &state.offloading.progress,
            )
        };
        while self.worker.store.has_stubs() && self.worker.step(Track::Offloading, restore).await? {}
        Ok(self.worker.store.has_stubs())
    }

    /// Fills the cache once for each set of files, if the collection requests it.
    async fn warm(&mut self) -> Result<bool, Fault> {
        let is_wanted = self.worker.store.spec().storage_class() == StorageClass::Warm;
        let locations = if is_wanted { self.worker.store.stub_locations() } else { Vec::new() };
        for location in locations.iter().filter(|location| !self.warmed.contains(location)) {
            let file = ObjectFile::new(&self.tier.cache, location.clone());
            let load = move |state: &WorkerState| file.load_all(&|| state.offloading.progress.is_cancelled());
            self.worker.step(Track::Offloading, load).await?;
        }
        self.warmed = locations;
        Ok(false)
    }

    /// Checks one chunk at random, if the interval has passed.
    async fn check_if_due(&mut self) -> Result<bool, Fault> {
        let every = self.worker.options.verify_every;
        if every.is_zero() || self.last_check.elapsed() < every {
            return Ok(false);
        }
        self.last_check = clock::now();
        let files = self.worker.hold_objects(&self.tier);
        let Some(position) = random::u64().checked_rem(files.len() as u64) else { return Ok(false) };
        let layout = &files[position as usize].location().object;
        let chunk = (random::u64() % u64::from(layout.chunks().max(1))) as u32;
        self.worker.check_chunk(&self.tier, layout, chunk).await.map(|()| false)
    }
}

/// Converts the failures that a later pass can overcome to pending work.
fn is_pending_after(result: Result<bool, Fault>) -> Result<bool, Fault> {
    match result {
        Err(Fault::Cancelled) => Ok(true),
        Err(fault @ (Fault::Unavailable(_) | Fault::ObjectStore(_) | Fault::Io { is_full: true, .. })) => {
            tracing::warn!(%fault, "work with the object store is postponed");
            Ok(true)
        }
        result => result,
    }
}
