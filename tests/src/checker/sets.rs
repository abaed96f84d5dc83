//! Checks answers over the whole collection: acknowledged ⊆ returned ⊆ possibly written, and no key twice.
//!
//! The check covers scans, exact searches for all keys, aggregations by key and counts. It treats each key
//! separately: an answer shows each key at some moment of the answer's interval, not all keys at the same
//! moment.
//!
//! - A key **must** be in the answer if an earlier operation proves that it existed (an acknowledged write or
//!   a read), and no delete can have removed it since.
//! - A key **must not** be in the answer if no write can have created it yet, or if an earlier operation
//!   proves that it was absent and no upsert can have created it since. Patches and updates do not create
//!   records.
//! - In all other cases both results are legal.
//! - A count must be between the number of keys that must exist and the number of keys that may exist.
//!
//! The check is sound for any timing. A write of unknown outcome counts as possible forever, until a read
//! proves that it has taken effect.

use std::collections::{BTreeMap, BTreeSet};

use crate::checker::{answer_interval, format_operations, interval};
use crate::history::{FIRST_GROUP_KEY, Key, NEVER, Operation, OperationKind, Outcome, SetAnswer, SetResult};

/// Checks every answer over the whole collection against the operations of each key.
///
/// # Errors
/// Returns the first answer that misses a key, contains an impossible or duplicate key, or has a wrong count.
pub fn check(answers: &[SetAnswer], keys: &BTreeMap<Key, Vec<Operation>>) -> Result<(), String> {
    let records = keys.range(..FIRST_GROUP_KEY);
    let lifetimes: BTreeMap<Key, KeyLifetime> =
        records.map(|(key, ops)| (*key, KeyLifetime::from_operations(ops))).collect();
    for answer in answers {
        match &answer.seen {
            SetResult::Scan(returned) | SetResult::Search(returned) | SetResult::Groups(returned) => {
                check_keys(answer, returned, &lifetimes)?
            }
            SetResult::Count(count) => check_count(answer, *count, &lifetimes)?,
        }
    }
    Ok(())
}

fn check_keys(
    answer: &SetAnswer,
    returned: &[Key],
    lifetimes: &BTreeMap<Key, KeyLifetime>,
) -> Result<(), String> {
    let mut distinct = BTreeSet::new();
    if let Some(duplicate) = returned.iter().find(|key| !distinct.insert(**key)) {
        return Err(format!("returned twice: key {duplicate} in the {answer}"));
    }
    let (begin, end) = answer_interval(answer);
    for (key, lifetime) in lifetimes {
        match (lifetime.presence_between(begin, end), distinct.contains(key)) {
            (Presence::Certain(witness), false) => {
                let evidence = format_operations([witness]);
                return Err(format!(
                    "an acknowledged record is missing: key {key} in the {answer}:{evidence}"
                ));
            }
            (Presence::Impossible(witness), true) => {
                let evidence = format_operations(witness);
                return Err(format!("a record that cannot be there: key {key} in the {answer}:{evidence}"));
            }
            _ => {}
        }
    }
    match distinct.iter().find(|key| !lifetimes.contains_key(key)) {
        Some(key) => Err(format!("a record that cannot be there: no client wrote key {key}: {answer}")),
        None => Ok(()),
    }
}

fn check_count(answer: &SetAnswer, count: u64, lifetimes: &BTreeMap<Key, KeyLifetime>) -> Result<(), String> {
    let (begin, end) = answer_interval(answer);
    let mut at_least = 0;
    let mut at_most = 0;
    for lifetime in lifetimes.values() {
        match lifetime.presence_between(begin, end) {
            Presence::Certain(_) => (at_least, at_most) = (at_least + 1, at_most + 1),
            Presence::Possible => at_most += 1,
            Presence::Impossible(_) => {}
        }
    }
    if (at_least..=at_most).contains(&count) {
        return Ok(());
    }
    Err(format!("a wrong count: {at_least} to {at_most} records can be there: {answer}"))
}

/// Whether a record exists, with the operation that proves it.
enum Presence<'a> {
    /// The record exists.
    Certain(&'a Operation),
    /// The record may exist.
    Possible,
    /// The record does not exist. Without an operation, no client can have written it yet.
    Impossible(Option<&'a Operation>),
}

/// The interval that contains the moment of an event.
#[derive(Clone, Copy)]
struct Interval {
    begin: u64,
    end: u64,
}

/// The known history of a key: when it certainly existed or was absent, and the writes that may have changed
/// this.
struct KeyLifetime<'a> {
    present: Observations<'a>,
    absent: Observations<'a>,
    upserts: Vec<Interval>,
    deletes: Vec<Interval>,
}

impl<'a> KeyLifetime<'a> {
    fn from_operations(operations: &'a [Operation]) -> KeyLifetime<'a> {
        let first_seen = first_seen(operations);
        let mut present = vec![];
        let mut absent = vec![];
        let mut upserts = vec![];
        let mut deletes = vec![];
        for operation in operations.iter().filter(|o| o.outcome != Outcome::Failed) {
            let (begin, end) = interval(operation);
            let is_done = operation.outcome == Outcome::Done;
            if let Some(value) = operation.kind.written_value().filter(|_| operation.kind.can_create()) {
                let seen = first_seen.get(&value).copied().unwrap_or(NEVER);
                upserts.push(Interval { begin, end: end.min(seen) });
            }
            if matches!(operation.kind, OperationKind::Delete { .. } | OperationKind::Expire(_)) {
                deletes.push(Interval { begin, end });
            }
            if is_done {
                let observations = if operation.kind.record_exists() { &mut present } else { &mut absent };
                observations.push((Interval { begin, end }, operation));
            }
        }
        KeyLifetime { present: Observations::of(present), absent: Observations::of(absent), upserts, deletes }
    }

    /// Returns whether the key exists at some moment of the interval.
    fn presence_between(&self, begin: u64, end: u64) -> Presence<'a> {
        let has_changed_since = |fact: Interval, writes: &[Interval]| {
            writes.iter().any(|w| w.end >= fact.begin && w.begin <= end)
        };
        if let Some((fact, witness)) = self.present.newest_before(begin)
            && !has_changed_since(fact, &self.deletes)
        {
            return Presence::Certain(witness);
        }
        if !self.upserts.iter().any(|upsert| upsert.begin <= end) {
            return Presence::Impossible(None);
        }
        match self.absent.newest_before(begin) {
            Some((fact, witness)) if !has_changed_since(fact, &self.upserts) => {
                Presence::Impossible(Some(witness))
            }
            _ => Presence::Possible,
        }
    }
}

/// Returns the earliest time at which each value was certainly written. A write of unknown outcome took
/// effect no later than that.
fn first_seen(operations: &[Operation]) -> BTreeMap<u64, u64> {
    let mut first = BTreeMap::new();
    for operation in operations.iter().filter(|o| o.outcome == Outcome::Done) {
        for value in operation.kind.read_value().into_iter().chain(operation.base) {
            let seen = first.entry(value).or_insert(NEVER);
            *seen = operation.returned.min(*seen);
        }
    }
    first
}

/// Observations of one kind, sorted by end. Each entry contains the observation with the latest begin so far,
/// because that one excludes most.
struct Observations<'a>(Vec<(u64, Interval, &'a Operation)>);

impl<'a> Observations<'a> {
    fn of(mut observations: Vec<(Interval, &'a Operation)>) -> Observations<'a> {
        observations.sort_by_key(|(fact, _)| fact.end);
        let mut newest: Option<(Interval, &Operation)> = None;
        let latest = observations.into_iter().map(|(fact, operation)| {
            let best = newest.filter(|(best, _)| best.begin >= fact.begin).unwrap_or((fact, operation));
            newest = Some(best);
            (fact.end, best.0, best.1)
        });
        Observations(latest.collect())
    }

    fn newest_before(&self, time: u64) -> Option<(Interval, &'a Operation)> {
        let before = self.0.partition_point(|(end, ..)| *end < time);
        let (_, fact, operation) = self.0.get(before.checked_sub(1)?)?;
        Some((*fact, operation))
    }
}
