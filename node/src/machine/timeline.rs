//! The replicated part of a partition's history: its events, and the moments of its collection.
//!
//! The leader adds a [`Stamp`] to each command that changes records. If the collection has one partition,
//! each log index is a consistent state, so the stamps alone define the moments. Otherwise routers take cuts,
//! and the first partition stores them. The rows of earlier states are in the store.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use flotilla_model::ids::{Epoch, LogIndex};
use flotilla_model::key_set::KeySet;
use flotilla_model::stored::{closed, message};
use flotilla_storage::PastState;
use serde::{Deserialize, Serialize};

/// Writes share a moment and an event for at most this time.
pub const SPAN_MS: u64 = 2_000;
/// A write that is further ahead, in milliseconds, had a wrong clock.
const FUTURE_MS_MAX: u64 = 10_000;
/// Deletes of single keys within this time are one step, because they can be very frequent.
const DELETE_INTERVAL_MS: u64 = 1_000;
/// Beyond this number, the oldest event is dropped, and the closest moments are joined.
const ENTRIES_MAX: usize = 4_096;
/// Maximum number of states of partitions in all moments.
const STATES_MAX: usize = 256 << 10;
/// Maximum size of the schemas of all moments, in bytes. The newest one can exceed it.
const SCHEMA_BYTES_MAX: usize = 8 << 20;
/// A write joins one of this number of last events.
const OPEN_EVENTS_MAX: usize = 32;
/// Maximum number of [`Timeline::inserts`].
const INSERT_RANGES_MAX: usize = 256;
/// From this number on, no write adds to [`Timeline::new_keys`].
const NEW_KEYS_MAX: usize = 4_096;

/// The kind of an [`Event`]. Log entries contain it, so the order must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names are those of the calls")]
pub enum EventKind {
    Upsert,
    Patch,
    Delete,
    DeleteMatching,
    PatchMatching,
    Replace,
    UpdateSchema,
    Branch,
    #[display("upsert")]
    StepUpsert,
    #[display("patch")]
    StepPatch,
    #[display("delete")]
    StepDelete,
    #[display("delete")]
    SyncDelete,
    Fill,
    Expire,
    #[display("fill")]
    EndOfFill,
}
closed!(EventKind);

impl EventKind {
    /// Whether the server makes this change by itself. It then prevents no promotion.
    pub fn is_server_work(self) -> bool {
        matches!(self, EventKind::Fill | EventKind::Expire | EventKind::EndOfFill)
    }
}

/// The facts about a command that only its leader has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Stamp {
    /// In milliseconds since 1970.
    pub time_ms: u64,
    /// The epoch of the collection.
    pub epoch: Epoch,
    /// The length of the history; 0 turns it off.
    pub keep_ms: u64,
    /// Empty without authentication.
    pub caller: String,
    /// `None` unless the command changes the collection.
    pub kind: Option<EventKind>,
    /// Identifies the call, or its step, in all partitions.
    pub call: u64,
    /// Whether the collection has no other partition.
    pub is_only_partition: bool,
    /// The hash of the encoded schema; 0 except in the first partition.
    pub schema_hash: u64,
    /// Empty if the timeline had this schema.
    pub schema: Bytes,
}

/// A command that changes only the timeline.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum HistoryStep {
    /// Stores a cut with the time of its last write.
    Moment(u64, Vec<(LogIndex, KeySet)>),
    /// Only its stamp has an effect.
    Event,
    /// Rejects all writes up to the epoch of the stamp, unless a user has written after this log index.
    Fence(LogIndex),
}

/// A destructive call, or several other writes.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// Of the first write, in milliseconds since 1970.
    pub time_ms: u64,
    /// See [`Stamp::caller`].
    pub caller: String,
    /// The operation.
    pub kind: EventKind,
    /// Number of written or deleted records.
    pub records: u64,
    /// See [`Stamp::call`]; 0 unless the call is destructive.
    pub call: u64,
    /// The log index before the first write.
    pub(super) before: LogIndex,
    /// The time of the last write.
    pub last_ms: u64,
}
message!(Event { time_ms = 1, caller = 2, kind = 3, records = 4, call = 5, before = 6, last_ms = 7 });

/// A consistent state of all partitions.
#[derive(Clone, Debug, PartialEq)]
pub struct Moment {
    /// Of the last write, in milliseconds since 1970. Each moment has a later one than the previous.
    pub time_ms: u64,
    /// The log index and the hidden keys of each partition.
    pub(super) states: Vec<(LogIndex, KeySet)>,
    pub(super) schema_hash: u64,
}
message!(Moment { time_ms = 1, states = 2, schema_hash = 3 });

impl Moment {
    /// Iterates over the states of the partitions.
    pub fn states(&self) -> impl Iterator<Item = PastState> {
        self.states.iter().map(|(at, hidden)| PastState { at: *at, hidden: hidden.clone() })
    }

    /// Whether the partitions can read it, if their histories start at these log indexes.
    fn is_readable(&self, starts: &[LogIndex]) -> bool {
        self.states.iter().zip(starts).all(|((index, _), start)| *index == 0 || index >= start)
    }

    /// Cuts of one collection are totally ordered, so their sums are too.
    fn position(&self) -> u128 {
        self.states.iter().map(|(index, _)| u128::from(*index)).sum()
    }
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Timeline {
    /// Oldest first.
    pub events: VecDeque<Event>,
    pub(super) moments: VecDeque<Moment>,
    pub(super) schemas: BTreeMap<u64, Bytes>,
    /// The newest epoch of a write, and the length of the history in it.
    pub(super) settings: (Epoch, u64),
    /// The time until which writes join the last moment.
    pub(super) open_until_ms: u64,
    /// The log index of the last write of a user.
    pub last_write: LogIndex,
    /// The time of the last change by a user or by the server, in milliseconds since 1970.
    pub last_write_ms: u64,
    /// The first log index of a branch; 0 for other partitions.
    pub forked_at: LogIndex,
    /// Writes up to this epoch are rejected, since this time.
    pub fence: Option<(Epoch, u64)>,
    /// The log index of the last change by the server.
    pub(super) last_server_work: LogIndex,
    /// The first and the last log index of the latest runs of upserts that have replaced no record. A record
    /// with such a version derives from no earlier one. Erasures need this fact beyond the history.
    pub inserts: BTreeMap<LogIndex, LogIndex>,
    /// The hashes of the first keys that a branch has added, each with its log index. Unlike `inserts`, they
    /// outlast changes of their records.
    pub new_keys: BTreeMap<u64, LogIndex>,
    /// See [`Timeline::find_wrong_times`]. No command depends on it.
    pub(super) wrong_times: Option<(u64, u64)>,
}
message!(Timeline {
    events = 1, moments = 2, schemas = 3, settings = 4, open_until_ms = 5, last_write = 6, last_write_ms = 7,
    forked_at = 8, fence = 9, last_server_work = 10, inserts = 11, new_keys = 12; wrong_times
});

impl Timeline {
    /// Returns the log index of the last change by a user or by the server.
    pub fn last_change(&self) -> LogIndex {
        self.last_write.max(self.last_server_work)
    }

    /// Returns the latest known time of a write before this one, or 0.
    pub fn written_before(&self, before_ms: u64) -> u64 {
        let times = self.events.iter().flat_map(|event| [event.time_ms, event.last_ms]);
        times.filter(|time_ms| *time_ms < before_ms).max().unwrap_or(0)
    }

    /// Returns the first and the last time that the history cannot place, because an earlier process has
    /// written with a clock that was ahead. That was at some time after the last plausible write.
    pub fn find_wrong_times(&mut self, now_ms: u64) -> Option<(u64, u64)> {
        if self.last_write_ms > now_ms + FUTURE_MS_MAX {
            let first_ms =
                self.wrong_times.map_or_else(|| self.written_before(now_ms) + 1, |(first, _)| first);
            self.wrong_times = Some((first_ms, self.last_write_ms));
        }
        self.wrong_times
    }

    /// Whether the history has provided this time, so that it selects the right state with any clock.
    pub fn has_time(&self, time_ms: u64) -> bool {
        self.moments.iter().any(|moment| moment.time_ms == time_ms)
            || self.events.iter().any(|event| event.time_ms.saturating_sub(1) == time_ms)
    }

    /// Whether [`Timeline::new_keys`] accepts the keys of another write.
    pub fn collects_new_keys(&self) -> bool {
        self.forked_at != 0 && self.new_keys.len() < NEW_KEYS_MAX
    }

    /// Adds a write to [`Timeline::inserts`]. Must precede its [`Timeline::record`].
    pub fn record_insert(&mut self, index: LogIndex) {
        debug_assert!(index > self.last_write, "an insert is recorded before its write");
        match self.inserts.values_mut().next_back() {
            // No other write of a user lies between the run and this one, so the run continues.
            Some(last) if *last == self.last_write => *last = index,
            _ => _ = self.inserts.insert(index, index),
        }
        if self.inserts.len() > INSERT_RANGES_MAX {
            self.inserts.pop_first();
        }
    }

    /// Returns the timeline of a branch. All its `partitions` start at `index`.
    pub fn of_branch(index: LogIndex, partitions: usize, stamp: &Stamp) -> Timeline {
        let mut timeline = Timeline {
            last_write: index,
            last_write_ms: stamp.time_ms,
            forked_at: index,
            ..Default::default()
        };
        // Only the first partition stores the moments of the collection.
        if stamp.schema_hash != 0 {
            timeline.add_event(index, stamp, EventKind::Branch, false);
            timeline.add_moment(stamp.time_ms, vec![(index, KeySet::Empty); partitions], stamp);
        }
        timeline
    }

    /// Whether the partition is a branch without own writes.
    pub fn is_unchanged_branch(&self) -> bool {
        self.forked_at != 0 && self.last_write == self.forked_at
    }

    /// Returns the time of the last write or moment, in milliseconds since 1970.
    pub fn last_time_ms(&self) -> u64 {
        self.moments.back().map_or(0, |last| last.time_ms).max(self.last_write_ms)
    }

    /// Whether a write with this stamp must be rejected.
    pub fn is_fenced(&self, epoch: Epoch) -> bool {
        self.fence.is_some_and(|(fence, _)| epoch <= fence)
    }

    /// Whether a stamp can omit the schema with this hash.
    pub fn has_schema(&self, hash: u64) -> bool {
        self.moments.back().is_some_and(|last| last.schema_hash == hash) && self.schemas.contains_key(&hash)
    }

    /// Records a write at `index` that has changed this number of records.
    pub fn record(&mut self, index: LogIndex, stamp: &Stamp, records: u64) {
        // A retry, or a filter without matches, must not become a step of an undo.
        let Some(kind) = stamp
            .kind
            .filter(|kind| records > 0 || matches!(kind, EventKind::UpdateSchema | EventKind::EndOfFill))
        else {
            return;
        };
        debug_assert!(index > self.last_change(), "changes are recorded once, in the order of the log");
        let mut stamp = stamp.clone();
        match self.moments.back() {
            // The worker that proposes an expiry has no placement.
            last if kind == EventKind::Expire => {
                stamp.schema_hash = last.map_or(0, |last| last.schema_hash);
                stamp.is_only_partition &= last.is_some_and(|last| last.states.len() == 1);
            }
            // The write has waited during a change of the schema.
            Some(last) if stamp.epoch < self.settings.0 => {
                stamp.schema_hash = last.schema_hash;
                stamp.schema.clear();
                stamp.keep_ms = self.settings.1;
            }
            _ => self.settings = (stamp.epoch, stamp.keep_ms),
        }
        let stamp = &stamp;
        // The clock of a new leader can be behind, but times must follow the order of the log.
        let mut time_ms = stamp.time_ms.max(self.last_write_ms);
        if stamp.keep_ms > 0 {
            let is_destructive = self.is_destructive(kind, time_ms);
            // A large call has several commands. Only the first one begins a step, so an undo reverts all.
            let is_continued = is_destructive && self.moment_before(stamp.call).is_some();
            // A joined write replaces the last moment. A new destructive call must keep it for its undo.
            let is_joined = (is_continued || !is_destructive) && time_ms < self.open_until_ms;
            // An erasure can have ended the last moment.
            let needs_moment = is_destructive && !is_continued && kind != EventKind::UpdateSchema;
            if stamp.is_only_partition && (needs_moment || self.moments.is_empty()) {
                self.add_moment(time_ms.saturating_sub(1), vec![(index - 1, KeySet::Empty)], stamp);
            }
            if !is_joined {
                // The millisecond before an event selects the state before it.
                time_ms = time_ms.max(self.moments.back().map_or(0, |last| last.time_ms + 1));
            }
            let event = self.add_event(index, &Stamp { time_ms, ..stamp.clone() }, kind, is_destructive);
            event.records += records;
            event.last_ms = time_ms;
            if stamp.is_only_partition {
                // The span counts from its first write. Otherwise steady writes would never end a moment.
                let open_until_ms = if is_joined { self.open_until_ms } else { time_ms + SPAN_MS };
                if is_joined {
                    self.moments.pop_back();
                }
                self.add_moment(time_ms, vec![(index, KeySet::Empty)], stamp);
                self.open_until_ms = open_until_ms;
            }
        }
        // A fence compares only `last_write`, so the work of the server prevents no promotion.
        if kind.is_server_work() {
            self.last_server_work = index;
        } else {
            self.last_write = index;
        }
        debug_assert!(time_ms >= self.last_write_ms, "the times of changes never decrease");
        self.last_write_ms = time_ms;
        self.remove_older_than(time_ms.saturating_sub(stamp.keep_ms), stamp.keep_ms == 0);
    }

    /// Whether a write is a step of an undo, or a part of one.
    fn is_destructive(&self, kind: EventKind, time_ms: u64) -> bool {
        let recent =
            self.events.iter().rev().take_while(|event| event.time_ms + DELETE_INTERVAL_MS > time_ms);
        match kind {
            EventKind::Upsert | EventKind::Patch | EventKind::Branch | EventKind::SyncDelete => false,
            EventKind::Fill | EventKind::Expire | EventKind::EndOfFill => false,
            // A delete continues the step of a recent one, unless another destructive call is in between.
            EventKind::Delete => recent
                .take(OPEN_EVENTS_MAX)
                .find(|event| event.kind == kind || event.call != 0)
                .is_none_or(|event| event.kind != kind),
            EventKind::StepUpsert | EventKind::StepPatch | EventKind::StepDelete => true,
            EventKind::DeleteMatching
            | EventKind::PatchMatching
            | EventKind::Replace
            | EventKind::UpdateSchema => true,
        }
    }

    fn add_event(
        &mut self,
        index: LogIndex,
        stamp: &Stamp,
        kind: EventKind,
        is_destructive: bool,
    ) -> &mut Event {
        let call = if is_destructive { stamp.call.max(1) } else { 0 };
        // Other writes join no event from before a destructive call, so that the order stays visible.
        let open = self.events.iter().enumerate().rev().take(if is_destructive {
            ENTRIES_MAX
        } else {
            OPEN_EVENTS_MAX
        });
        let mut open = open.take_while(|(_, event)| {
            is_destructive || event.call == 0 && event.time_ms + SPAN_MS > stamp.time_ms
        });
        let found =
            open.find(|(_, event)| (event.kind, event.call) == (kind, call) && event.caller == stamp.caller);
        let position = found.map(|(position, _)| position).unwrap_or_else(|| {
            if self.events.len() == ENTRIES_MAX {
                // Frequent writes must not hide a destructive call.
                self.events.remove(self.events.iter().position(|event| event.call == 0).unwrap_or(0));
            }
            let caller = stamp.caller.clone();
            self.events.push_back(Event {
                time_ms: stamp.time_ms,
                caller,
                kind,
                records: 0,
                call,
                before: index - 1,
                last_ms: stamp.time_ms,
            });
            self.events.len() - 1
        });
        debug_assert!(self.events.len() <= ENTRIES_MAX, "one eviction makes room for one event");
        &mut self.events[position]
    }

    /// Stores a cut, and ends the last moment. Returns the time that selects the cut, or
    /// an earlier moment if no millisecond is left for it.
    pub fn add_moment(&mut self, time_ms: u64, states: Vec<(LogIndex, KeySet)>, stamp: &Stamp) -> u64 {
        // The caller may hand out the returned time, so no later write may change the state that it
        // selects.
        self.open_until_ms = 0;
        let mut moment = Moment { time_ms, states, schema_hash: stamp.schema_hash };
        // The cuts of several routers arrive in any order. Their log indexes decide, not their clocks.
        let position = self.moments.partition_point(|other| other.position() <= moment.position());
        let previous = position.checked_sub(1).map(|previous| &self.moments[previous]);
        let previous_ms = previous.map_or(0, |previous| previous.time_ms);
        moment.time_ms = moment.time_ms.max(previous_ms + 1);
        // Stored moments keep their times, because callers may have them. So a cut is dropped if it adds no
        // state, or if its time is not before that of the next one.
        if previous.is_some_and(|previous| previous.states == moment.states)
            || self.moments.get(position).is_some_and(|next| next.time_ms <= moment.time_ms)
        {
            return previous_ms;
        }
        if !stamp.schema.is_empty() {
            self.schemas.insert(stamp.schema_hash, stamp.schema.clone());
        }
        let time_ms = moment.time_ms;
        let moments_max = ENTRIES_MAX.min(STATES_MAX / moment.states.len().max(1));
        self.moments.insert(position, moment);
        debug_assert!(
            self.moments
                .range(position.saturating_sub(1)..)
                .take(3)
                .is_sorted_by(|a, b| a.time_ms < b.time_ms),
            "a later state has a later time"
        );
        while self.moments.len() > moments_max {
            // Without a moment, the times up to the next one round down to the previous one.
            let gap = |n: &usize| self.moments[n + 1].time_ms - self.moments[n - 1].time_ms;
            // The oldest moment keeps the length of the history. The newest eighth keeps undos exact.
            self.moments.remove((1..self.moments.len() / 8 * 7).min_by_key(gap).unwrap_or(0));
        }
        time_ms
    }

    fn remove_older_than(&mut self, time_ms: u64, removes_all: bool) {
        let moments = self.moments.len();
        // `start_at` looks two spans back, so the events stay that much longer than the moments.
        while self.events.front().is_some_and(|event| removes_all || event.last_ms + 2 * SPAN_MS < time_ms)
            && (removes_all || self.events.len() > 1)
        {
            self.events.pop_front();
        }
        // A time rounds down, so the last older moment stays.
        while self.moments.get(1).is_some_and(|next| next.time_ms <= time_ms)
            || removes_all && !self.moments.is_empty()
        {
            self.moments.pop_front();
        }
        // The search for unused schemas reads all moments, so most writes must skip it.
        if self.schemas.len() > 1 && (self.moments.len() < moments || self.schema_bytes() > SCHEMA_BYTES_MAX)
            || removes_all
        {
            loop {
                self.schemas.retain(|hash, _| self.moments.iter().any(|moment| moment.schema_hash == *hash));
                if self.schemas.len() <= 1 || self.schema_bytes() <= SCHEMA_BYTES_MAX {
                    break;
                }
                // A moment is unreadable without its schema, so the history gets shorter instead.
                assert!(!self.moments.is_empty(), "each remaining schema belongs to a moment");
                let oldest = self.moments.front().map(|moment| moment.schema_hash);
                while self.moments.pop_front_if(|moment| Some(moment.schema_hash) == oldest).is_some() {}
            }
        }
    }

    fn schema_bytes(&self) -> usize {
        self.schemas.values().map(Bytes::len).sum()
    }

    /// Returns a log index at or before the state of each moment from `time_ms` on.
    pub fn start_at(&self, time_ms: u64) -> LogIndex {
        // A cut follows a write within two spans.
        let time_ms = time_ms.saturating_sub(2 * SPAN_MS);
        if self.last_write_ms <= time_ms {
            return self.last_change();
        }
        // A dropped event only lowers the result, which keeps more rows than necessary.
        self.events.iter().rfind(|event| event.time_ms <= time_ms).map_or(0, |event| event.before)
    }

    /// Iterates over the moments that partitions with these starts of their histories can read, oldest
    /// first, each with its encoded schema.
    pub fn readable_moments<'a>(
        &'a self,
        starts: &'a [LogIndex],
    ) -> impl DoubleEndedIterator<Item = (&'a Moment, &'a Bytes)> {
        // The history has no gaps: a time in a gap would round down to a much older state.
        let first =
            self.moments.iter().rposition(|moment| !moment.is_readable(starts)).map_or(0, |last| last + 1);
        self.moments
            .range(first..)
            .filter_map(|moment| Some((moment, self.schemas.get(&moment.schema_hash)?)))
    }

    /// Whether a further write could still change the moment with this time.
    pub fn is_open(&self, time_ms: u64, now_ms: u64) -> bool {
        self.moments.back().is_some_and(|last| last.time_ms == time_ms) && self.open_until_ms > now_ms
    }

    /// Returns the time of the moment before a destructive call to the only partition.
    pub fn moment_before(&self, call: u64) -> Option<u64> {
        Some(self.events.iter().find(|event| event.call == call)?.time_ms - 1)
    }
}

#[cfg(test)]
mod tests;
