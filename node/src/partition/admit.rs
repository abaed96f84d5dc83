//! Turns a user's write into a command. Every upsert, patch and delete passes [`admit`], so invalid input
//! never reaches the log.

use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::patch::Patch;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::Key;
use flotilla_model::schema::{CollectionSpec, check_key, check_max};
use flotilla_proto::api_error::ApiError;
use flotilla_storage::row::stored_vectors;

use super::{ComputedVectors, Ownership, WriteOperation};
use crate::machine::command::{
    Author, DeleteTarget, FilterPatch, Operation, PatchRow, PatchTarget, PayloadRules, Upsert,
};
use crate::machine::moves::{ImportCursor, MoveStep, SlotMoves};

/// Returns the step to propose first: the end of an import, if the caller's map assigns the imported keys to
/// this partition.
pub(super) fn pending_import_end(moves: &SlotMoves, ownership: &Ownership) -> Option<MoveStep> {
    let incoming = moves.incoming.as_ref()?;
    let is_due = incoming.cursor == ImportCursor::Complete && incoming.area.is_subset(&ownership.area);
    is_due.then_some(MoveStep::EndImport { id: incoming.id, is_committed: true })
}

/// Validates a write and returns its command.
pub(super) fn admit(
    spec: &CollectionSpec,
    moves: &SlotMoves,
    ownership: &Ownership,
    write: WriteOperation,
) -> Result<Operation, ApiError> {
    ownership.check_vector_names(spec)?;
    Ok(match write {
        WriteOperation::Upsert(batch, mut conditions) => {
            if let Some(conditions) = &mut conditions
                && let Some(filter) = &conditions.filter
            {
                // Compiles only to reject an invalid filter early. The operation stores the original filter.
                CompiledFilter::new(filter, spec)?;
                conditions.fields = spec.fields.clone();
            }
            Operation::Upsert(Upsert { rows: batch.rows(spec, ownership)?, conditions, records_max: None })
        }
        WriteOperation::Patch(patches, options, ComputedVectors { text_hashes, is_fill }) => {
            check_max("patches", "patches", BATCH_MAX, patches.len())?;
            options.check(spec, patches.len())?;
            let rows = (0..).zip(&patches).map(|(n, patch)| patch_row(spec, n, patch, &options));
            let rows: Vec<PatchRow> = rows.collect::<Result<_, _>>()?;
            ownership.check(rows.iter().map(|patch| patch.key.as_slice()))?;
            let text_hashes = text_hashes.into_iter().filter_map(|((position, name), hash)| {
                Some(((position, u16::try_from(spec.vector_ordinal(&name)?).ok()?), hash))
            });
            let mut rules = rules(spec);
            rules.derived.text_hashes = text_hashes.collect();
            let updates = patches.into_iter().map(|patch| patch.updates).enumerate();
            rules.updates = updates.filter(|(_, updates)| !updates.is_empty()).collect();
            let author = if is_fill { Author::Server } else { Author::User };
            Operation::Patch(PatchTarget::Keys(rows, options, author), rules)
        }
        WriteOperation::PatchMatching(filter, edit) => {
            edit.check("matching")?;
            check_matching(spec, moves, ownership, &filter)?;
            let patch = FilterPatch { filter, edit, layout: moves.layout };
            Operation::Patch(PatchTarget::Matching(patch, None), rules(spec))
        }
        WriteOperation::Delete(keys) => {
            check_max("keys", "keys", BATCH_MAX, keys.len())?;
            keys.iter().try_for_each(|key| check_key("keys", key))?;
            let bytes: Vec<Vec<u8>> = keys.iter().map(Key::to_bytes).collect();
            ownership.check(bytes.iter().map(Vec::as_slice))?;
            Operation::Delete(DeleteTarget::Keys(keys))
        }
        WriteOperation::DeleteFilter(filter) => {
            check_matching(spec, moves, ownership, &filter)?;
            let fields = spec.fields.clone();
            Operation::Delete(DeleteTarget::Matching { filter, fields, layout: moves.layout })
        }
    })
}

/// Adds the tenant's limits to a command, according to the newest placement map on this node. Deletes are
/// always allowed.
///
/// The leader of the meta group sums up the storage of each tenant every few seconds. The map contains
/// whether a tenant has reached its limit. [`quota`](super::quota) limits the bytes written between two sums.
/// The state machine checks the number of records, because it depends on the order of the log.
pub(super) fn apply_tenant_limits(mut body: Operation, ownership: &Ownership) -> Result<Operation, ApiError> {
    let Some(tenancy) = &ownership.tenancy else { return Ok(body) };
    if tenancy.is_full && !matches!(body, Operation::Delete(_)) {
        return Err(ApiError::storage_exceeded(tenancy));
    }
    if let Operation::Upsert(upsert) = &mut body {
        upsert.records_max = ownership.records_max;
    }
    Ok(body)
}

/// Returns the number of bytes that a command adds to the store, without those that only the store can
/// determine: changes by filter, and the unchanged parts of patched records. The next sum of the tenant's
/// storage includes them.
pub(super) fn added_bytes(body: &Operation) -> u64 {
    match body {
        Operation::Patch(PatchTarget::Keys(patches, options, _), _) => {
            let change_bytes = options.change.as_ref().and_then(|change| change.bytes().ok()).unwrap_or(0);
            patches.iter().map(|patch| patch_size(patch) + change_bytes as u64).sum()
        }
        _ => body.rows().iter().map(|row| row.size() as u64).sum(),
    }
}

fn patch_size(patch: &PatchRow) -> u64 {
    let values = patch.vectors.iter().map(|vector| vector.values.len() * 4).sum::<usize>();
    (patch.key.len() + values) as u64
}

/// Rejects an invalid filter, and a caller's map that is older or newer than the partition's state. The state
/// machine checks `layout` again, because slots can move in the meantime.
fn check_matching(
    spec: &CollectionSpec,
    moves: &SlotMoves,
    ownership: &Ownership,
    filter: &Filter,
) -> Result<(), ApiError> {
    CompiledFilter::new(filter, spec)?;
    if !moves.received.is_subset(&ownership.area) || moves.moved_away.overlaps(&ownership.area) {
        return Err(ownership.stale());
    }
    Ok(())
}

fn rules(spec: &CollectionSpec) -> PayloadRules {
    PayloadRules {
        fields: spec.fields.clone(),
        lenient_fields: spec.lenient_fields.clone(),
        strict: spec.strict,
        ..PayloadRules::default()
    }
}

fn patch_row(
    spec: &CollectionSpec,
    n: usize,
    patch: &Patch,
    options: &PatchOptions,
) -> Result<PatchRow, Violation> {
    patch.check_with(&format!("patches[{n}]"), spec, options)?;
    Ok(PatchRow {
        key: patch.key.to_bytes(),
        edit: patch.edit.clone(),
        vectors: stored_vectors(&patch.vectors, spec)?,
        unset_vectors: patch
            .unset_vectors
            .iter()
            .filter_map(|name| u16::try_from(spec.vector_ordinal(name)?).ok())
            .collect(),
        if_version: patch.if_version,
    })
}
