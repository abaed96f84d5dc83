//! The background worker of a replica: seals rows, builds graphs, merges segments, and triggers the purge of
//! the log.
//!
//! Each replica has seven [`Track`]s, which run concurrently until no work is left. **Sealing** starts when
//! rows are frozen, and limits the size of memory and log regardless of other work. **Indexing** limits the
//! vectors that searches must scan while segments are merged. **Merging** also checks stored data at a low
//! rate, by reading one sealed segment at a time completely. Each job uses one of the node's [`WorkPermits`]
//! and runs on a CPU thread, so that all replicas together stay within the node's share of cores. Shutdown
//! interrupts jobs. The next start repeats their uncommitted work.
//!
//! **Sharing.** If a partition has several replicas, only its leader builds segments, and the others copy
//! them: see [`sharing`]. With an object store, [`offloading`] then moves their files there.
//!
//! **Rest.** If no write arrives for [`FREEZE_AFTER_IDLE`], the worker also freezes the growing rows, if
//! there are enough to seal. After a longer pause, it merges all segments into one: see
//! [`Store::merge_at_rest`].
//!
//! **Bulk loads.** While writes arrive and searches do not, the store builds indexes rarely: see
//! [`WorkConditions`].
//!
//! **Folding** keeps the patches in memory few ([`folding`]).
//!
//! **Reclaiming** removes deleted data from the segments and the log ([`reclaim`]). Another task deletes
//! expired records ([`expiry`]).
//!
//! **Backpressure.** Writes wait while sealing or indexing is too far behind ([`Worker::wait_while_behind`]).
//! This limits the memory usage, and the number of vectors that searches scan during an import.
//!
//! **Fairness.** Tenants take turns on the permits. Jobs have a low CPU priority if they start while several
//! callers are active. The builds and merges of tenants always have it, because they can take minutes.
//!
//! **Memory pressure** stops graph builds and merges, but not seals: see [`crate::resources`].
//!
//! **Errors.** A job that fails for lack of disk space is retried after a pause. Any other error stops the
//! worker and quarantines the replica, because its data may be incomplete after a failed sync or read. It is
//! rebuilt from the others.

pub mod build_rate;
pub(crate) mod expiry;
mod file_check;
mod folding;
mod offloading;
mod permits;
mod preloading;
mod reclaim;
mod releasing;
mod sealing;
mod sharing;
pub mod slot_moves;
pub(crate) mod write_pause;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_env::{clock, objects, task};
use flotilla_index::{Device, Progress};
use flotilla_model::history::is_hidden;
use flotilla_model::ids::CollectionId;
use flotilla_model::tenant::split_qualified_name;
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_raft::Group;
use flotilla_storage::store::{RestBudget, RestOutcome, Store, WorkConditions, Workload};
use flotilla_storage::{Fault, Quarantine};
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::{Notify, watch};
use xxhash_rust::xxh3::xxh3_64;

use self::build_rate::BuildRate;
use self::file_check::FileChecks;
use self::folding::FoldState;
use self::offloading::OffloadingState;
pub use self::permits::WorkPermits;
use self::reclaim::ReclaimState;
pub use self::releasing::HeldObjectsQuery;
pub use self::sharing::CopyCounters;
use self::sharing::SharingState;
use self::write_pause::WritePause;
use crate::machine::WorkerSignals;
use crate::resources::PressureStep;

/// Time without a write after which growing rows are frozen.
const FREEZE_AFTER_IDLE: Duration = Duration::from_secs(1);
/// Writes count as a bulk load if no search has arrived for this time.
const BULK_LOAD_AFTER: Duration = Duration::from_secs(5);
/// Interval at which the worker checks whether a bulk load has ended.
const BULK_LOAD_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the worker tries to remove merged segments that reads still use.
const RETIRED_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which the worker retries a merge at rest for which memory or disk space was short.
const REST_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A merge at rest may use at most this fraction of the memory limit: 1/2.
const REST_MEMORY_DIVISOR: u64 = 2;

/// Options of the background workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct Options {
    /// Interval at which a replica reads and checks its next sealed segment (default 300 s). Zero disables
    /// the checks.
    #[default(Duration::from_secs(300))]
    pub verify_every: Duration,
    /// Pause before the retry of a job that failed for lack of disk space (default 5 s).
    #[default(Duration::from_secs(5))]
    pub space_pause: Duration,
    /// Maximum time that a write waits for background work (default 2 s). Must be shorter than the timeouts
    /// of callers.
    #[default(Duration::from_secs(2))]
    pub behind_max: Duration,
    /// Time without writes after which a replica frees the disk space of deleted data (default 10 s).
    #[default(Duration::from_secs(10))]
    pub reclaim_after: Duration,
}

/// A kind of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Track {
    Sealing,
    Indexing,
    Merging,
    Folding,
    Reclaiming,
    Sharing,
    Offloading,
}

impl Track {
    fn frees_memory(self) -> bool {
        matches!(self, Track::Sealing | Track::Folding | Track::Sharing)
    }
}

/// The background worker of a replica.
pub struct Worker {
    state: Arc<WorkerState>,
    tasks: Mutex<Vec<task::JoinHandle<()>>>,
}

struct WorkerState {
    collection: CollectionId,
    store: Arc<Store>,
    group: Arc<Group>,
    /// Notified when rows are frozen.
    wake: Arc<Notify>,
    /// Notified when segments may need a graph.
    index_wake: Notify,
    /// Notified when segments may need to be merged.
    merge_wake: Notify,
    folding: FoldState,
    expiry: expiry::ExpiryState,
    permits: WorkPermits,
    indexing: Progress,
    merging: Progress,
    build_rate: BuildRate,
    /// Counts completed jobs. Waiting writes check the store after each of them.
    done: watch::Sender<u64>,
    freeze_wanted: Arc<AtomicBool>,
    quarantine: Arc<Quarantine>,
    options: Options,
    verified: Mutex<VerifyProgress>,
    file_checks: FileChecks,
    write_pause: WritePause,
    last_search: Mutex<Option<clock::Instant>>,
    /// Result of the last attempt to merge segments at rest.
    rest: Mutex<RestOutcome>,
    reclaim: ReclaimState,
    sharing: SharingState,
    offloading: OffloadingState,
    /// Each job holds a clone while it runs.
    running: Arc<()>,
    /// Held during [`Worker::change_store`].
    changing: Arc<tokio::sync::Mutex<()>>,
    is_unchanged_branch: Arc<AtomicBool>,
    is_stopping: AtomicBool,
}

/// Progress of the checks of sealed segments.
struct VerifyProgress {
    /// The segment that was checked last.
    segment: u64,
    at: clock::Instant,
}

impl Worker {
    /// Starts the worker, which looks for work immediately.
    pub fn start(
        collection: CollectionId,
        store: Arc<Store>,
        group: Arc<Group>,
        signals: &WorkerSignals,
        permits: WorkPermits,
        options: Options,
        device: &Arc<dyn Device>,
    ) -> Worker {
        let WorkerSignals { frozen: wake, freeze_wanted, quarantine, sharing, objects, .. } = signals.clone();
        let [indexing, merging, reclaiming] = [(); 3].map(|()| permits.progress_on(device.clone()));
        let state = Arc::new(WorkerState {
            collection,
            store,
            sharing: SharingState::new(sharing),
            offloading: OffloadingState::new(objects),
            group,
            wake,
            index_wake: Notify::new(),
            merge_wake: Notify::new(),
            folding: FoldState::default(),
            expiry: Default::default(),
            permits,
            indexing,
            merging,
            build_rate: BuildRate::default(),
            done: watch::Sender::new(0),
            freeze_wanted,
            quarantine,
            options,
            verified: Mutex::new(VerifyProgress { segment: 0, at: clock::now() }),
            file_checks: FileChecks::default(),
            write_pause: WritePause::new(),
            last_search: Mutex::new(None),
            rest: Mutex::new(RestOutcome::NotNeeded),
            reclaim: ReclaimState::new(reclaiming),
            running: Arc::default(),
            changing: Arc::default(),
            is_unchanged_branch: signals.is_unchanged_branch.clone(),
            is_stopping: AtomicBool::new(false),
        });
        state.role();
        let tracks = [
            Track::Sealing,
            Track::Indexing,
            Track::Merging,
            Track::Folding,
            Track::Reclaiming,
            Track::Sharing,
            Track::Offloading,
        ];
        let mut tasks: Vec<_> = tracks.map(|track| task::spawn(state.clone().run_track(track))).into();
        tasks.push(task::spawn(state.clone().expire()));
        Worker { state, tasks: Mutex::new(tasks) }
    }

    /// Returns the indexing rate in vectors per second, and the estimated time to index `waiting` vectors;
    /// see [`BuildRate`].
    pub fn indexing_progress(&self, waiting: u64) -> (Option<f64>, Option<Duration>) {
        self.state.build_rate.estimate(waiting, self.state.indexing.done(), clock::now())
    }

    /// Records that a search arrived at this time. While searches arrive, new rows are indexed at once.
    pub fn record_search(&self, at: clock::Instant) {
        let previous = self.state.last_search.lock().replace(at);
        if previous.is_none_or(|previous| at.duration_since(previous) >= BULK_LOAD_AFTER) {
            // Merges were postponed while nobody searched.
            self.state.merge_wake.notify_one();
        }
    }

    /// Freezes and seals the growing rows, however few they are.
    pub async fn seal_early(&self) -> Result<(), ApiError> {
        self.state.freeze_wanted.store(true, Ordering::SeqCst);
        self.state.group.checkpoint().await
    }

    /// Cancels running graph builds and merges. They are repeated when memory and disk space are available.
    pub fn cancel_builds(&self) {
        self.state.indexing.cancel();
        self.state.merging.cancel();
        // A rewrite needs as much memory as a merge, but frees disk space.
        if self.state.permits.resources.pressure_step() >= PressureStep::DropCaches {
            self.state.reclaim.progress.cancel();
        }
    }

    /// Wakes the worker, because new work may be due.
    pub fn wake_all(&self) {
        self.state.wake_all();
    }

    /// Interrupts the work and waits until it has ended. Idempotent.
    pub async fn stop(&self) {
        self.state.stop();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            if let Err(error) = task.await {
                tracing::warn!(%error, "a background task failed");
            }
        }
        self.state.file_checks.wait_for_end().await;
        drop(self.state.changing.lock().await);
    }
}

impl WorkerState {
    fn wake_all(&self) {
        [&*self.wake, &self.index_wake, &self.merge_wake, &self.expiry.wake, &self.reclaim.wake]
            .into_iter()
            .chain([&self.folding.wake, &self.sharing.signals.wake, &self.offloading.signals.wake])
            .for_each(Notify::notify_one);
    }

    /// Returns the owner of the turns in the queues of [`WorkPermits`].
    fn tenant(&self) -> Option<u64> {
        split_qualified_name(&self.store.spec().name).0.map(|tenant| xxh3_64(tenant.as_bytes()))
    }

    fn wake_of(&self, track: Track) -> &Notify {
        match track {
            Track::Sealing => &self.wake,
            Track::Indexing => &self.index_wake,
            Track::Merging => &self.merge_wake,
            Track::Folding => &self.folding.wake,
            Track::Reclaiming => &self.reclaim.wake,
            Track::Sharing => &self.sharing.signals.wake,
            Track::Offloading => &self.offloading.signals.wake,
        }
    }

    fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.indexing.cancel();
        self.merging.cancel();
        self.folding.progress.cancel();
        self.reclaim.progress.cancel();
        self.sharing.progress.cancel();
        self.offloading.progress.cancel();
        self.done.send_modify(|_| {});
        self.wake_all();
    }

    fn stop_for(&self, fault: &Fault, track: Track) {
        tracing::error!(%fault, ?track, "background work failed and stops");
        self.quarantine.enter_for_fault(fault);
        self.stop();
    }

    async fn run_track(self: Arc<WorkerState>, track: Track) {
        loop {
            let result = match track {
                Track::Sealing => self.seal().await,
                Track::Indexing => self.index().await,
                Track::Merging => self.merge().await,
                Track::Folding => self.fold().await,
                Track::Reclaiming => self.reclaim().await,
                Track::Sharing => Box::pin(self.share()).await,
                Track::Offloading => return Box::pin(self.run_offloading()).await,
            };
            match result {
                Ok(()) if self.is_stopping.load(Ordering::SeqCst) => return,
                Ok(()) => match track {
                    Track::Sealing => self.wait_for_frozen_rows().await,
                    Track::Indexing => self.wait_for_unindexed_rows().await,
                    Track::Merging => self.wait_for_merge_or_verify().await,
                    Track::Folding => self.wait_for_fold().await,
                    Track::Reclaiming => self.wait_for_reclaim().await,
                    Track::Sharing | Track::Offloading => self.wait_for_sharing().await,
                },
                Err(Fault::Cancelled) => {}
                Err(fault @ Fault::Io { is_full: true, .. }) => {
                    tracing::warn!(%fault, ?track, "background work waits for disk space");
                    if matches!(track, Track::Sealing | Track::Reclaiming) {
                        self.permits.resources.request_space(0);
                    }
                    let _ =
                        tokio::time::timeout(self.options.space_pause, self.wake_of(track).notified()).await;
                }
                Err(Fault::Unavailable(reason) | Fault::ObjectStore(reason)) => {
                    tracing::warn!(reason, ?track, "background work waits for the object store");
                    *self.offloading.download_failure.lock() = Some(clock::now());
                    self.unless_stopped(clock::sleep(self.options.space_pause)).await;
                }
                Err(fault) => return self.stop_for(&fault, track),
            }
            if self.is_stopping.load(Ordering::SeqCst) {
                return;
            }
        }
    }

    /// Returns `None` as soon as the worker stops.
    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut done = self.done.subscribe();
        tokio::select! {
            biased;
            result = work => Some(result),
            _ = done.wait_for(|_| self.is_stopping.load(Ordering::SeqCst)) => None,
        }
    }

    /// Whether the collection is a named moment, or deleted. It then builds no indexes.
    fn is_hidden(&self) -> bool {
        is_hidden(&self.store.spec().name)
    }

    /// Whether optional rewrites must wait, because they would copy the files of a branch's parent.
    fn keeps_segments(&self) -> bool {
        self.is_hidden() || self.is_unchanged_branch.load(Ordering::Relaxed)
    }

    fn is_searched(&self) -> bool {
        self.last_search.lock().is_some_and(|at| at.elapsed() < BULK_LOAD_AFTER)
    }

    /// Waits until segments may need an index. Nothing announces the end of a bulk load, so a timer runs
    /// during one.
    async fn wait_for_unindexed_rows(&self) {
        while self.store.is_bulk_load() {
            match tokio::time::timeout(BULK_LOAD_INTERVAL, self.index_wake.notified()).await {
                Ok(()) => return,
                Err(_) => self.update_conditions(),
            }
        }
        self.index_wake.notified().await;
    }

    /// Passes the present conditions to the store, and resumes the work that the previous ones have
    /// postponed.
    fn update_conditions(&self) {
        let is_paused = self.write_pause.elapsed(self.store.last_change()) >= FREEZE_AFTER_IDLE;
        let is_loading = !is_paused || self.store.has_rows_to_seal();
        let (_, limit) = self.permits.resources.memory();
        let memory_bytes = Some(limit).filter(|limit| *limit > 0);
        let workload = match (self.is_searched(), is_loading) {
            (true, _) => Workload::Searches,
            (false, true) => Workload::BulkLoad,
            (false, false) => Workload::Idle,
        };
        let conditions = WorkConditions {
            workload,
            memory_bytes,
            is_closing: self.is_closing(),
            remote: self.remote_conditions(),
        };
        let WorkConditions { workload: previous, remote, .. } = self.store.replace_conditions(conditions);
        if remote.is_some() != conditions.remote.is_some() {
            // Other indexes are now needed.
            self.wake_all();
        }
        if previous != workload && (previous == Workload::BulkLoad || workload == Workload::Searches) {
            self.index_wake.notify_one();
            self.merge_wake.notify_one();
        }
    }

    async fn wait_for_merge_or_verify(&self) {
        let every = self.options.verify_every;
        let verifies = !every.is_zero() && self.store.has_sealed_segments();
        let verify = verifies.then(|| every.saturating_sub(self.verified.lock().at.elapsed()));
        let elapsed = self.write_pause.elapsed(self.store.last_change());
        let rest = match *self.rest.lock() {
            RestOutcome::Waiting(pause) => Some(pause.saturating_sub(elapsed).max(FREEZE_AFTER_IDLE)),
            RestOutcome::LacksResources => Some(REST_RETRY_INTERVAL),
            RestOutcome::Merged | RestOutcome::NotNeeded => None,
        };
        let removal = self.store.has_retired().then_some(RETIRED_INTERVAL);
        match verify.into_iter().chain(rest).chain(removal).min() {
            None => self.merge_wake.notified().await,
            Some(remaining) => _ = tokio::time::timeout(remaining, self.merge_wake.notified()).await,
        }
    }

    /// Waits until enough memory is available for this kind of work, or the worker stops.
    async fn wait_for_memory(&self, track: Track) {
        if track.frees_memory() {
            return;
        }
        while !self.is_stopping.load(Ordering::SeqCst) {
            tokio::select! {
                () = self.permits.resources.wait_until_builds_allowed() => return,
                () = self.wake_of(track).notified() => {}
            }
        }
    }

    /// Whether this kind of work must leave the free disk space to other work.
    fn must_yield_space(&self, track: Track) -> bool {
        matches!(track, Track::Indexing | Track::Merging) && self.permits.resources.is_space_claimed()
    }

    async fn index(self: &Arc<WorkerState>) -> Result<(), Fault> {
        while self.step(Track::Indexing, WorkerState::build).await? {
            self.notify_progress();
        }
        Ok(())
    }

    fn build(&self) -> Result<bool, Fault> {
        self.drop_damaged_indexes()?;
        if self.is_hidden() {
            return Ok(false);
        }
        if !self.builds_itself() {
            // The leader may have the indexes that this replica has just dropped.
            self.sharing.signals.wake.notify_one();
            return self.store.merge_layers(false, &self.indexing);
        }
        let _timer = self.build_rate.begin(&self.indexing);
        Ok(self.store.build_graph(&self.indexing)? || self.store.merge_layers(true, &self.indexing)?)
    }

    async fn merge(self: &Arc<WorkerState>) -> Result<(), Fault> {
        while self.step(Track::Merging, WorkerState::merge_next).await? {
            self.notify_progress();
        }
        self.preload().await?;
        self.verify_if_due().await
    }

    fn merge_next(&self) -> Result<bool, Fault> {
        // After the last merge, no other step removes its sources.
        self.store.remove_retired();
        if self.store.pack_history(&self.merging)? {
            return Ok(true);
        }
        if !self.builds_itself() {
            *self.rest.lock() = RestOutcome::NotNeeded;
            let last = self.last_list();
            return last.map_or(Ok(false), |last| self.store.rewrite_unlisted(&last.list, &self.merging));
        }
        if (!self.is_hidden() || self.store.needs_rewrite()) && self.store.compact(&self.merging)? {
            return Ok(true);
        }
        if self.keeps_segments() {
            *self.rest.lock() = RestOutcome::NotNeeded;
            return Ok(false);
        }
        let pause = self.write_pause.elapsed(self.store.last_change());
        let budget = RestBudget {
            memory_max: self.permits.resources.spare_memory(REST_MEMORY_DIVISOR),
            disk_free_min: self.permits.resources.disk().reserve_with_margin(),
        };
        let outcome = self.store.merge_at_rest(pause, budget, &self.merging)?;
        *self.rest.lock() = outcome;
        Ok(outcome == RestOutcome::Merged)
    }

    /// Notifies waiting writes and the other tracks about completed work.
    fn notify_progress(&self) {
        self.done.send_modify(|count| *count += 1);
        self.index_wake.notify_one();
        self.merge_wake.notify_one();
        self.folding.wake.notify_one();
        self.sharing.signals.wake.notify_one();
        self.offloading.signals.wake.notify_one();
    }

    async fn step<T: Send + 'static>(
        self: &Arc<WorkerState>,
        track: Track,
        work: impl Fn(&WorkerState) -> Result<T, Fault> + Send + Sync + 'static,
    ) -> Result<T, Fault> {
        let WorkPermits { sealing, building, merging, comparing, offloading, .. } = &self.permits;
        while self.must_yield_space(track) && !self.is_stopping.load(Ordering::SeqCst) {
            let _ = tokio::time::timeout(self.options.space_pause, self.wake_of(track).notified()).await;
        }
        self.wait_for_memory(track).await;
        let queues = match track {
            Track::Sealing => vec![sealing],
            Track::Indexing => vec![building],
            Track::Merging | Track::Reclaiming => vec![merging, building],
            Track::Folding | Track::Sharing => vec![comparing],
            Track::Offloading => vec![offloading],
        };
        let mut permits = Vec::with_capacity(queues.len());
        let tenant = self.tenant();
        for queue in queues {
            // The removal of a replica must not wait for the long jobs of others.
            permits.push(self.unless_stopped(queue.acquire_for(tenant)).await.ok_or(Fault::Cancelled)?);
        }
        match track {
            Track::Sealing | Track::Folding | Track::Sharing | Track::Offloading => {}
            Track::Indexing => self.indexing.reset(),
            Track::Merging => self.merging.reset(),
            Track::Reclaiming => self.reclaim.progress.reset(),
        }
        // This check must follow `reset`: an earlier stop is detected here, and a later one cancels the work
        // itself.
        if self.is_stopping.load(Ordering::SeqCst) || self.must_yield_space(track) {
            return Err(Fault::Cancelled);
        }
        self.update_conditions();
        let state = self.clone();
        let _running = self.running.clone();
        let started = clock::now();
        let result = task::spawn_cpu(move || {
            let _permits = permits;
            let work = |state: &WorkerState| objects::reading(|| work(state));
            if schedule::is_contended() || tenant.is_some() && !track.frees_memory() {
                task::run_with_low_priority(|| work(&state))
            } else {
                work(&state)
            }
        })
        .await;
        tracing::debug!(elapsed = ?started.elapsed(), ?track, "background step");
        result.map_err(|_| Fault::Cancelled)?
    }
}
