//! Upserts with the mode `merge`: existing records keep the fields and vectors that the new ones lack.
//!
//! The router patches the records, and inserts those that do not exist. It then patches those that another
//! write or an earlier row has inserted meanwhile. It reads no record, so it overwrites no concurrent change.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::action::{Change, PatchBatch, WriteMode};
use flotilla_model::limits::PATCH_PATHS_MAX;
use flotilla_model::patch::Patch;
use flotilla_model::record::{Payload, Record, Value};
use flotilla_model::schema::{CollectionSpec, FieldType};
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::invalid;
use flotilla_proto::checked_records::decode_checked;
use flotilla_proto::v1;
use tonic::Status;

use super::{MESSAGE_MEMORY_FACTOR, Write, WriteOutcome, check, check_and_apply};
use crate::Router;
use crate::nodes::deadline::{Deadline, with_partial_outcome};
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::task::run_repeatable;
use crate::request::record_request::RecordRequest;

/// The memory of one path of a patch, in both copies.
const PATH_BYTES: usize = 300;
/// Derives the client of a step's request id, because partitions remember one write for each id.
const STEP_CLIENT_OFFSET: u64 = 0x9e37_79b9_7f4a_7c15;
const NEW_OUTSIDE: &str = "the record does not exist, and a new one must match the row filter of the caller";

pub(super) async fn merge(
    router: &Router,
    placement: PinnedPlacement,
    mut request: RecordRequest<Write>,
    deadline: Deadline,
) -> Result<WriteOutcome, Status> {
    schedule::prepare(2 * check::work(&request)).await;
    let decoded = std::mem::take(&mut request.action.decoded);
    check::check(&placement, &request, decoded).map_err(invalid)?;
    let Change::Upsert { records, ttl_ms, .. } = &request.action.change else {
        return Err(Status::internal("only an upsert can merge"));
    };
    let mut memory = Reservation::empty();
    let mut patches = Vec::new();
    let mut may_insert = Vec::new();
    let row_filter = match request.read.restriction.as_deref() {
        Some(caller) => Some(run_repeatable(|| caller.compile(&placement.spec)).await.map_err(invalid)?),
        None => None,
    };
    for (row, encoded) in records.iter().enumerate() {
        let record = decode_checked(&placement.spec, row, encoded).map_err(invalid)?;
        may_insert.push(match &row_filter {
            Some(filter) => run_repeatable(|| filter.matches(&record.key, &record.payload)).await,
            None => true,
        });
        let patch = patch_of(record, &format!("records[{row}]"), &placement.spec).map_err(invalid)?;
        let paths = patch.as_ref().map_or(0, |patch| patch.edit.set.len());
        memory.grow(encoded.len() * MESSAGE_MEMORY_FACTOR + paths * PATH_BYTES)?;
        patches.push(patch);
    }
    let mut total = WriteOutcome::default();
    let mut coverage = v1::Coverage::default();
    let mut indexes = BTreeMap::new();
    let mut pending: Vec<usize> = (0..records.len()).collect();
    for step in 0..3 {
        let inserts = step == 1;
        let rows: Vec<usize> = pending.extract_if(.., |row| inserts || patches[*row].is_some()).collect();
        if rows.is_empty() {
            continue;
        }
        let mut part = request.clone();
        part.action.change = if inserts {
            let records = rows.iter().map(|row| records[*row].clone()).collect();
            Change::Upsert { records, mode: WriteMode::InsertOnly, ttl_ms: *ttl_ms }
        } else {
            let patches = rows.iter().filter_map(|row| patches[*row].clone()).collect();
            Change::Patch(PatchBatch { patches, ..PatchBatch::default() })
        };
        if let Some(id) = part.action.id.as_mut().filter(|id| id.client != 0) {
            id.client = id.client.wrapping_add(STEP_CLIENT_OFFSET.wrapping_mul(step));
        }
        let outcome = check_and_apply(router, placement.clone(), part, deadline).await;
        let outcome = outcome
            .map_err(|status| if total.affected > 0 { with_partial_outcome(status) } else { status })?;
        total.affected += outcome.affected;
        total.inserted += outcome.inserted;
        if total.undo.is_empty() {
            total.undo = outcome.undo;
        }
        for conflict in outcome.conflicts {
            let Some(&row) = rows.get(conflict.index as usize) else { continue };
            let is_new = step == 0 && conflict.version == 0;
            if is_new && !may_insert[row] {
                // An error would hide that the other rows are written.
                let reason = NEW_OUTSIDE.to_owned();
                total.conflicts.push(v1::Conflict { index: row as u32, reason, ..conflict });
            } else if inserts || is_new {
                pending.push(row);
            } else {
                total.conflicts.push(v1::Conflict { index: row as u32, ..conflict });
            }
        }
        pending.sort_unstable();
        let step_coverage = outcome.coverage.unwrap_or_default();
        indexes.extend(step_coverage.indexes.into_iter().map(|index| (index.partition, index)));
        if coverage.warnings.is_empty() {
            coverage.warnings = step_coverage.warnings;
        }
    }
    // These rows have no values, and their records exist.
    total.affected += pending.len() as u64;
    total.conflicts.sort_by_key(|conflict| conflict.index);
    total.conflict_count = total.conflicts.len() as u64;
    (coverage.partitions_total, coverage.partitions_answered) = (indexes.len() as u32, indexes.len() as u32);
    coverage.indexes = indexes.into_values().collect();
    Ok(WriteOutcome { coverage: Some(coverage), ..total })
}

/// Returns the patch that sets each value and vector of the record, or `None` if it has neither.
fn patch_of(record: Record, location: &str, spec: &CollectionSpec) -> Result<Option<Patch>, Violation> {
    let mut patch = Patch { vectors: record.vectors, ..Patch::new(record.key) };
    add_leaves("", record.payload, spec, &mut patch.edit.set).map_err(|path| {
        let reason =
            format!("`{path:.255}`: the mode merge requires field names that are not empty and have no dots");
        Violation::new(format!("{location}.payload"), reason)
    })?;
    if patch.edit.set.is_empty() && patch.vectors.is_empty() {
        return Ok(None);
    }
    patch.check(location, spec).map(|()| Some(patch))
}

/// Null is no value, like an empty cell. Fails with a path that would be ambiguous.
fn add_leaves(
    parent: &str,
    fields: Payload,
    spec: &CollectionSpec,
    leaves: &mut Payload,
) -> Result<(), String> {
    for (name, value) in fields {
        let path = format!("{parent}{name}");
        match value {
            // The check of the patch reports it.
            _ if leaves.len() > PATCH_PATHS_MAX => break,
            _ if name.is_empty() || name.contains('.') => return Err(path),
            Value::Null => {}
            Value::Map(fields) if spec.fields.get(&path) != Some(&FieldType::Geo) => {
                add_leaves(&format!("{path}."), fields, spec, leaves)?;
            }
            value => drop(leaves.insert(path, value)),
        }
    }
    Ok(())
}
