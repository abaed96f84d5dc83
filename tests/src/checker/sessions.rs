//! Checks session guarantees: a client that passes on its commit tokens reads its own writes, and its reads
//! never go back, whichever replica answers.
//!
//! This check compares values instead of log indexes, so it also works while keys move between partitions.
//! Each write that a client made or observed sets a lower bound for its later session reads of that key. A
//! value that was certainly written before the lower bound is too old. Concurrent writes may be in either
//! order.

use std::collections::BTreeMap;

use crate::checker::{format_operations, interval, may_remove};
use crate::history::{Freshness, Operation, OperationKind, Outcome};

/// Checks the session reads of one key.
///
/// # Errors
/// Returns the first read that is older than the state known to its client.
pub fn check(operations: &[Operation]) -> Result<(), String> {
    let writes: BTreeMap<u64, &Operation> =
        operations.iter().filter_map(|o| Some((o.kind.written_value()?, o))).collect();
    let mut writes_by_client: BTreeMap<u64, Vec<KnownWrite>> = BTreeMap::new();
    for operation in operations.iter().filter(|o| o.outcome == Outcome::Done) {
        let known_writes = writes_by_client.entry(operation.client).or_default();
        match operation.kind {
            OperationKind::Upsert(_)
            | OperationKind::UpsertIf(..)
            | OperationKind::Patch(..)
            | OperationKind::Delete { .. } => {
                known_writes.push(KnownWrite { write: operation, source: operation });
            }
            OperationKind::ConditionFailed { .. } | OperationKind::Expire(_) => {}
            OperationKind::Read(value, freshness) => {
                if freshness == Freshness::Session {
                    check_not_older(operation, known_writes, &writes, operations)?;
                }
                if matches!(freshness, Freshness::Session | Freshness::Linearizable) {
                    let write = value.and_then(|value| writes.get(&value).copied());
                    known_writes.extend(write.map(|write| KnownWrite { write, source: operation }));
                }
            }
        }
    }
    Ok(())
}

/// A write that a client knows, and the operation that revealed it: the write itself or a read.
struct KnownWrite<'a> {
    write: &'a Operation,
    source: &'a Operation,
}

/// Checks that a read does not return a value that was certainly written before one of the known writes.
fn check_not_older(
    read: &Operation,
    known_writes: &[KnownWrite],
    writes: &BTreeMap<u64, &Operation>,
    operations: &[Operation],
) -> Result<(), String> {
    let OperationKind::Read(value, _) = read.kind else { return Ok(()) };
    let returned_write = value.and_then(|value| writes.get(&value).copied());
    let may_be_deleted = |write: &Operation| {
        let is_delete = |o: &&Operation| may_remove(o, write, writes) && o.outcome != Outcome::Failed;
        let mut deletes = operations.iter().filter(is_delete);
        deletes.any(|o| interval(o).1 >= write.invoked && o.invoked <= read.returned)
    };
    let is_newer = |KnownWrite { write, .. }: &&KnownWrite| match (returned_write, write.kind) {
        (Some(returned_write), _) => interval(returned_write).1 < write.invoked,
        // A delete does not contradict a read that returns no record.
        (None, kind) => kind.record_exists() && value.is_none() && !may_be_deleted(write),
    };
    match known_writes.iter().find(is_newer) {
        Some(KnownWrite { write, source }) => Err(format!(
            "a session read goes back: key {}: client {} knew the first write through the second operation:{}",
            read.key,
            read.client,
            format_operations([*write, *source, read].into_iter().chain(returned_write))
        )),
        None => Ok(()),
    }
}
