//! Converts write requests and their results.

use flotilla_env::clock;
use flotilla_model::Violation;
use flotilla_model::limits::{BATCH_MAX, EXPIRES_AT_MS_MAX};
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::{check_max, check_ttl};
use flotilla_proto::checked_records::{CheckedRecords, record_work};
use flotilla_proto::convert::{
    edit_from_wire, filter_from_wire, key_to_wire, patch_from_wire, patch_options_from_wire,
    write_mode_from_wire,
};
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::shard::{self};
use flotilla_proto::v1::{self, WriteMode};

use super::read_request::keys_from_wire;
use crate::machine::RejectedRecord;
use crate::machine::command::{UpsertConditions, WriteCondition};
use crate::partition::{ComputedVectors, RecordBatch, WriteOperation, WriteResult};

/// A write, and the positions of its items in the original request.
pub(super) struct ConvertedWrite {
    pub write: WriteOperation,
    pub positions: Vec<u32>,
}

/// Returns the condition that a record must satisfy in this write mode.
fn condition(mode: WriteMode, record: &Record) -> WriteCondition {
    match (mode, record.version) {
        (WriteMode::Upsert, _) => WriteCondition::Any,
        (WriteMode::InsertOnly | WriteMode::Merge, _) | (WriteMode::IfVersion, 0) => WriteCondition::Absent,
        (WriteMode::UpdateOnly, _) => WriteCondition::Present,
        (WriteMode::IfVersion, version) => WriteCondition::Version(version),
    }
}

/// Sets the expiry time of records without one to `ttl_ms` from now; 0: they do not expire.
fn set_expiry(records: &mut [Record], ttl_ms: u64) -> Result<(), Violation> {
    check_ttl(ttl_ms)?;
    if ttl_ms > 0 {
        let expires_at_ms = clock::read().latest_ms.saturating_add(ttl_ms).min(EXPIRES_AT_MS_MAX);
        for record in records.iter_mut().filter(|record| record.expires_at_ms.is_none()) {
            record.expires_at_ms = Some(expires_at_ms);
        }
    }
    Ok(())
}

fn upsert(command: shard::Records, checked: Option<CheckedRecords>) -> Result<ConvertedWrite, Violation> {
    let shard::Records { records, mode, indexes: positions, ttl_ms, condition: filter } = command;
    let mode = write_mode_from_wire(mode)?;
    let mut batch = RecordBatch::from_wire(&records, checked)?;
    set_expiry(&mut batch.records, ttl_ms)?;
    let filter = filter.map(filter_from_wire).transpose()?;
    let mut conditions = None;
    if filter.is_some() || mode != WriteMode::Upsert {
        check_positions(&positions, records.len())?;
        let by_row = batch.records.iter().map(|record| condition(mode, record)).collect();
        conditions = Some(UpsertConditions { by_row, filter, ..UpsertConditions::default() });
    }
    Ok(ConvertedWrite { write: WriteOperation::Upsert(batch, conditions), positions })
}

fn patch(command: shard::Patches) -> Result<ConvertedWrite, Violation> {
    let shard::Patches { patches, indexes: positions, condition, change, mut text_hashes, is_fill } = command;
    let options = patch_options_from_wire(condition, change)?;
    check_max("patches", "patches", BATCH_MAX, patches.len())?;
    check_positions(&positions, patches.len())?;
    let patches = patches.into_iter().enumerate();
    let patches = patches.map(|(n, patch)| patch_from_wire(&format!("patches[{n}]"), patch));
    let hashes = positions.iter().enumerate().flat_map(|(n, position)| {
        let hashes = text_hashes.remove(position).unwrap_or_default().by_vector;
        hashes.into_iter().map(move |(name, hash)| ((n, name), hash))
    });
    let computed = ComputedVectors { text_hashes: hashes.collect(), is_fill };
    Ok(ConvertedWrite {
        write: WriteOperation::Patch(patches.collect::<Result<_, _>>()?, options, computed),
        positions,
    })
}

fn patch_matching(command: v1::PatchMatching) -> Result<WriteOperation, Violation> {
    let v1::PatchMatching { filter, set, unset } = command;
    let filter = filter.ok_or_else(|| Violation::new("matching.filter", "is missing"))?;
    Ok(WriteOperation::PatchMatching(filter_from_wire(filter)?, edit_from_wire("matching", set, unset)?))
}

/// Checks that there is one position for each of `items` items.
fn check_positions(positions: &[u32], items: usize) -> Result<(), Violation> {
    if positions.len() == items {
        return Ok(());
    }
    Err(Violation::new("indexes", format!("contains {} positions for {items} items", positions.len())))
}

/// Estimates the work to convert, check and encode a command.
pub(super) fn work(command: &Command) -> usize {
    match command {
        Command::Upsert(shard::Records { records, condition: None, .. }) => {
            records.iter().map(|record| record_work(record)).sum()
        }
        Command::Delete(_) | Command::Patch(shard::Patches { condition: None, change: None, .. }) => {
            command.encoded_len() * 10
        }
        // A filter must be compiled.
        _ => command.encoded_len() * 500,
    }
}

/// Converts the command of a write request.
pub(super) fn write_from_wire(
    command: Option<Command>,
    checked: Option<CheckedRecords>,
) -> Result<ConvertedWrite, Violation> {
    let write = match command {
        Some(Command::Upsert(command)) => return upsert(command, checked),
        Some(Command::Delete(list)) => WriteOperation::Delete(keys_from_wire(list.keys)?),
        Some(Command::DeleteFilter(filter)) => WriteOperation::DeleteFilter(filter_from_wire(filter)?),
        Some(Command::Patch(command)) => return patch(command),
        Some(Command::PatchMatching(command)) => patch_matching(command)?,
        Some(Command::Replace(_) | Command::History(_)) => {
            return Err(Violation::new("command", "cannot be a step"));
        }
        None => return Err(Violation::new("command", "is missing")),
    };
    Ok(ConvertedWrite { write, positions: Vec::new() })
}

/// Converts the result of a write. `positions` contains the positions of its items in the original request.
pub(super) fn written_to_wire(result: WriteResult, positions: &[u32]) -> shard::WriteResponse {
    let conflicts = result.refused.into_iter().map(|(index, record)| {
        let RejectedRecord { key, version, reason, .. } = record;
        let position = positions.get(index as usize).copied().unwrap_or_default();
        v1::Conflict {
            key: Key::from_bytes(&key).as_ref().map(key_to_wire),
            version,
            reason,
            index: position,
        }
    });
    shard::WriteResponse {
        affected: result.affected,
        inserted: result.inserted,
        log_index: result.log_index,
        conflicts: conflicts.collect(),
        conflicts_omitted: result.unlisted,
        ..Default::default()
    }
}
