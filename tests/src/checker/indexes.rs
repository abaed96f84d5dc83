//! Checks that answers are consistent with the log indexes that they name.
//!
//! The log index orders the writes of one key in one partition, so this check does not depend on clocks. A
//! read that names index j must return the last write at or below j, on the leader and on every replica,
//! however stale. If a write was not acknowledged, its index is the version of a record that a read returned.
//! A write that was applied twice has two indexes.
//!
//! An index in an answer is committed. A later linearizable read must therefore not be below it, and a later
//! write must be above it.

use std::collections::BTreeMap;

use crate::checker::format_operations;
use crate::history::{Freshness, History, Operation, OperationKind, Outcome, Position};

/// Checks the log positions of every call: the log of a partition only grows, for all clients together.
///
/// # Errors
/// Returns the first read below one of its tokens, the first linearizable read below an index that was
/// acknowledged or returned earlier, or the first write that is not above all earlier indexes.
pub fn check_calls(history: &History) -> Result<(), String> {
    let mut by_partition: BTreeMap<u64, Vec<(u64, u64)>> = BTreeMap::new();
    for call in history.calls.iter().filter(|c| c.outcome == Outcome::Done) {
        for Position { partition, index } in &call.coverage {
            by_partition.entry(*partition).or_default().push((call.returned, *index));
        }
    }
    by_partition.values_mut().for_each(running_maximum);
    for call in history.calls.iter().filter(|c| c.outcome == Outcome::Done) {
        for position in &call.coverage {
            let token =
                call.tokens.iter().filter(|t| t.partition == position.partition).map(|t| t.index).max();
            if let Some(token) = token.filter(|token| *token > position.index) {
                return Err(format!("below its token {token}: answered at {position:?}: {call}"));
            }
            let observed = by_partition.get(&position.partition).map_or(&[][..], Vec::as_slice);
            let before = observed.partition_point(|(returned, _)| *returned < call.invoked);
            let newest = before.checked_sub(1).map_or(0, |last| observed[last].1);
            match call.freshness {
                Some(Freshness::Linearizable) if newest > position.index => {
                    return Err(format!(
                        "not linearizable: index {newest} was acknowledged or shown before, answered at {position:?}: \
                         {call}"
                    ));
                }
                None if newest >= position.index => {
                    return Err(format!(
                        "the log does not grow: index {newest} was acknowledged or shown before, written at {position:?}: \
                         {call}"
                    ));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Sorts the answers by time and replaces each index with the maximum so far.
fn running_maximum(observed: &mut Vec<(u64, u64)>) {
    observed.sort_unstable();
    let mut highest = 0;
    for (_, index) in observed {
        highest = highest.max(*index);
        *index = highest;
    }
}

/// Checks the reads of one key.
///
/// # Errors
/// Returns the first read that does not match its log index. Skips keys that were seen in two partitions,
/// because indexes of different logs cannot be compared.
pub fn check_key(operations: &[Operation]) -> Result<(), String> {
    let done = || operations.iter().filter(|o| o.outcome == Outcome::Done);
    let mut partitions: Vec<u64> = done().filter_map(|o| Some(o.position?.partition)).collect();
    partitions.dedup();
    let [_] = partitions[..] else { return Ok(()) };
    let value_indexes = log_indexes(operations)?;
    let is_write = |o: &&Operation| o.kind.is_write();
    let entries = done().filter(is_write).filter_map(|o| Some((o.position?.index, o)));
    let mut log: BTreeMap<u64, &Operation> = entries.collect();
    for write in operations.iter().filter(is_write) {
        if let Some(value) = write.kind.written_value()
            && let Some(index) = value_indexes.get(&value)
        {
            log.insert(*index, write);
        }
    }
    let is_complete = operations
        .iter()
        .filter(|o| {
            matches!(o.kind, OperationKind::Delete { .. } | OperationKind::Expire(_))
                && o.outcome != Outcome::Failed
        })
        .all(|o| o.outcome == Outcome::Done && o.position.is_some());
    for read in done() {
        let Some(position) = read.position else { continue };
        let index = match read.kind {
            OperationKind::Read(value, _) => value.and_then(|value| value_indexes.get(&value).copied()),
            // A refused write has observed the record, like a read.
            OperationKind::ConditionFailed { .. } => read.version,
            _ => continue,
        };
        let last = log.range(..=position.index).next_back();
        match (index, last) {
            (Some(index), _) if index > position.index => {
                return Err(format!(
                    "returns the record of index {index}, beyond the index of the answer: key {}:{}",
                    read.key,
                    format_operations([read])
                ));
            }
            (Some(index), Some((newer, write))) if *newer > index => {
                return Err(format!(
                    "returns the record of index {index} and misses {newer}: key {}:{}",
                    read.key,
                    format_operations([*write, read])
                ));
            }
            (None, Some((_, write)))
                if !read.kind.record_exists() && is_complete && write.kind.record_exists() =>
            {
                return Err(format!(
                    "misses a record: key {}:{}",
                    read.key,
                    format_operations([*write, read])
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the log index of each value, from its acknowledgement or from a read.
fn log_indexes(operations: &[Operation]) -> Result<BTreeMap<u64, u64>, String> {
    let mut indexes: BTreeMap<u64, u64> = BTreeMap::new();
    for operation in operations.iter().filter(|o| o.outcome == Outcome::Done) {
        let (value, index) = match operation.kind {
            // If the read names no partition, its version may be an index of another partition's log.
            OperationKind::Read(Some(value), _) => (value, operation.position.and(operation.version)),
            kind => match kind.written_value() {
                Some(value) => (value, operation.position.map(|position| position.index)),
                None => continue,
            },
        };
        let Some(index) = index else { continue };
        let first_index = *indexes.entry(value).or_insert(index);
        if first_index != index {
            let has_value = |o: &&Operation| o.kind.written_value().or(o.kind.read_value()) == Some(value);
            return Err(format!(
                "one write was applied at two log indexes, {first_index} and {index}: key {}:{}",
                operation.key,
                format_operations(operations.iter().filter(has_value).take(8))
            ));
        }
    }
    Ok(indexes)
}
