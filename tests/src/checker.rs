//! Consistency checkers for a [`History`]. Each checker verifies one guarantee and reports the operations
//! that violate it.
//!
//! - [`durable`]: every value read was written, no acknowledged write is lost, and no deleted record comes
//!   back.
//! - [`indexes`]: a read returns exactly the state at the log index that it names. The index of a
//!   linearizable read is not below any write acknowledged earlier, and the index of a read with commit
//!   tokens is not below the tokens. A client that passes on its tokens therefore has monotonic reads.
//! - [`sets`]: scans, exact searches, aggregations and counts over the whole collection contain every record
//!   that certainly exists, no record that cannot exist, and no key twice.
//! - [`sessions`]: session guarantees per key, checked by value. These also hold when keys move between
//!   partitions.
//! - [`linear`]: the operations of each key are linearizable, including conditional writes.
//! - [`cuts`]: a restored backup contains the state of one instant. It needs more than the history, so
//!   [`check`] omits it.
//!
//! Linearizability implies most of the other guarantees. The other checkers run first because they report the
//! cause in one line. The checkers are sound: they accept every history of a correct system, whatever its
//! timing. They cannot detect a lost write of unknown outcome that no client read.

pub mod cuts;
pub mod durable;
pub mod indexes;
pub mod linear;
pub mod sessions;
pub mod sets;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::history::{
    Freshness, History, Key, NEVER, Operation, OperationKind, Outcome, Precondition, SetAnswer,
};

/// Statistics of a history that passed all checks.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckSummary {
    /// Number of keys with at least one operation.
    pub keys: usize,
    /// Number of acknowledged calls.
    pub acknowledged: usize,
    /// Number of calls with a failed or unknown outcome.
    pub unacknowledged: usize,
    /// Number of operations on single keys.
    pub operations: usize,
}

impl fmt::Display for CheckSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CheckSummary { keys, acknowledged, unacknowledged, operations } = self;
        write!(
            f,
            "{acknowledged} calls acknowledged, {unacknowledged} not; {operations} operations on {keys} keys"
        )
    }
}

/// Runs all checkers.
///
/// # Errors
/// Returns the first violation and the operations that show it.
pub fn check(history: &History) -> Result<CheckSummary, String> {
    if let Some(answer) = history.invalid_answers.first() {
        return Err(format!("{answer} ({} invalid answers)", history.invalid_answers.len()));
    }
    indexes::check_calls(history)?;
    let mut keys = history.by_key();
    drop_positions_of_moved_keys(history, &mut keys);
    for operations in keys.values() {
        durable::check(operations)?;
        indexes::check_key(operations)?;
        sessions::check(operations)?;
    }
    sets::check(&history.sets, &keys)?;
    for operations in keys.values() {
        linear::check(operations)?;
    }
    Ok(CheckSummary {
        keys: keys.len(),
        acknowledged: history.acknowledged(),
        unacknowledged: history.failures().count(),
        operations: history.operations.len(),
    })
}

/// Ignores versions and log positions that are ambiguous because keys moved between partitions.
///
/// A version is a log index of one partition. After a key has moved, the same number may be the version of
/// another record. Conditions on a version therefore only count as conditions on the existence of a record.
///
/// The router may have split a call during a move, and one partition may have received both parts. The log
/// index in the answer then covers both parts, so it is not the position of any single key.
fn drop_positions_of_moved_keys(history: &History, keys: &mut BTreeMap<Key, Vec<Operation>>) {
    let moved = history.operations.iter().filter(|operation| history.moved_keys.contains(&operation.key));
    let split_calls: BTreeSet<(u64, u64)> = moved.map(|o| (o.client, o.invoked)).collect();
    for (key, operations) in keys {
        let partitions: BTreeSet<u64> =
            operations.iter().filter_map(|operation| Some(operation.position?.partition)).collect();
        if partitions.len() > 1 || history.moved_keys.contains(key) {
            weaken_version_conditions(operations);
        }
        for operation in operations.iter_mut().filter(|o| split_calls.contains(&(o.client, o.invoked))) {
            operation.position = None;
        }
    }
}

fn weaken_version_conditions(operations: &mut [Operation]) {
    for operation in operations {
        match &mut operation.kind {
            OperationKind::UpsertIf(_, expect @ Precondition::Value(_))
            | OperationKind::Patch(_, expect @ Precondition::Value(_)) => {
                *expect = Precondition::Present;
            }
            OperationKind::ConditionFailed { expect: expect @ Precondition::Value(_), existed } => {
                *expect = if *existed { Precondition::Absent } else { Precondition::Present };
            }
            _ => {}
        }
    }
}

/// Returns the interval in which an operation takes effect. For a read that may be stale, the interval begins
/// earlier.
fn interval(operation: &Operation) -> (u64, u64) {
    let begin = match operation.kind {
        OperationKind::Read(_, freshness) => earliest_read_time(operation.invoked, freshness),
        _ => operation.invoked,
    };
    (begin, if operation.outcome == Outcome::Unknown { NEVER } else { operation.returned })
}

/// Returns whether an operation may have removed the record that `write` created, or a later version of it. A
/// record cannot expire after `write` if its upsert finished before `write` began, unless `write` is a patch
/// of that record.
fn may_remove(operation: &Operation, write: &Operation, writes: &BTreeMap<u64, &Operation>) -> bool {
    match operation.kind {
        OperationKind::Delete { .. } => true,
        OperationKind::Expire(value) => {
            let is_before = writes.get(&value).is_some_and(|expired| interval(expired).1 < write.invoked);
            !is_before || matches!(write.kind, OperationKind::Patch(..))
        }
        _ => false,
    }
}

/// Returns the interval in which an answer over the whole collection observed each key.
fn answer_interval(answer: &SetAnswer) -> (u64, u64) {
    (earliest_read_time(answer.invoked, answer.freshness), answer.returned)
}

/// Returns the earliest time from which a read at `invoked` may return the state.
fn earliest_read_time(invoked: u64, freshness: Freshness) -> u64 {
    match freshness {
        Freshness::Linearizable => invoked,
        Freshness::Any | Freshness::Session => 0,
        Freshness::Bounded(lag) => invoked.saturating_sub(u64::try_from(lag.as_micros()).unwrap_or(NEVER)),
    }
}

/// Formats the operations of one key, one per line.
fn format_operations<'a>(operations: impl IntoIterator<Item = &'a Operation>) -> String {
    operations.into_iter().map(|operation| format!("\n  {operation}")).collect()
}
