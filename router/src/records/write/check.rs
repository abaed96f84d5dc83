//! Checks a whole write against its collection.
//!
//! Some errors of a patch depend on the patched record. The partition detects them record by record, and
//! returns them as conflicts.

use std::collections::BTreeMap;
use std::fmt::Display;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::{Change, PatchBatch, WriteMode};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::KeyRule;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::patch::Patch;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::{Record, Vector};
use flotilla_model::schema::{CollectionSpec, check_max};
use flotilla_proto::checked_records::{CheckedRecords, decode_all_checked, record_work};

use super::Write;
use crate::nodes::placement::PinnedPlacement;
use crate::request::datetime_warning::{find_in_change, find_in_payload, find_in_record};
use crate::request::record_request::RecordRequest;
use crate::request::restriction::query_spec;

/// The work to check one key or patch, and to compile one condition, which can be a pattern.
const ITEM_WORK: usize = 1_000;
const CONDITION_WORK: usize = 50_000;

/// The properties of a valid write that determine how the router sends it.
#[derive(Default)]
pub(crate) struct CheckedWrite {
    /// Whether it is an upsert without a condition, a mode or an expiry time. The hash depends on it.
    pub(crate) is_plain: bool,
    /// Whether the keys are known to need no conversion.
    pub(crate) has_stored_keys: bool,
    pub(crate) warnings: Vec<String>,
    /// The decoded records, if a node runs in this process.
    pub(crate) records: Option<CheckedRecords>,
}

/// Estimates the work of [`check`].
pub(super) fn work(request: &RecordRequest<Write>) -> usize {
    let conditions = request.filter.as_ref().map_or(0, |filter| filter.condition_count(&|_| false));
    let items = match &request.action.change {
        Change::Upsert { records, .. } => records.iter().map(|record| record_work(record)).sum(),
        change => change.item_count().unwrap_or(0) * ITEM_WORK,
    };
    conditions * CONDITION_WORK + items
}

/// The error names the first invalid part. `decoded` is [`Write::decoded`].
pub(super) fn check(
    placement: &PinnedPlacement,
    request: &RecordRequest<Write>,
    decoded: Vec<Record>,
) -> Result<CheckedWrite, Violation> {
    let spec = &placement.spec;
    let Write { ref change, allows_zero_vectors, .. } = request.action;
    if let Some(filter) = &request.filter {
        debug_assert!(
            !matches!(change, Change::Delete(_)) || request.read.restriction.is_some(),
            "nodes apply no filter to a deletion by key"
        );
        CompiledFilter::new(filter, &query_spec(&request.read, spec))?;
    }
    let warning = match change {
        Change::Upsert { records, mode, ttl_ms } => {
            let mut checked = check_records(placement, records, decoded, allows_zero_vectors)?;
            checked.is_plain &= *mode == WriteMode::Upsert && *ttl_ms == 0 && request.filter.is_none();
            checked.has_stored_keys &= request.filter.is_none();
            return Ok(checked);
        }
        Change::Delete(_) | Change::DeleteMatching => None,
        Change::Patch(PatchBatch { patches, change, .. }) => {
            let options = PatchOptions { condition: None, change: change.clone() };
            options.check(spec, patches.len())?;
            for (n, patch) in patches.iter().enumerate() {
                flotilla_meter::charge(ITEM_WORK);
                let path = format!("patches[{n}]");
                patch.check_with(&path, spec, &options)?;
                if !allows_zero_vectors {
                    check_directions(&path, spec, &patch.vectors)?;
                }
            }
            let in_patches = patches.iter().find_map(|Patch { edit, updates, .. }| {
                [&edit.set, &updates.increment, &updates.add]
                    .into_iter()
                    .find_map(|new| find_in_payload(spec, new))
            });
            in_patches.or_else(|| find_in_change(spec, change.as_ref()?))
        }
        Change::PatchMatching(edit) => {
            if edit.is_empty() {
                return Err(Violation::new("matching", "changes nothing: set or unset is required"));
            }
            edit.check("matching")?;
            find_in_payload(spec, &edit.set)
        }
    };
    Ok(CheckedWrite { warnings: Vec::from_iter(warning), ..CheckedWrite::default() })
}

fn check_records(
    placement: &PinnedPlacement,
    records: &[Bytes],
    decoded: Vec<Record>,
    allows_zero_vectors: bool,
) -> Result<CheckedWrite, Violation> {
    check_max("records", "records", BATCH_MAX, records.len())?;
    let spec = &placement.spec;
    let key_rule = KeyRule::of(placement.id);
    let mut checked = CheckedWrite { is_plain: true, has_stored_keys: true, ..CheckedWrite::default() };
    let mut directions = Ok(());
    let mut position = 0;
    let mut add = |record: &Record| {
        if directions.is_ok() && !allows_zero_vectors {
            directions = check_directions(format_args!("records[{position}]"), spec, &record.vectors);
        }
        position += 1;
        checked.is_plain &= record.expires_at_ms.is_none();
        checked.has_stored_keys &= key_rule.is_stored_form(&record.key);
        if checked.warnings.is_empty() {
            checked.warnings.extend(find_in_record(spec, record));
        }
    };
    // The node can reuse the decoded records only if the router adds no vectors.
    let decoded = if placement.is_in_process() && spec.embeddings.is_empty() {
        placement.check_records(records, decoded, add).map(Some)
    } else {
        let mut decoded = decode_all_checked(spec, records, decoded);
        decoded.try_for_each(|record| record.map(|record| add(&record))).map(|()| None)
    };
    Ok(CheckedWrite { records: directions.and(decoded)?, ..checked })
}

/// Rejects zero vectors: see [`Write::allows_zero_vectors`]. `location` is the path of their record or patch
/// in the request.
pub(crate) fn check_directions(
    location: impl Display,
    spec: &CollectionSpec,
    vectors: &BTreeMap<String, Vector>,
) -> Result<(), Violation> {
    for (name, vector) in vectors {
        let Some(declared) = spec.vectors.get(name) else { continue };
        declared.check_direction(format_args!("{location}.vectors[{name}]"), vector)?;
    }
    Ok(())
}
