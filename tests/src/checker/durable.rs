//! Checks that no acknowledged write is lost, no deleted record comes back, and every value read was written.
//!
//! These are necessary conditions with simple evidence: the read, the write of the value that it returned,
//! and an acknowledged write that certainly happened between the two, or that should be visible and is not.

use std::collections::BTreeMap;

use crate::checker::{format_operations, interval, may_remove};
use crate::history::{Operation, OperationKind, Outcome};

/// Checks the reads of one key.
///
/// # Errors
/// Returns the first impossible read and the operations that prove it.
pub fn check(operations: &[Operation]) -> Result<(), String> {
    let writes: Vec<&Operation> = operations.iter().filter(|o| is_effective_write(o)).collect();
    let by_value: BTreeMap<u64, &Operation> =
        writes.iter().filter_map(|w| Some((written_value(w)?, *w))).collect();
    for read in operations {
        match (read.kind, read.outcome) {
            (OperationKind::Read(Some(value), _), Outcome::Done) => {
                check_value(read, value, &by_value, &writes)?;
                check_base(read, value, &by_value, &writes)?;
            }
            (OperationKind::Read(None, _), Outcome::Done) => check_absence(read, &by_value, &writes)?,
            _ => {}
        }
    }
    Ok(())
}

fn is_effective_write(operation: &Operation) -> bool {
    operation.kind.is_write() && operation.outcome != Outcome::Failed
}

fn written_value(operation: &Operation) -> Option<u64> {
    operation.kind.written_value()
}

/// Checks a read that returned a value: the value was written, and no acknowledged write has certainly
/// replaced it.
fn check_value(
    read: &Operation,
    value: u64,
    by_value: &BTreeMap<u64, &Operation>,
    writes: &[&Operation],
) -> Result<(), String> {
    let (begin, end) = interval(read);
    let Some(&write) = by_value.get(&value) else {
        return Err(format!(
            "never written (or refused): key {} has {value:x}:{}",
            read.key,
            format_operations([read])
        ));
    };
    if write.invoked > end {
        return Err(format!(
            "read before it was written: key {}:{}",
            read.key,
            format_operations([read, write])
        ));
    }
    let Some(replacement) = certain_replacement(write, begin, writes, |_| true) else { return Ok(()) };
    let violation = match replacement.kind {
        OperationKind::Delete { .. } => "a deleted record came back",
        _ => "an acknowledged write is lost: an older value is read after it",
    };
    Err(format!("{violation}: key {}:{}", read.key, format_operations([write, replacement, read])))
}

/// Checks the base of a patched record: an upsert wrote it, and no later upsert or delete has certainly
/// replaced it. An unpatched record is its own base.
fn check_base(
    read: &Operation,
    value: u64,
    by_value: &BTreeMap<u64, &Operation>,
    writes: &[&Operation],
) -> Result<(), String> {
    let (Some(base), Some(&write)) = (read.base, by_value.get(&value)) else { return Ok(()) };
    let is_patch = |o: &Operation| matches!(o.kind, OperationKind::Patch(..));
    let base_write = by_value.get(&base).copied().filter(|base_write| !is_patch(base_write));
    let Some(base_write) = base_write.filter(|_| is_patch(write) != (base == value)) else {
        return Err(format!(
            "a record mixes two writes: key {}:{}",
            read.key,
            format_operations([write, read])
        ));
    };
    let Some(replacement) = certain_replacement(base_write, interval(read).0, writes, |o| !is_patch(o))
    else {
        return Ok(());
    };
    let violation = match replacement.kind {
        OperationKind::Delete { .. } => "a patch restored a deleted record",
        _ => "a patch restored data that an upsert had replaced",
    };
    Err(format!(
        "{violation}: key {}:{}",
        read.key,
        format_operations([base_write, replacement, write, read])
    ))
}

/// Returns the newest acknowledged write that passes the filter, certainly follows `write`, and returned
/// before the time `before`.
fn certain_replacement<'a>(
    write: &Operation,
    before: u64,
    writes: &[&'a Operation],
    passes: impl Fn(&Operation) -> bool,
) -> Option<&'a Operation> {
    let replaces = |other: &&Operation| {
        other.outcome == Outcome::Done && other.returned < before && interval(write).1 < other.invoked
    };
    writes.iter().copied().filter(|other| replaces(other) && passes(other)).max_by_key(|o| o.invoked)
}

/// Checks a read that returned no record: every earlier acknowledged upsert may have been deleted.
fn check_absence(
    read: &Operation,
    by_value: &BTreeMap<u64, &Operation>,
    writes: &[&Operation],
) -> Result<(), String> {
    let (begin, end) = interval(read);
    let may_remove = |write: &Operation| {
        let removes = |o: &&&Operation| may_remove(o, write, by_value);
        let overlaps = |o: &&Operation| interval(o).1 >= write.invoked && o.invoked <= end;
        writes.iter().filter(removes).any(overlaps)
    };
    let is_lost = |o: &&&Operation| {
        written_value(o).is_some() && o.outcome == Outcome::Done && o.returned < begin && !may_remove(o)
    };
    match writes.iter().find(is_lost) {
        Some(upsert) => Err(format!(
            "an acknowledged write is lost: no record is read, and no delete explains it: key {}:{}",
            read.key,
            format_operations([*upsert, read])
        )),
        None => Ok(()),
    }
}
