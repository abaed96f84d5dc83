//! Builds each segment once for all replicas of a partition.
//!
//! ```text
//! leader:    propose Freeze -> seal, index, merge -> propose List
//! follower:  apply Freeze   -> wait               -> apply List -> copy, compare, adopt
//! ```
//!
//! `Freeze` lets all replicas end their growing segments at the same log index. `List` names the segments of
//! the leader. Applying it only stores the list, so no write waits for a copy. A new leader first tries to
//! adopt the list of its predecessor, and then continues from its own segments.
//!
//! **Fallbacks.** A follower seals by itself if rows have waited for [`WAIT_MAX`], or if memory is short. It
//! also indexes and merges by itself while its copies have failed for that time. It always erases by itself,
//! because an erasure must not depend on another node. The next list that it can adopt replaces its own work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::{clock, random, task};
use flotilla_index::Progress;
use flotilla_model::ids::NodeId;
use flotilla_proto::peer;
use flotilla_storage::store::{Adoption, AdoptionError};
use flotilla_storage::{Fault, FileRange, SegmentRead};
use parking_lot::Mutex;

use super::write_pause::WritePause;
use super::{Track, Worker, WorkerState};
use crate::machine::command::{Command, LeaderSegments, Operation, SegmentStep};
use crate::machine::{RequestId, SharingSignals};
use crate::resources::PressureStep;

/// Time after which a follower stops waiting for the segments of its leader.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Limits of the backoff after a failed transfer. Between them, it equals the time since the first failure.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);
const BUSY_PAUSE: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The part that a replica has in building segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The partition has no other replica.
    Alone,
    Leader,
    Follower,
}

/// The results of the copies of all replicas of a node.
#[derive(Debug, Default)]
pub struct CopyCounters {
    /// Number of lists that were adopted.
    pub adopted: AtomicU64,
    /// Number of lists that were unavailable, or did not fit the local segments.
    pub failed: AtomicU64,
    /// Number of lists with damaged files or other records.
    pub rejected: AtomicU64,
    /// Size of the received files, in bytes.
    pub bytes: AtomicU64,
}

/// The state of the sharing track.
pub(super) struct SharingState {
    pub signals: Arc<SharingSignals>,
    pub progress: Progress,
    /// Whether the running copy has begun before an erasure was complete here.
    pub is_copy_unerased: AtomicBool,
    /// Set from an adoption until the sealing track has purged the log.
    pub has_adopted: AtomicBool,
    role: Mutex<Role>,
    is_copying: AtomicBool,
    /// The last list that this replica has tried to adopt.
    attempted: Mutex<Option<Arc<LeaderSegments>>>,
    failures: Mutex<Option<Failures>>,
    /// Whether the running attempt has received bytes.
    has_received: AtomicBool,
    postponed_seal: WritePause,
}

/// The failed attempts since the last adoption.
#[derive(Clone, Copy)]
struct Failures {
    first: clock::Instant,
    last: clock::Instant,
    pause: Duration,
}

impl SharingState {
    pub fn new(signals: Arc<SharingSignals>) -> SharingState {
        SharingState {
            signals,
            progress: Progress::new(),
            is_copy_unerased: AtomicBool::new(false),
            has_adopted: AtomicBool::new(false),
            role: Mutex::new(Role::Alone),
            is_copying: AtomicBool::new(false),
            attempted: Mutex::default(),
            failures: Mutex::default(),
            has_received: AtomicBool::new(false),
            postponed_seal: WritePause::new(),
        }
    }

    fn has_given_up(&self) -> bool {
        self.failures
            .lock()
            .is_some_and(|Failures { first, last, .. }| last.duration_since(first) >= WAIT_MAX)
    }

    /// Returns the time until the next attempt, if the last one has failed.
    fn retry_pause(&self) -> Option<Duration> {
        self.failures.lock().map(|Failures { last, pause, .. }| pause.saturating_sub(last.elapsed()))
    }

    fn end_attempt(&self, is_success: bool) {
        let last = clock::now();
        let mut failures = self.failures.lock();
        let first = failures.map_or(last, |failures| failures.first);
        let has_received = self.has_received.swap(false, Ordering::SeqCst);
        let pause_max = if has_received { RETRY_PAUSE_MAX } else { RETRY_PAUSE_MIN };
        let pause = last.duration_since(first).clamp(RETRY_PAUSE_MIN, pause_max);
        *failures = (!is_success).then_some(Failures { first, last, pause });
        self.is_copying.store(false, Ordering::SeqCst);
    }
}

impl Worker {
    /// Whether a running copy may contain data that an erasure has removed from this replica.
    pub fn is_copy_unerased(&self) -> bool {
        let SharingState { is_copying, is_copy_unerased, .. } = &self.state.sharing;
        is_copying.load(Ordering::SeqCst) && is_copy_unerased.load(Ordering::SeqCst)
    }
}

impl WorkerState {
    /// Whether the replica still applies the log that it had at its start, with its outdated steps. A new
    /// leader can have shortened that log.
    pub(super) fn is_replaying(&self) -> bool {
        let (_, last_index, _) = self.group.log_metrics();
        self.group.applied() < self.group.durable_progress().boot_index.min(last_index)
    }

    /// Returns the present role, and wakes the tracks if it has changed.
    pub(super) fn role(&self) -> Role {
        let role = if self.group.replica_nodes() == [self.group.node()] {
            Role::Alone
        } else if self.group.is_leader() {
            Role::Leader
        } else {
            Role::Follower
        };
        if std::mem::replace(&mut *self.sharing.role.lock(), role) != role {
            self.offloading.signals.wake.notify_one();
            self.sharing.signals.is_enabled.store(role != Role::Alone, Ordering::SeqCst);
            if self.store.has_sealed_segments() || self.store.has_rows_to_seal() {
                self.wake_all();
            }
        }
        role
    }

    /// Whether this replica indexes and merges its segments itself.
    pub(super) fn builds_itself(&self) -> bool {
        let is_free = match self.role() {
            Role::Alone => true,
            Role::Leader => self.wanted_list().is_none(),
            // Without a list, the leader may not have noticed the end of an upgrade yet.
            Role::Follower => self.sharing.has_given_up() || self.last_list().is_none(),
        };
        is_free && !self.sharing.is_copying.load(Ordering::SeqCst)
    }

    pub(super) fn last_list(&self) -> Option<Arc<LeaderSegments>> {
        self.sharing.signals.segments.lock().clone()
    }

    /// Whether the oldest frozen state should wait for the segment of the leader.
    pub(super) fn postpones_seal(&self) -> bool {
        let SharingState { signals, is_copying, postponed_seal, .. } = &self.sharing;
        self.store.postponable_seal().is_some_and(|index| {
            (index <= signals.last_freeze.load(Ordering::SeqCst) || is_copying.load(Ordering::SeqCst))
                && postponed_seal.elapsed(index) < WAIT_MAX
                && self.permits.resources.pressure_step() == PressureStep::Normal
                && self.role() == Role::Follower
                && !self.sharing.has_given_up()
        })
    }

    /// Whether an adoption or an announcement must precede the closing of the replica.
    pub(super) fn has_sharing_work(&self) -> bool {
        self.sharing.is_copying.load(Ordering::SeqCst)
            || self.wanted_list().is_some() && !self.sharing.has_given_up()
            || self.new_list().is_some()
    }

    /// Returns the list that this replica should adopt.
    fn wanted_list(&self) -> Option<Arc<LeaderSegments>> {
        let last = self.last_list()?;
        let is_wanted = match self.role() {
            Role::Alone => false,
            Role::Leader => {
                last.leader != self.group.node() && self.sharing.attempted.lock().as_ref() != Some(&last)
            }
            Role::Follower => true,
        };
        if !is_wanted || !self.store.has_adopted(&last.list) {
            return is_wanted.then_some(last);
        }
        // The segments that a leader builds from now on must not count as a difference.
        *self.sharing.attempted.lock() = Some(last);
        None
    }

    /// Returns the segments of this leader if the log names others.
    fn new_list(&self) -> Option<LeaderSegments> {
        if self.role() != Role::Leader || self.wanted_list().is_some() {
            return None;
        }
        let list = self.store.segment_list();
        let last = self.last_list().unwrap_or_default();
        (!list.has_segments_of(&last.list)).then(|| LeaderSegments { leader: self.group.node(), list })
    }

    /// Waits until the next call of [`WorkerState::share`] may find work.
    pub(super) async fn wait_for_sharing(&self) {
        let woken = self.sharing.signals.wake.notified();
        let is_abandoned = self.sharing.has_given_up() && *self.sharing.attempted.lock() == self.last_list();
        if (is_abandoned || self.wanted_list().is_none()) && self.new_list().is_none() {
            return woken.await;
        }
        let _ = tokio::time::timeout(self.sharing.retry_pause().unwrap_or(RETRY_PAUSE_MIN), woken).await;
    }

    /// Proposes the steps that are due on a leader, and adopts the last list.
    pub(super) async fn share(self: &Arc<WorkerState>) -> Result<(), Fault> {
        let wants_freeze = self.sharing.signals.wants_freeze.swap(false, Ordering::SeqCst);
        let is_due = self.store.needs_seal() || wants_freeze && self.store.is_worth_sealing();
        if is_due && !self.store.is_full() && self.role() == Role::Leader {
            self.propose_step(SegmentStep::Freeze).await;
        }
        if self.is_replaying() {
            return Ok(());
        }
        match self.wanted_list() {
            Some(segments) => self.attempt_adoption(segments).await?,
            None => *self.sharing.failures.lock() = None,
        }
        if let Some(segments) = self.new_list() {
            self.propose_step(SegmentStep::List(segments)).await;
        }
        Ok(())
    }

    /// Ignores failures: this leader or the next one finds the step still due.
    async fn propose_step(&self, step: SegmentStep) {
        // The id makes the command unique, which `flotilla_raft::History` requires.
        let request = Some(RequestId::new(random::u64(), 1));
        if let Ok(entry) = Command::new(self.collection, request, Operation::Segments(step)).encode() {
            self.unless_stopped(tokio::time::timeout(CALL_TIMEOUT, self.group.propose(entry))).await;
        }
    }

    async fn attempt_adoption(self: &Arc<WorkerState>, segments: Arc<LeaderSegments>) -> Result<(), Fault> {
        let sharing = &self.sharing;
        // A leader tries each list only once. A follower that has given up needs a new list after the pause.
        let is_new = sharing.attempted.lock().as_ref() != Some(&segments);
        let is_paused = sharing.retry_pause().is_some_and(|pause| !pause.is_zero());
        let is_due = if sharing.has_given_up() { is_new && !is_paused } else { is_new || !is_paused };
        if !is_due && self.role() == Role::Follower {
            return Ok(());
        }
        sharing.is_copy_unerased.store(self.is_erasing(), Ordering::SeqCst);
        sharing.is_copying.store(true, Ordering::SeqCst);
        let result = self.adopt(&segments).await;
        *sharing.attempted.lock() = Some(segments);
        sharing.end_attempt(result.is_ok());
        let counters = &self.permits.copies;
        let partition = self.group.id().0;
        match result {
            Ok(()) => {
                counters.adopted.fetch_add(1, Ordering::Relaxed);
                sharing.has_adopted.store(true, Ordering::SeqCst);
                self.notify_progress();
            }
            Err(AdoptionError::Rejected(reason)) => {
                counters.rejected.fetch_add(1, Ordering::Relaxed);
                tracing::error!(
                    partition,
                    reason,
                    "rejected the segments of another replica; run `flotilla verify --deep`"
                );
            }
            Err(AdoptionError::Failed(fault @ (Fault::Cancelled | Fault::Io { is_full: false, .. }))) => {
                return Err(fault);
            }
            Err(error) => {
                counters.failed.fetch_add(1, Ordering::Relaxed);
                tracing::debug!(partition, %error, "could not copy the segments of another replica");
            }
        }
        [&*self.wake, &self.index_wake, &self.merge_wake].into_iter().for_each(|wake| wake.notify_one());
        Ok(())
    }

    async fn adopt(self: &Arc<WorkerState>, segments: &Arc<LeaderSegments>) -> Result<(), AdoptionError> {
        let started = clock::now();
        let adoption = loop {
            let segments = segments.clone();
            let begin = move |state: &WorkerState| {
                Ok(state.store.begin_adoption(&segments.list, state.permits.is_erasure_running()))
            };
            match self.step(Track::Sharing, begin).await? {
                // The leader has frozen this state by itself, for example to purge its log.
                Err(AdoptionError::NeedsFreeze) if started.elapsed() < RETRY_PAUSE_MIN => {
                    self.freeze_wanted.store(true, Ordering::SeqCst);
                    let _ = self.group.checkpoint().await;
                    clock::sleep(BUSY_PAUSE / 10).await;
                }
                result => break Arc::new(Mutex::new(result?)),
            }
        };
        let result = self.copy_and_adopt(segments.leader, &adoption).await;
        let store = self.store.clone();
        if let Some(adoption) = Arc::into_inner(adoption) {
            let _ = task::spawn_cpu(move || store.end_adoption(adoption.into_inner())).await;
        }
        result
    }

    async fn copy_and_adopt(
        self: &Arc<WorkerState>,
        leader: NodeId,
        adoption: &Arc<Mutex<Adoption>>,
    ) -> Result<(), AdoptionError> {
        // Other replicas may have the files too. The last node is asked first.
        let mut nodes = self.group.replica_nodes();
        nodes.retain(|node| *node != self.group.node() && !self.group.peers().contacts().is_silent(*node));
        nodes.sort_by_key(|node| *node == leader);
        loop {
            let Some(read) = adoption.lock().next_read() else { break };
            let node = *nodes.last().ok_or(AdoptionError::Unsuitable("no replica provides the files"))?;
            let _turn = self.unless_stopped(self.permits.fetching.acquire_for(self.tenant())).await;
            let Some(bytes) = self.unless_stopped(self.fetch(node, read)).await.ok_or(Fault::Cancelled)?
            else {
                nodes.pop();
                continue;
            };
            self.permits.copies.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            self.sharing.has_received.store(true, Ordering::SeqCst);
            let resources = &self.permits.resources;
            let free_min =
                if resources.is_space_claimed() { u64::MAX } else { resources.disk().reserve_with_margin() };
            let store = self.store.clone();
            let adoption = adoption.clone();
            let received =
                task::spawn_cpu(move || store.receive(&mut adoption.lock(), &bytes, free_min)).await;
            received.map_err(|_| Fault::Cancelled)??;
        }
        loop {
            let adoption = adoption.clone();
            let adopt = move |state: &WorkerState| {
                let has_erased = state.permits.is_erasure_running();
                Ok(state.store.adopt(&mut adoption.lock(), has_erased, &state.sharing.progress))
            };
            match self.step(Track::Sharing, adopt).await? {
                // No further build starts meanwhile.
                Err(AdoptionError::Busy) => clock::sleep(BUSY_PAUSE).await,
                result => return result,
            }
        }
    }

    async fn fetch(&self, node: NodeId, read: SegmentRead) -> Option<Bytes> {
        let peers = self.group.peers();
        let ranges = read.ranges.into_iter();
        let ranges =
            ranges.map(|FileRange { file, offset, len }| peer::FileRange { file, offset, bytes: len });
        let request = peer::ReadSegmentRequest {
            to: Some(peers.recipient(node, self.group.id())),
            segment: Bytes::copy_from_slice(&read.segment.0),
            ranges: ranges.collect(),
            is_searched: self.is_searched(),
        };
        let mut client = peers.segments(node).ok()?;
        let response = tokio::time::timeout(CALL_TIMEOUT, client.read_segment(request)).await.ok()?;
        let response = response.inspect_err(|error| tracing::debug!(%node, %error, "cannot read a segment"));
        Some(response.ok()?.into_inner().data)
    }
}
