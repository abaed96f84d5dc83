//! The state that callers and the writer of a lane share: groups, write queue, and failure state.
//!
//! One mutex protects all of it and is never held during a file call. A call checks its group, updates the
//! state visible to readers, and queues the write under one lock. The queue therefore has the order in which
//! readers saw the changes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::task;
use futures::future::select;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::group::{Group, RecordPosition, cached_bytes};
use super::record::HEADER_BYTES;
use super::recovery::Quarantine;
use super::segment::Segment;
use super::{Error, GroupId, LogEntry, Options};

/// Pause between two checks for free disk space.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A small write has at most this fraction of the queue's bytes: 64 KiB by default.
const SMALL_WRITE_DIVISOR: usize = 512;
/// A batch accepts larger writes until they have this fraction of the queue's bytes: 2 MiB by default.
const BATCH_DIVISOR: usize = 16;

/// Callback for the result of a write. Called once.
pub type FlushCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A change to write to the log.
pub enum LogChange {
    /// Entries with consecutive tickets, starting with this one.
    Entries(Vec<LogEntry>, u64),
    Vote(Bytes),
    Committed(Bytes),
    Truncate(Option<u64>),
    Purge(u64, Bytes),
    Removed,
    /// Writes no record. After the batch, the writer replaces all segments with one that contains only the
    /// live records.
    Compact(oneshot::Sender<Result<(), Error>>),
}

pub struct QueuedChange {
    pub group: GroupId,
    pub change: LogChange,
    pub on_flushed: Option<FlushCallback>,
}

#[derive(Debug, Default)]
pub struct LaneCounters {
    pub records: AtomicU64,
    pub bytes: AtomicU64,
    /// The value of `bytes` at the last [`Lanes::shrink`](crate::Lanes::shrink).
    pub bytes_at_shrink: AtomicU64,
    pub syncs: AtomicU64,
    pub sync_micros: AtomicU64,
    pub sync_micros_max: AtomicU64,
    /// See [`LaneCounters::set_synced`]. Unlike the other counters, it continues after a restart.
    pub synced_seq: AtomicU64,
}

impl LaneCounters {
    /// Records that everything before `next_seq` is synced.
    ///
    /// A `Durable` record follows without a sync, so a copy of the disk can contain it, and a power failure
    /// can lose it. It always counts. Otherwise an old copy with such records in its idle lanes would appear
    /// as recent as a log with further writes in another lane.
    pub fn set_synced(&self, next_seq: u64, ends_with_durable: bool) {
        self.synced_seq.store(next_seq + u64::from(!ends_with_durable), Ordering::SeqCst);
    }
}

/// A lane without its files.
#[derive(Default)]
pub struct Lane {
    pub number: usize,
    pub options: Options,
    pub counters: LaneCounters,
    /// Notified when a write is queued or the lane closes.
    pub work: Notify,
    space: Notify,
    /// Notified when the lane closes, for a writer that waits for disk space.
    closed: Notify,
    shared: Mutex<LaneState>,
    /// Makes the next sync fail.
    #[cfg(test)]
    pub sync_fault: std::sync::atomic::AtomicBool,
}

/// The state protected by the mutex.
#[derive(Default)]
pub struct LaneState {
    pub groups: HashMap<GroupId, Group>,
    pub quarantine: Quarantine,
    /// Groups removed since opening. Damage found at opening no longer affects them.
    pub removed: HashSet<GroupId>,
    pub segments: BTreeMap<u32, Arc<Segment>>,
    pub closing: bool,
    failure: Option<String>,
    /// The write error while the writer waits for disk space.
    pub disk_full_reason: Option<String>,
    queue: Vec<QueuedChange>,
    /// Committed marks to write together with the next batch.
    pub committed_marks: BTreeMap<GroupId, Bytes>,
    queued_records: usize,
    pub queued_bytes: usize,
    /// Cached bodies, oldest first. `cached_bytes` is their total size.
    cached: VecDeque<(u64, GroupId)>,
    pub cached_bytes: usize,
    next_ticket: u64,
    next_generation: u64,
}

impl Lane {
    pub fn new(
        number: usize,
        options: Options,
        groups: HashMap<GroupId, Group>,
        quarantine: Quarantine,
        segments: BTreeMap<u32, Arc<Segment>>,
    ) -> Lane {
        let shared = LaneState {
            groups,
            quarantine,
            segments,
            next_ticket: 1,
            next_generation: 1,
            ..Default::default()
        };
        Lane { number, options, shared: Mutex::new(shared), ..Lane::default() }
    }

    pub fn lock(&self) -> MutexGuard<'_, LaneState> {
        self.shared.lock()
    }

    /// Waits until the queue has room. Returns the lock, so that the caller queues its write under it.
    /// Returns an error if the lane is closed or poisoned.
    pub async fn wait_for_queue(
        &self,
        records: usize,
        bytes: usize,
    ) -> Result<MutexGuard<'_, LaneState>, Error> {
        loop {
            let freed = self.space.notified();
            let mut freed = std::pin::pin!(freed);
            // Registers before the check, so that a notification right after the unlock is not lost.
            freed.as_mut().enable();
            {
                let shared = self.shared.lock();
                self.check_open(&shared)?;
                let fits = shared.queued_records + records <= self.options.queue_records
                    && shared.queued_bytes + bytes <= self.options.queue_bytes;
                let passes_large_writes = bytes <= self.options.queue_bytes / SMALL_WRITE_DIVISOR
                    && shared.queued_records + records <= self.options.queue_records.min(SMALL_WRITE_DIVISOR);
                // An empty queue accepts any write. Otherwise a write above the limits would wait forever.
                if fits || passes_large_writes || shared.queue.is_empty() {
                    return Ok(shared);
                }
            }
            freed.await;
        }
    }

    /// Returns an error if the lane is closed or poisoned.
    pub fn check_open(&self, shared: &LaneState) -> Result<(), Error> {
        match &shared.failure {
            Some(reason) => Err(Error::Poisoned { lane: self.number, reason: reason.clone() }),
            None if shared.closing => Err(Error::Closed),
            None => Ok(()),
        }
    }

    /// Returns the error for callers with a failed write.
    pub fn poison_error(&self) -> Error {
        let reason =
            self.shared.lock().failure.clone().unwrap_or_else(|| "the writer stopped unexpectedly".into());
        Error::Poisoned { lane: self.number, reason }
    }

    /// Waits for queued writes and returns a batch of them, followed by the committed marks. Returns `None`
    /// if the lane closes and the queue is empty.
    pub async fn next_batch(&self) -> Option<Vec<QueuedChange>> {
        loop {
            {
                let mut shared = self.shared.lock();
                if !shared.queue.is_empty() || (shared.closing && !shared.committed_marks.is_empty()) {
                    let batch = shared.take_batch(self.options.queue_bytes);
                    self.space.notify_waiters();
                    return Some(batch);
                }
                if shared.closing {
                    return None;
                }
            }
            self.work.notified().await;
        }
    }

    /// Whether the queue is empty.
    pub fn is_idle(&self) -> bool {
        self.shared.lock().queue.is_empty()
    }

    /// Returns the write error if the disk is full and the writer waits for space.
    pub fn disk_full_reason(&self) -> Option<String> {
        self.shared.lock().disk_full_reason.clone()
    }

    /// Waits for a short time before the writer retries. Returns false if the lane closes.
    pub async fn wait_for_space(&self, error: &io::Error) -> bool {
        {
            let mut shared = self.shared.lock();
            if shared.disk_full_reason.is_none() {
                tracing::error!(lane = self.number, %error, "the log waits for free disk space");
            }
            shared.disk_full_reason = Some(error.to_string());
            if shared.closing {
                return false;
            }
        }
        let (pause, closed) =
            (pin!(task::sleep_in_loop(DISK_FULL_RETRY_DELAY)), pin!(self.closed.notified()));
        select(pause, closed).await;
        !self.shared.lock().closing
    }

    /// Records that a write found space again.
    pub fn clear_disk_full(&self) {
        if self.shared.lock().disk_full_reason.take().is_some() {
            tracing::info!(lane = self.number, "the log has free disk space again");
        }
    }

    /// Rejects new calls. The writer ends after it has written the queue.
    pub fn close(&self) {
        self.shared.lock().closing = true;
        self.closed.notify_one();
        self.work.notify_one();
    }

    /// Stops the lane permanently. All queued and later calls fail with `reason`.
    pub fn poison(&self, reason: &str) {
        self.poison_with(Vec::new(), reason);
    }

    /// Like [`Lane::poison`]. Fails the calls of `batch` first, because they left the queue earlier.
    pub fn poison_with(&self, batch: Vec<QueuedChange>, reason: &str) {
        let queue = {
            let mut shared = self.shared.lock();
            shared.failure.get_or_insert_with(|| reason.to_owned());
            (shared.queued_records, shared.queued_bytes) = (0, 0);
            std::mem::take(&mut shared.queue)
        };
        self.space.notify_waiters();
        for callback in batch.into_iter().chain(queue).filter_map(|op| op.on_flushed) {
            callback(Err(io::Error::other(reason.to_owned())));
        }
    }

    /// Sets the positions of written entries, and evicts bodies above the cache limit.
    pub fn set_positions(&self, positions: &[(GroupId, u64, u64, RecordPosition)]) {
        let mut shared = self.shared.lock();
        for (group, index, ticket, position) in positions {
            if let Some(group) = shared.groups.get_mut(group) {
                group.set_position(*index, *ticket, *position);
            }
        }
        shared.evict(self.options.cache_bytes);
    }

    pub fn count_sync(&self, micros: u64) {
        self.counters.syncs.fetch_add(1, Ordering::Relaxed);
        self.counters.sync_micros.fetch_add(micros, Ordering::Relaxed);
        self.counters.sync_micros_max.fetch_max(micros, Ordering::Relaxed);
    }
}

impl LaneState {
    /// Returns the generation of a group for a new handle. Creates the group if necessary.
    pub fn open_group(&mut self, id: GroupId) -> Result<u64, Error> {
        let quarantined = |damage| Err(Error::Quarantined { group: id, damage });
        if let Some(damage) = self.quarantine.by_group.get(&id) {
            return quarantined(damage.clone());
        }
        let is_known = self.groups.contains_key(&id) || self.removed.contains(&id);
        if let Some(damage) = self.quarantine.unlisted.as_ref().filter(|_| !is_known) {
            return quarantined(damage.clone());
        }
        let group = self.groups.entry(id).or_default();
        if group.generation == 0 {
            group.generation = self.next_generation;
            self.next_generation += 1;
        }
        Ok(group.generation)
    }

    /// Returns the group of a handle, or an error if the group was removed.
    pub fn group(&mut self, id: GroupId, generation: u64) -> Result<&mut Group, Error> {
        self.groups.get_mut(&id).filter(|group| group.generation == generation).ok_or(Error::Removed(id))
    }

    /// Removes a group. Returns false if the group did not exist.
    pub fn remove(&mut self, id: GroupId) -> bool {
        let group = self.groups.remove(&id);
        // Marks are written last in a batch. After `Removed`, a mark would recreate the group on replay.
        self.committed_marks.remove(&id);
        let quarantined = self.quarantine.by_group.remove(&id);
        let is_unlisted = self.quarantine.unlisted.is_some() && self.removed.insert(id);
        self.cached_bytes -= group.as_ref().map_or(0, Group::cached_bytes_total);
        group.is_some() || quarantined.is_some() || is_unlisted
    }

    /// Makes entries visible to readers and returns the first ticket.
    pub fn append(&mut self, id: GroupId, entries: &[LogEntry]) -> u64 {
        let first_ticket = self.next_ticket;
        let Some(group) = self.groups.get_mut(&id) else { return first_ticket };
        for entry in entries {
            group.append(entry, self.next_ticket);
            self.cached.push_back((self.next_ticket, id));
            self.cached_bytes += cached_bytes(&entry.body);
            self.next_ticket += 1;
        }
        first_ticket
    }

    /// Returns the size of all segment files, in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.header.file_len).sum()
    }

    /// Returns the size of the live entries and marks of all groups, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.groups.values().map(|group| group.disk_bytes() + group.mark_bytes()).sum()
    }

    /// Queues a committed mark for the next batch.
    pub fn queue_committed(&mut self, id: GroupId, mark: Bytes) {
        debug_assert!(self.groups.contains_key(&id), "a committed mark must belong to an existing group");
        self.committed_marks.insert(id, mark);
    }

    pub fn push(&mut self, op: QueuedChange, records: usize, bytes: usize) {
        assert!(!self.closing && self.failure.is_none(), "a closed or poisoned lane must not queue writes");
        self.queued_records += records;
        self.queued_bytes += bytes;
        self.queue.push(op);
    }

    /// Removes the next batch from the queue. Small writes pass the backlog of large ones, but each group
    /// keeps its order.
    fn take_batch(&mut self, queue_bytes: usize) -> Vec<QueuedChange> {
        let has_backlog = self.queued_bytes > queue_bytes / BATCH_DIVISOR;
        (self.queued_records, self.queued_bytes) = (0, 0);
        let mut batch = std::mem::take(&mut self.queue);
        let mut delayed_groups = BTreeSet::new();
        if has_backlog && !batch.iter().any(|op| matches!(op.change, LogChange::Compact(_))) {
            let mut large_bytes = 0;
            self.queue.extend(batch.extract_if(.., |op| {
                let entries =
                    if let LogChange::Entries(entries, _) = &op.change { entries.as_slice() } else { &[] };
                let bytes: usize = entries.iter().map(|entry| HEADER_BYTES + entry.body.len()).sum();
                if bytes > queue_bytes / SMALL_WRITE_DIVISOR {
                    if large_bytes > queue_bytes / BATCH_DIVISOR {
                        delayed_groups.insert(op.group);
                    }
                    large_bytes += bytes;
                }
                let is_delayed = delayed_groups.contains(&op.group);
                if is_delayed {
                    self.queued_records += entries.len().max(1);
                    self.queued_bytes += bytes;
                }
                is_delayed
            }));
        }
        for (group, mark) in std::mem::take(&mut self.committed_marks) {
            // A mark must not reach the disk before its entries.
            if delayed_groups.contains(&group) {
                self.committed_marks.insert(group, mark);
            } else {
                batch.push(QueuedChange { group, change: LogChange::Committed(mark), on_flushed: None });
            }
        }
        batch
    }

    /// Evicts the oldest bodies until the others use at most `max` bytes. Stops at an entry that is not
    /// written yet.
    fn evict(&mut self, max: usize) {
        while self.cached_bytes > max {
            let Some((ticket, id)) = self.cached.front().copied() else { break };
            match self.groups.get_mut(&id).map_or(Ok(0), |group| group.evict(ticket)) {
                Ok(freed) => {
                    self.cached_bytes -= freed;
                    self.cached.pop_front();
                }
                Err(()) => break,
            }
        }
        assert!(!self.cached.is_empty() || self.cached_bytes == 0, "an empty cache must count 0 bytes");
        self.remove_stale_cached();
    }

    /// Removes stale items from `cached` if they are the majority.
    fn remove_stale_cached(&mut self) {
        const MIN: usize = 4096;
        // Every body costs at least this much. A list more than twice as long contains mostly stale items.
        let live_max = self.cached_bytes / cached_bytes(&Bytes::new()).max(1);
        if self.cached.len() > 2 * live_max + MIN {
            let groups = &self.groups;
            self.cached.retain(|(ticket, id)| groups.get(id).is_some_and(|group| group.has_cached(*ticket)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_writes_pass_the_large_ones_of_other_groups() {
        let mut state = LaneState::default();
        for (group, bytes) in [(1, 100_000), (2, 100_000), (2, 10), (3, 10), (4, 100_000)] {
            let change = LogChange::Entries(vec![LogEntry { index: 1, body: vec![0; bytes].into() }], 1);
            state.push(QueuedChange { group, change, on_flushed: None }, 1, bytes);
        }
        state.committed_marks.insert(2, Bytes::new());
        for expected in [vec![1, 3], vec![2, 2, 2], vec![4]] {
            assert_eq!(state.take_batch(1 << 20).iter().map(|op| op.group).collect::<Vec<_>>(), expected);
        }
        assert_eq!((state.queued_records, state.queued_bytes), (0, 0));
    }
}
