//! The state machine of a partition: applies commands to its store.
//!
//! Before a write changes rows, the state machine answers two questions, using only its own state, so that
//! all replicas decide equally. Was the request already applied? The deduplication windows of its keys
//! contain the answer ([`super::dedup`]). Can the keys be written here, or are they moving
//! ([`super::moves`])? Normally, both checks only find empty sets ([`admit`]). Then the write changes the
//! rows ([`apply`]). [`move_steps`] applies the steps of slot moves, and [`replace`] those of replacements.

mod admit;
mod apply;
mod apply_error;
mod conditional;
mod evaluator;
mod expire;
mod matching;
mod move_steps;
mod patch;
mod record_condition;
mod replace;
mod stamps;
mod verdicts;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_env::objects;
use flotilla_meter::{self as meter, MILLISECOND, Usage};
use flotilla_model::ids::{CollectionId, LogIndex};
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::Key;
use flotilla_model::tenant::split_qualified_name;
use flotilla_raft::machine::{INLINE_WORK_MAX, Machine, Rejection, Reply};
use flotilla_storage::store::{RestoredState, Store};
use flotilla_storage::{Fault, InPlace, OwnershipDiff, Quarantine, WriteCount};
use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use self::apply_error::{ApplyError, ApplyResult};
pub use self::evaluator::Evaluator;
use self::matching::KEY_WORK;
use super::command::{Command, DeleteTarget, LeaderSegments, Operation, SegmentStep};
use super::dedup::Dedup;
use super::digests::Digests;
use super::evaluation::Evaluation;
use super::log_format;
use super::moves::{PublishedState, SlotMoves};
use super::persisted_state::{self, PersistedState, SharedFiles};
use super::replacements::PartitionReplacements;
use super::request_id::RequestId;
use super::stored_objects::ObjectSignals;
use super::timeline::Timeline;

/// Connects a state machine with the background work on its store.
#[derive(Clone, Debug, Default)]
pub struct WorkerSignals {
    /// Notified after each freeze, so that background work begins immediately.
    pub frozen: Arc<Notify>,
    /// Set to freeze the growing segment at the next checkpoint.
    pub freeze_wanted: Arc<AtomicBool>,
    /// Set while the node is nearly out of memory, and the owner of the store has many unsealed rows.
    pub is_short_of_memory: Arc<AtomicBool>,
    /// Set while the partition is a branch without own writes.
    pub is_unchanged_branch: Arc<AtomicBool>,
    /// The digests that `Digest` commands stored.
    pub digests: Arc<Digests>,
    /// Takes the replica out of service after a fault of the state machine or of the background work.
    pub quarantine: Arc<Quarantine>,
    /// The steps of shared segments.
    pub sharing: Arc<SharingSignals>,
    /// The state of the objects.
    pub objects: Arc<ObjectSignals>,
}

/// Connects a state machine with the work that builds each segment once for all replicas.
#[derive(Debug, Default)]
pub struct SharingSignals {
    /// Notified after each list, and while the growing segment is full.
    pub wake: Notify,
    /// Whether a full growing segment waits for [`SegmentStep::Freeze`].
    pub is_enabled: AtomicBool,
    /// Set to request that step although the growing segment is not full.
    pub wants_freeze: AtomicBool,
    /// The log index of the last such step.
    pub last_freeze: AtomicU64,
    /// The last list in the log. It is a part of the replicated state.
    pub segments: Mutex<Option<Arc<LeaderSegments>>>,
}

/// Applies a partition's commands to its store.
pub struct PartitionMachine {
    collection: CollectionId,
    store: Arc<Store>,
    mark: Vec<u8>,
    durable_mark: Vec<u8>,
    moves: SlotMoves,
    /// Derived from `moves` and `replaces`. Stored separately because every write uses it.
    presence: OwnershipDiff,
    /// Whether `moves` has changed since the last publish.
    has_new_moves: bool,
    replaces: PartitionReplacements,
    /// Whether `replaces` has changed since the last publish.
    has_new_replacements: bool,
    published_state: Arc<PublishedState>,
    /// Log index of the last publish.
    applied: LogIndex,
    signals: WorkerSignals,
    /// Whether the last command was [`SegmentStep::Freeze`].
    must_freeze: bool,
    /// The announced work of the current command, if it runs on a thread of the runtime.
    inline_work: Option<usize>,
    /// The rules of the current command for patches in place.
    in_place: Option<InPlace>,
    /// A cache of the highest origin of each sealed segment.
    last_writes: BTreeMap<u64, LogIndex>,
}

/// The position of a command in the log, and the request that it belongs to.
#[derive(Clone, Copy)]
struct LogEntry {
    index: LogIndex,
    request: Option<RequestId>,
    rejection_bytes_max: Option<usize>,
}

fn check_inline_work(Usage { work, .. }: Usage) {
    debug_assert!(
        work <= 100 * MILLISECOND as u64,
        "an apply did {work} units of work on a thread of the runtime"
    );
}

fn decode(store: &Store, machine: &[u8]) -> Result<PersistedState, Fault> {
    if machine.is_empty() {
        return Ok(PersistedState::default());
    }
    PersistedState::decode(machine).map_err(|e| {
        Fault::damaged(store.manifest_path(), 0, format!("cannot decode the machine's state: {e}"))
    })
}

impl PartitionMachine {
    /// Creates the state machine for a store that was just opened.
    pub fn new(
        collection: CollectionId,
        store: Arc<Store>,
        restored: RestoredState,
        signals: WorkerSignals,
    ) -> Result<PartitionMachine, Fault> {
        let PersistedState { mark, dedup, digest, moves, touched, replaces, shared } =
            decode(&store, &restored.machine)?;
        *signals.sharing.segments.lock() = shared.segments.map(Arc::new);
        signals.objects.restore(shared.objects);
        let published_state = PublishedState::default();
        *published_state.dedup.lock() = dedup;
        *published_state.touched.lock() = touched;
        if shared.timeline != Timeline::default() {
            store.allow_history();
        }
        signals.is_unchanged_branch.store(shared.timeline.is_unchanged_branch(), Ordering::Relaxed);
        *published_state.timeline.lock() = shared.timeline;
        published_state.moves.send_replace(Arc::new(moves.clone()));
        published_state.replaces.send_replace(Arc::new(replaces.summary()));
        replaces.update_filters(&mut published_state.staged_filters.lock());
        let presence = OwnershipDiff { generation: replaces.generation, ..moves.presence() };
        store.set_presence(presence.clone());
        store.restore_digest(digest);
        Ok(PartitionMachine {
            collection,
            store,
            durable_mark: mark.clone(),
            mark,
            moves,
            presence,
            has_new_moves: false,
            replaces,
            has_new_replacements: false,
            published_state: Arc::new(published_state),
            applied: restored.applied,
            signals,
            must_freeze: false,
            inline_work: None,
            in_place: None,
            last_writes: BTreeMap::new(),
        })
    }

    /// Returns the published state of moves and replacements.
    pub fn published_state(&self) -> Arc<PublishedState> {
        self.published_state.clone()
    }

    /// Counts the work of a step before it is done. Must precede the first change of the command, because it
    /// ends a long one on a thread of the runtime.
    fn announce(&mut self, work: usize) -> ApplyResult<()> {
        let Some(total) = &mut self.inline_work else { return Ok(()) };
        *total = total.saturating_add(work);
        if *total > INLINE_WORK_MAX { Err(ApplyError::TooLong) } else { Ok(()) }
    }

    /// Returns `None` for [`ApplyError::TooLong`].
    fn apply_entry(&mut self, index: LogIndex, entry: &[u8]) -> Option<Result<Reply, Fault>> {
        // All replicas must get the same result, so a command waits while the object store fails.
        match objects::reading_patiently(|| self.apply_operation(index, entry)) {
            Ok(reply) => Some(Ok(reply)),
            Err(ApplyError::Rejected(rejection)) => Some(Ok(Reply::Rejected(rejection))),
            Err(ApplyError::Fault(fault)) => {
                self.signals.quarantine.enter_for_fault(&fault);
                Some(Err(fault))
            }
            Err(ApplyError::TooLong) => None,
        }
    }

    fn may_wait_for_objects(&self, entry: &[u8]) -> bool {
        (log_format::is_evaluated(entry) || self.replaces.has_staged()) && self.store.has_stubs()
    }

    fn apply_operation(&mut self, index: LogIndex, entry: &[u8]) -> ApplyResult {
        // During a replacement, any write can copy stored rows and write a segment.
        let is_long = self.replaces.has_staged() || self.may_wait_for_objects(entry);
        self.announce(if is_long { usize::MAX } else { log_format::linear_work(entry) })?;
        let mut command = Command::decode(entry)?;
        // A new row can be compared with a much larger stored one.
        let compares_rows = command.in_place.is_some() && !command.body.rows().is_empty();
        let compared_bytes = if compares_rows { self.store.typical_payload_bytes() } else { 0 };
        self.announce(command.body.rows().len() * (KEY_WORK + compared_bytes))?;
        if command.collection != self.collection {
            return Err(Rejection::OtherIncarnation.into());
        }
        self.in_place = command.in_place.take();
        let result = match command.stamp.take() {
            Some(stamp) => self.apply_stamped(index, command, &stamp),
            None => self.apply_command(index, command),
        };
        self.in_place = None;
        result
    }

    fn apply_command(&mut self, index: LogIndex, command: Command) -> ApplyResult {
        if !command.vectors.is_empty() {
            self.store.declare_vectors(index, &command.vectors);
        }
        if let Some(Evaluation { verdicts, .. }) = &command.evaluation {
            let in_place = self.in_place.as_ref();
            let lacks_row = |key: &Key| {
                verdicts.get(&key.to_bytes()).is_none_or(|verdict| verdict.row.is_none())
                    && in_place.is_none_or(|in_place| !in_place.rows.contains_key(&key.to_bytes()))
            };
            verdicts::request_rows(&self.store.view(), in_place, command.body.read_keys().filter(lacks_row));
        }
        let entry =
            LogEntry { index, request: command.request, rejection_bytes_max: command.rejection_bytes_max };
        match command.body {
            Operation::Upsert(upsert) => self.upsert(entry, upsert, command.evaluation),
            Operation::Patch(target, rules) => self.patch(entry, target, rules, command.evaluation),
            Operation::Delete(target) => self.delete(entry, target, command.evaluation),
            Operation::Digest { deep } => {
                // The digest must include the earlier commands of this batch.
                self.store.publish(index);
                self.signals.digests.record(index, self.store.view(), deep);
                Ok(Reply::Written { affected: 0, inserted: 0, log_index: index })
            }
            Operation::Move(step) => {
                // The received records have versions from another log.
                if self.moves.incoming.is_some() {
                    self.published_state.timeline.lock().inserts.clear();
                }
                self.apply_move_step(index, step)
            }
            Operation::Expire { until_ms, keys } => self.expire(index, until_ms, keys),
            Operation::Replace(step) => self.replace(index, step, command.evaluation),
            Operation::History(_) => Ok(Reply::Written { affected: 0, inserted: 0, log_index: index }),
            Operation::EraseRejectedKeys(until) => {
                let mut dedup = self.published_state.dedup.lock();
                if dedup.has_rejected_keys(until) {
                    dedup.erase_rejected_keys(until);
                    *self.published_state.keys_erased_at.lock() = index;
                }
                Ok(Reply::Written { affected: 0, inserted: 0, log_index: index })
            }
            Operation::Objects(step) => {
                self.signals.objects.apply(index, step);
                Ok(Reply::Written { affected: 0, inserted: 0, log_index: index })
            }
            Operation::Segments(step) => {
                match step {
                    // The mark of this log index arrives with the publish.
                    SegmentStep::Freeze => self.must_freeze = true,
                    SegmentStep::List(segments) => {
                        *self.signals.sharing.segments.lock() = Some(Arc::new(segments));
                        self.signals.sharing.wake.notify_one();
                    }
                }
                Ok(Reply::Written { affected: 0, inserted: 0, log_index: index })
            }
        }
    }

    fn delete(
        &mut self,
        entry: LogEntry,
        target: DeleteTarget,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult {
        let admitted = match target {
            DeleteTarget::Keys(keys) => {
                self.announce(keys.len() * KEY_WORK)?;
                self.admit(entry.request, keys, Key::to_bytes)?
            }
            DeleteTarget::Matching { filter, fields, layout } => {
                self.admit_matching(entry, &filter, &fields, layout, evaluation)?
            }
        };
        self.apply_new_items(entry, admitted, |machine, keys| {
            // Readers see nothing before the publish. Parts keep the lock of the store short.
            let parts = keys.chunks(BATCH_MAX).inspect(|part| meter::charge(part.len() * KEY_WORK));
            parts
                .map(|part| machine.delete_keys(entry.index, part))
                .sum::<Result<u64, _>>()
                .map(WriteCount::from)
        })
    }

    /// Updates the presence information in the states published from now on.
    fn update_presence(&mut self) {
        self.presence = OwnershipDiff { generation: self.replaces.generation, ..self.moves.presence() };
        self.store.set_presence(self.presence.clone());
    }

    fn freeze(&mut self, freeze: fn(&Store, LogIndex, Vec<u8>) -> bool) -> Result<(), Fault> {
        if freeze(&self.store, self.applied, self.encode()) {
            self.signals.frozen.notify_one();
        }
        Ok(())
    }

    /// Encodes the machine's state for the manifest.
    fn encode(&self) -> Vec<u8> {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::WindowDropped) {
            return self.encode_with(&Dedup::default());
        }
        self.encode_with(&self.published_state.dedup.lock())
    }

    /// Encodes the machine's state with these deduplication windows.
    fn encode_with(&self, dedup: &Dedup) -> Vec<u8> {
        let touched = self.published_state.touched.lock();
        let shared = SharedFiles {
            segments: self.signals.sharing.segments.lock().as_deref().cloned(),
            objects: (*self.signals.objects.state()).clone(),
            timeline: self.published_state.timeline.lock().clone(),
        };
        let digest = self.store.digest();
        persisted_state::encode(&self.mark, dedup, digest, &self.moves, &touched, &self.replaces, &shared)
    }
}

impl Machine for PartitionMachine {
    fn boot_mark(&self) -> Vec<u8> {
        self.mark.clone()
    }

    fn durable_mark(&self) -> Vec<u8> {
        self.durable_mark.clone()
    }

    fn apply(&mut self, index: LogIndex, command: &Bytes) -> Result<Reply, Fault> {
        self.apply_entry(index, command).unwrap_or(Err(Fault::Cancelled))
    }

    fn try_apply(
        &mut self,
        index: LogIndex,
        command: &Bytes,
        work: &mut usize,
    ) -> Option<Result<Reply, Fault>> {
        self.inline_work = Some(0);
        // The own supervisor also replaces that of a request in which the replica is opened.
        let result = meter::supervise(check_inline_work, || self.apply_entry(index, command));
        *work = work.saturating_add(self.inline_work.take().unwrap_or(0));
        result
    }

    fn owner(&self) -> Option<u64> {
        let spec = self.store.spec();
        Some(xxh3_64(split_qualified_name(&spec.name).0.unwrap_or(&spec.name).as_bytes()))
    }

    fn is_unbounded(&self, command: &[u8]) -> bool {
        log_format::is_unbounded(command) || self.may_wait_for_objects(command)
    }

    fn is_deferrable(&self, command: &[u8]) -> bool {
        log_format::is_deferrable(command) || self.may_wait_for_objects(command)
    }

    fn publish(&mut self, index: LogIndex, mark: Vec<u8>) -> Result<(), Fault> {
        assert_eq!(
            self.presence.generation, self.replaces.generation,
            "views have the generation of the last settled replacement"
        );
        self.applied = index;
        self.mark = mark;
        self.store.publish(index);
        if std::mem::take(&mut self.has_new_moves) {
            debug_assert!(
                self.presence.write_closed == self.moves.presence().write_closed,
                "writes are admitted by the current state of the slot moves"
            );
            self.published_state.moves.send_replace(Arc::new(self.moves.clone()));
        }
        if std::mem::take(&mut self.has_new_replacements) {
            self.published_state.replaces.send_replace(Arc::new(self.replaces.summary()));
        }
        let sharing = &self.signals.sharing;
        if std::mem::take(&mut self.must_freeze) {
            sharing.last_freeze.store(index, Ordering::SeqCst);
            return self.freeze(Store::freeze_with_others);
        }
        let mut is_due = self.store.needs_seal();
        if is_due && sharing.is_enabled.load(Ordering::SeqCst) {
            sharing.wake.notify_one();
            is_due = self.store.is_seal_overdue();
        }
        // The checkpoint of an early seal waits behind all committed entries.
        is_due |= self.is_short_of_memory() && self.signals.freeze_wanted.load(Ordering::SeqCst);
        if is_due && !self.store.is_full() { self.freeze(Store::freeze) } else { Ok(()) }
    }

    fn must_publish(&self) -> bool {
        self.must_freeze
    }

    fn is_short_of_memory(&self) -> bool {
        self.signals.is_short_of_memory.load(Ordering::Relaxed)
    }

    fn link(&mut self, into: &std::path::Path) -> Result<Vec<u8>, Fault> {
        let (_, machine) = self.store.link_into(into)?;
        Ok(decode(&self.store, &machine)?.mark)
    }

    fn checkpoint(&mut self) -> Result<(), Fault> {
        if self.signals.freeze_wanted.swap(false, Ordering::SeqCst) {
            self.freeze(Store::freeze)?;
        }
        let machine = self.store.durable_machine();
        if !machine.is_empty() {
            self.durable_mark = decode(&self.store, &machine)?.mark;
        }
        Ok(())
    }
}
