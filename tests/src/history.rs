//! The requests that clients sent and the answers that they received, with times. The checkers use only this
//! data.
//!
//! A **call** is one request of one client. It becomes one **operation** for each key that it touches,
//! because keys are independent registers. Every write has a unique value, so a value read identifies the
//! write that created it. A patch replaces only the value; the **base** of a record is the value of the
//! upsert below its patches. The outcome of a call is done, failed or unknown. A write with unknown outcome
//! may take effect at any later time, or never, so its interval does not end.
//!
//! Times are microseconds of one monotonic clock, taken before the client sends the request and after it has
//! read the answer. Operations with touching intervals count as concurrent.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A key of the test.
pub type Key = u64;
/// Keys from here on represent groups of records that are replaced at once. No single record has such a key.
pub const FIRST_GROUP_KEY: Key = 1 << 40;
/// The value of a key; `None` if the record does not exist.
pub type Value = Option<u64>;

/// Return time of an operation with unknown outcome.
pub const NEVER: u64 = u64::MAX;

/// The outcome of a call, as far as the client can know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The server acknowledged it.
    Done,
    /// The server refused it, and it has no effect.
    Failed,
    /// It may take effect now, later or never.
    Unknown,
}

/// The freshness that a read requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The read returns every write acknowledged before the call.
    Linearizable,
    /// The read returns every write acknowledged this long before the call.
    Bounded(Duration),
    /// The read may return any older state.
    Any,
    /// The read may be stale, but not older than the commit tokens of this client.
    Session,
}

/// The condition that a conditional write sets for its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Precondition {
    /// The record does not exist.
    Absent,
    /// The record exists.
    Present,
    /// The record has the version that the write of this value created.
    Value(u64),
}

impl Precondition {
    /// Returns whether the condition holds for a key with this value.
    pub fn holds(self, value: Value) -> bool {
        match self {
            Precondition::Absent => value.is_none(),
            Precondition::Present => value.is_some(),
            Precondition::Value(wanted) => value == Some(wanted),
        }
    }
}

/// The kind of an operation, with its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    /// An upsert of this value.
    Upsert(u64),
    /// An upsert of this value. Its condition held.
    UpsertIf(u64, Precondition),
    /// A patch to this value. Its condition held, and all other fields of the record stay as they were.
    Patch(u64, Precondition),
    /// A conditional write that changed nothing because its condition did not hold.
    ConditionFailed {
        /// The condition that did not hold.
        expect: Precondition,
        /// Whether the record existed.
        existed: bool,
    },
    /// A delete of a record that may be missing.
    Delete {
        /// Whether the record existed, if the answer shows it.
        existed: Option<bool>,
    },
    /// The expiry of the record that the upsert of this value created, patched or not. The server does not
    /// notify any client.
    Expire(u64),
    /// A read that returned this value.
    Read(Value, Freshness),
}

impl OperationKind {
    /// Returns the value that the operation writes if it takes effect.
    pub fn written_value(self) -> Value {
        match self {
            OperationKind::Upsert(value)
            | OperationKind::UpsertIf(value, _)
            | OperationKind::Patch(value, _) => Some(value),
            OperationKind::ConditionFailed { .. }
            | OperationKind::Delete { .. }
            | OperationKind::Expire(_)
            | OperationKind::Read(..) => None,
        }
    }

    /// Returns the value that a read returned. `None` for a missing record, and for writes.
    pub fn read_value(self) -> Value {
        match self {
            OperationKind::Read(value, _) => value,
            _ => None,
        }
    }

    /// Returns whether the operation changes its key if it takes effect.
    pub fn is_write(self) -> bool {
        self.written_value().is_some()
            || matches!(self, OperationKind::Delete { .. } | OperationKind::Expire(_))
    }

    /// Returns whether the operation can create a record that did not exist.
    pub fn can_create(self) -> bool {
        matches!(self, OperationKind::Upsert(_) | OperationKind::UpsertIf(_, Precondition::Absent))
    }

    /// Returns whether the record exists when the operation takes effect. For writes: after the write.
    pub fn record_exists(self) -> bool {
        match self {
            OperationKind::Upsert(_) | OperationKind::UpsertIf(..) | OperationKind::Patch(..) => true,
            OperationKind::ConditionFailed { existed, .. } => existed,
            OperationKind::Delete { .. } | OperationKind::Expire(_) => false,
            OperationKind::Read(value, _) => value.is_some(),
        }
    }
}

/// A position in a partition's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Id of the partition.
    pub partition: u64,
    /// The log index.
    pub index: u64,
}

/// The effect of one call on one key.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// The id of the client.
    pub client: u64,
    /// The key that the call read or changed.
    pub key: Key,
    /// The kind of operation and its result.
    pub kind: OperationKind,
    /// The outcome, as far as the client can know.
    pub outcome: Outcome,
    /// Time before the request was sent.
    pub invoked: u64,
    /// Time after the answer was read; [`NEVER`] if the outcome is unknown.
    pub returned: u64,
    /// The log position of an acknowledged write, or the log position at which a read was answered. Known
    /// only if a single partition answered the call.
    pub position: Option<Position>,
    /// The version of the record that was read, or that a refused write found. A version is the log index of
    /// the record's last write.
    pub version: Option<u64>,
    /// For a read: the value of the upsert that created the record, patched or not.
    pub base: Option<u64>,
}

/// One request and its outcome.
#[derive(Clone, Debug)]
pub struct Call {
    /// The id of the client.
    pub client: u64,
    /// The verb, one of [`crate::load::VERBS`].
    pub verb: &'static str,
    /// Time before the request was sent.
    pub invoked: u64,
    /// Time after the answer or the error was read.
    pub returned: u64,
    /// The outcome, as far as the client can know.
    pub outcome: Outcome,
    /// For a read: the requested freshness.
    pub freshness: Option<Freshness>,
    /// The commit tokens that the request contained.
    pub tokens: Vec<Position>,
    /// The log positions that the answer contained.
    pub coverage: Vec<Position>,
    /// The error, if the call was not acknowledged.
    pub error: Option<String>,
}

/// The result of a call that covers the whole collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetResult {
    /// The keys that a scan through all pages returned.
    Scan(Vec<Key>),
    /// The keys that an exact search returned. Its limit was the number of keys.
    Search(Vec<Key>),
    /// The keys that an aggregation by key returned. Each key occurs as often as it was counted.
    Groups(Vec<Key>),
    /// The result of a count of all records.
    Count(u64),
}

/// One answer that covers the whole collection.
#[derive(Clone, Debug)]
pub struct SetAnswer {
    /// The id of the client.
    pub client: u64,
    /// Time before the request was sent. For a scan: before its first page.
    pub invoked: u64,
    /// Time after the answer was read. For a scan: after its last page.
    pub returned: u64,
    /// The requested freshness.
    pub freshness: Freshness,
    /// The keys or the count in the answer.
    pub seen: SetResult,
}

/// Everything that the clients of one test observed.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Requests, in the order in which they ended.
    pub calls: Vec<Call>,
    /// The effects of the requests on single keys.
    pub operations: Vec<Operation>,
    /// Complete answers that cover the whole collection.
    pub sets: Vec<SetAnswer>,
    /// Answers that are invalid on their own, such as a record that mixes two writes, or a key that was not
    /// requested.
    pub invalid_answers: Vec<String>,
    /// Keys in slots that moved. Their log indexes belong to the logs of several partitions.
    pub moved_keys: BTreeSet<Key>,
}

impl History {
    /// Returns the operations of each key, sorted by time of invocation.
    pub fn by_key(&self) -> BTreeMap<Key, Vec<Operation>> {
        let mut keys: BTreeMap<Key, Vec<Operation>> = BTreeMap::new();
        for operation in &self.operations {
            keys.entry(operation.key).or_default().push(*operation);
        }
        keys.values_mut().for_each(|operations| operations.sort_by_key(|o| (o.invoked, o.returned)));
        keys
    }

    /// Returns the calls that were not acknowledged.
    pub fn failures(&self) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(|call| call.outcome != Outcome::Done)
    }

    /// Returns the number of acknowledged calls.
    pub fn acknowledged(&self) -> usize {
        self.calls.len() - self.failures().count()
    }

    /// Returns the number of acknowledged calls per verb. `refused` counts the failed conditions.
    pub fn verbs(&self) -> BTreeMap<&'static str, u64> {
        let mut verbs = BTreeMap::new();
        let done = self.calls.iter().filter(|call| call.outcome == Outcome::Done).map(|call| call.verb);
        let is_refused = |o: &&Operation| {
            o.outcome == Outcome::Done && matches!(o.kind, OperationKind::ConditionFailed { .. })
        };
        let refused = self.operations.iter().filter(is_refused).map(|_| "refused");
        done.chain(refused).for_each(|verb| *verbs.entry(verb).or_default() += 1);
        verbs
    }

    /// Returns the longest time without an acknowledged call that passes the filter, and the start of that
    /// time.
    pub fn longest_gap(&self, passes: impl Fn(&Call) -> bool) -> (Duration, u64) {
        let done = self.calls.iter().filter(|call| call.outcome == Outcome::Done && passes(call));
        let mut ends: Vec<u64> = done.map(|call| call.returned).collect();
        ends.sort_unstable();
        let gaps = ends.windows(2).map(|pair| (pair[1] - pair[0], pair[0]));
        let (micros, since) = gaps.max().unwrap_or_default();
        (Duration::from_micros(micros), since)
    }

    /// Appends a history that used the same clock.
    pub fn extend(&mut self, other: History) {
        self.calls.extend(other.calls);
        self.operations.extend(other.operations);
        self.sets.extend(other.sets);
        self.invalid_answers.extend(other.invalid_answers);
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { client, verb, invoked, returned, outcome, .. } = self;
        write!(f, "{verb} of client {client} at {} to {}: {outcome:?}", Time(*invoked), Time(*returned))?;
        self.error.iter().try_for_each(|error| write!(f, ": {error}"))
    }
}

impl fmt::Display for SetAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SetAnswer { client, invoked, returned, freshness, seen } = self;
        let (verb, count) = match seen {
            SetResult::Scan(keys) => ("scan", keys.len() as u64),
            SetResult::Search(keys) => ("search", keys.len() as u64),
            SetResult::Groups(keys) => ("aggregation", keys.len() as u64),
            SetResult::Count(count) => ("count", *count),
        };
        let from = Time(*invoked);
        let to = Time(*returned);
        write!(f, "{verb} of client {client} at {from} to {to} ({freshness:?}): {count} keys")
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { client, key, kind, outcome, invoked, returned, .. } = self;
        write!(f, "{} to {} client {client} key {key}: ", Time(*invoked), Time(*returned))?;
        match kind {
            OperationKind::Upsert(value) => write!(f, "upsert {value:x}")?,
            OperationKind::UpsertIf(value, expect) => write!(f, "upsert {value:x} if {expect}")?,
            OperationKind::Patch(value, expect) => write!(f, "patch {value:x} if {expect}")?,
            OperationKind::ConditionFailed { expect, existed: true } => {
                write!(f, "refused, record existed: if {expect}")?
            }
            OperationKind::ConditionFailed { expect, existed: false } => {
                write!(f, "refused, record was absent: if {expect}")?
            }
            OperationKind::Delete { existed: None } => write!(f, "delete")?,
            OperationKind::Delete { existed: Some(true) } => write!(f, "delete of an existing record")?,
            OperationKind::Delete { existed: Some(false) } => write!(f, "delete of an absent record")?,
            OperationKind::Expire(value) => write!(f, "expiry of {value:x}")?,
            OperationKind::Read(Some(value), fresh) => write!(f, "read {value:x} ({fresh:?})")?,
            OperationKind::Read(None, fresh) => write!(f, "read no record ({fresh:?})")?,
        }
        if let Some(Position { partition, index }) = self.position {
            write!(f, " @{partition}:{index}")?;
        }
        self.version.iter().try_for_each(|version| write!(f, " version {version}"))?;
        let base = self.base.filter(|base| kind.read_value() != Some(*base));
        base.iter().try_for_each(|base| write!(f, " base {base:x}"))?;
        if *outcome == Outcome::Done { Ok(()) } else { write!(f, " [{outcome:?}]") }
    }
}

impl fmt::Display for Precondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Precondition::Absent => f.write_str("absent"),
            Precondition::Present => f.write_str("present"),
            Precondition::Value(value) => write!(f, "value is {value:x}"),
        }
    }
}

/// Formats a time in seconds.
struct Time(u64);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            NEVER => f.write_str("?"),
            micros => write!(f, "{}.{:06}", micros / 1_000_000, micros % 1_000_000),
        }
    }
}

/// Collects the history of all clients.
#[derive(Debug)]
pub struct Recorder {
    begin: Instant,
    clients: AtomicU64,
    history: Mutex<History>,
}

impl Default for Recorder {
    fn default() -> Recorder {
        Recorder { begin: Instant::now(), clients: AtomicU64::new(0), history: Mutex::default() }
    }
}

impl Recorder {
    /// Returns the time since the start, in microseconds.
    pub fn now(&self) -> u64 {
        u64::try_from(self.begin.elapsed().as_micros()).unwrap_or(NEVER - 1)
    }

    /// Returns a client id that this recorder has not returned before.
    pub fn next_client_id(&self) -> u64 {
        self.clients.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Calls `change` with the locked history.
    pub fn update<T>(&self, change: impl FnOnce(&mut History) -> T) -> T {
        change(&mut self.history.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a copy of the history so far.
    pub fn history(&self) -> History {
        self.update(|history| history.clone())
    }
}
