//! The writes of a caller with a [`Restriction`].
//!
//! The filter of the request contains the row filter, so each partition tests the stored record atomically
//! with the write. This module adds the rules for the record after the write: the router tests the records of
//! an upsert, and a patch gets a further [condition](PatchEffect::precondition).

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::action::{Change, Get, PatchBatch, RecordContent, WriteMode};
use flotilla_model::filter::Filter;
use flotilla_model::payload_change::CONDITION_FAILED;
use flotilla_model::record::Key;
use flotilla_model::restriction::{PatchEffect, Restriction};
use flotilla_model::schema::{CollectionSpec, check_max};
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{decode_key, key_from_wire};
use flotilla_proto::v1;
use tonic::Status;

use crate::nodes::task::run_repeatable;
use crate::records::read::get_for_step;
use crate::request::read_context::ReadContext;
use crate::request::restriction::{decode, denied};

/// Maximum number of different preconditions in a request. Each one can be as large as the row filter.
const PRECONDITIONS_MAX: usize = 16;
const OUTSIDE: &str = "the record must match the row filter of the caller after the write";
/// The reason that a partition reports for a missing record.
const MISSING: &str = "the record does not exist";

/// Returns the filter of a checked write with its further conditions. Converts a deletion by key, which has
/// no condition, to one by filter.
pub(super) async fn add_conditions(
    change: &mut Change,
    filter: Option<Arc<Filter>>,
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<Option<Arc<Filter>>, Status> {
    let mut conditions = Vec::new();
    match change {
        Change::Upsert { records, .. } => {
            let row_filter = run_repeatable(|| restriction.compile(spec)).await.map_err(invalid)?;
            for (n, bytes) in records.iter().enumerate() {
                let mut record = decode(bytes).await?;
                restriction.check_fields(restriction.remove_hidden(&mut record.payload)).map_err(denied)?;
                if !run_repeatable(|| row_filter.matches(&record.key, &record.payload)).await {
                    return Err(denied(Violation::new(format!("records[{n}]"), OUTSIDE)));
                }
                if let Some(field) = run_repeatable(|| restriction.shared_field(&record.payload)).await {
                    let reason = "must have one value, because the row filter tests it with `=`";
                    return Err(denied(Violation::new(format!("records[{n}].{field}"), reason)));
                }
                check_vectors(record.vectors.keys(), restriction, spec)?;
            }
            // An upsert would erase the hidden fields. The refusal must not depend on whether a record has
            // any, so no existing record passes.
            conditions.extend(restriction.has_hidden_fields().then_some(Filter::Any(Vec::new())));
        }
        Change::Delete(keys) if filter.is_some() => {
            conditions.push(Filter::Keys(std::mem::take(keys)));
            *change = Change::DeleteMatching;
        }
        Change::Delete(_) | Change::DeleteMatching => {}
        Change::Patch(batch) => {
            conditions = run_repeatable(|| patch_conditions(batch, restriction, spec)).await?
        }
        Change::PatchMatching(edit) => {
            let condition = run_repeatable(|| precondition(&PatchEffect::new(None, edit), restriction, spec));
            conditions.extend(condition.await.map_err(denied)?);
        }
    }
    if conditions.is_empty() {
        return Ok(filter);
    }
    conditions.extend(filter.map(Arc::unwrap_or_clone));
    Ok(Some(Arc::new(Filter::All(conditions))))
}

fn check_vectors<'a>(
    mut names: impl Iterator<Item = &'a String>,
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<(), Status> {
    match names.find(|name| restriction.hides_vector(name, spec)) {
        Some(name) => Err(denied(Violation::new(name, "the vector is derived from a hidden field"))),
        None => Ok(()),
    }
}

fn patch_conditions(
    batch: &PatchBatch,
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<Vec<Filter>, Status> {
    let mut groups: Vec<(Filter, Vec<Key>)> = Vec::new();
    for patch in &batch.patches {
        check_vectors(patch.vectors.keys().chain(&patch.unset_vectors), restriction, spec)?;
        let effect = PatchEffect::new(batch.change.as_ref(), &patch.edit).with_updates(&patch.updates);
        let Some(condition) = precondition(&effect, restriction, spec).map_err(denied)? else { continue };
        match groups.iter_mut().find(|(other, _)| *other == condition) {
            Some((_, keys)) => keys.push(patch.key.clone()),
            None => groups.push((condition, vec![patch.key.clone()])),
        }
        check_max("patches", "different effects on the row filter", PRECONDITIONS_MAX, groups.len())
            .map_err(invalid)?;
    }
    let groups = groups.into_iter();
    Ok(groups
        .map(|(test, keys)| Filter::Any(vec![Filter::Not(Box::new(Filter::Keys(keys))), test]))
        .collect())
}

/// Returns `None` if the row filter is sufficient.
fn precondition(
    effect: &PatchEffect<'_>,
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<Option<Filter>, Violation> {
    effect.check(restriction)?;
    let Some(filter) = restriction.filter() else { return Ok(None) };
    let condition = effect.precondition(filter, spec).ok_or_else(|| Violation::new("patch", OUTSIDE))?;
    Ok((condition != **filter).then_some(condition))
}

/// The properties of a write that determine the meaning of its conflicts.
pub(super) struct ConflictRules {
    /// `None` for a patch.
    pub(super) mode: Option<WriteMode>,
    pub(super) has_own_condition: bool,
}

impl ConflictRules {
    /// Rewrites the conflicts that reveal hidden data. Returns an error if the restriction has refused a
    /// record, because the callers of unconditional writes expect no conflicts.
    pub(super) async fn apply(
        &self,
        conflicts: &mut [v1::Conflict],
        restriction: &Restriction,
        context: ReadContext<'_>,
    ) -> Result<(), Status> {
        if conflicts.is_empty() {
            return Ok(());
        }
        let keys = conflicts.iter().map(|conflict| key_from_wire("conflicts.key", conflict.key.clone()));
        let keys = keys.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        let get = Get { keys, content: RecordContent::default() };
        let records = get_for_step(context, &mut context.placement.clone(), &get).await?;
        let visible = records.iter().map(|record| decode_key("record", record));
        let visible = visible.collect::<Result<BTreeSet<_>, _>>().map_err(invalid)?;
        for (conflict, key) in conflicts.iter_mut().zip(&get.keys) {
            let refusal = match self.mode {
                _ if conflict.version == 0 => continue,
                None | Some(WriteMode::UpdateOnly) if !visible.contains(key) => {
                    conflict.version = 0;
                    conflict.reason = MISSING.to_owned();
                    continue;
                }
                _ if !visible.contains(key) => "the key belongs to a record outside the row filter",
                Some(mode) if mode != WriteMode::InsertOnly && restriction.has_hidden_fields() => {
                    "a caller with hidden fields cannot replace an existing record, but can patch it"
                }
                _ if conflict.reason == CONDITION_FAILED && !self.has_own_condition => OUTSIDE,
                // The other reasons can contain the size of the payload, or any of its values.
                None if restriction.has_hidden_fields() && !is_about_condition(&conflict.reason) => {
                    conflict.reason = "the patch does not fit the record or the collection".to_owned();
                    continue;
                }
                _ => continue,
            };
            let reason = format!("record `{key}`: {refusal}; the permitted records of the call were written");
            return Err(ApiError::PermissionDenied(reason).into());
        }
        Ok(())
    }
}

fn is_about_condition(reason: &str) -> bool {
    reason == CONDITION_FAILED || reason.starts_with("the record has version ")
}
