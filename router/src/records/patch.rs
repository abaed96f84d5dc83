//! Patches: the router checks the whole request and sends it like any other write
//! ([`crate::records::write`]).
//!
//! The router rejects a batch with an invalid patch as a whole. Some errors depend on the patched record; the
//! partition detects them record by record and returns them as conflicts.

use flotilla_model::Violation;
use flotilla_model::limits::{BATCH_MAX, CONFLICTS_MAX};
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{edit_from_wire, patch_from_wire, patch_options_from_wire, patch_to_wire};
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::v1::patch_request::Target;
use flotilla_proto::{shard, v1};
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::placement::PinnedPlacement;
use crate::records::write::{WriteContext, filter_warnings, patch_command};
use crate::records::{derived_vectors, write_filter};
use crate::request::datetime_warning;
use crate::request::write_origin::WriteOrigin;

/// Patches the records that the request names, or all that match its filter.
pub async fn patch(
    router: &Router,
    request: v1::PatchRequest,
    origin: WriteOrigin,
    deadline: Deadline,
) -> Result<v1::PatchResponse, Status> {
    let placement = router.placement.pinned(&request.collection, deadline).await?;
    let mut warnings = Vec::from_iter(datetime_warning::find_in_patch(&placement.spec, &request));
    let command = match request.target {
        None => return Err(invalid(Violation::new("target", "is missing: set patches or matching"))),
        Some(Target::Patches(list)) => {
            patch_command(check_patches(&placement, list, origin).map_err(invalid)?)
        }
        Some(Target::Matching(matching)) => {
            let matching = check_matching(&placement, matching).map_err(invalid)?;
            if let Some(filter) = &matching.filter {
                warnings.extend(filter_warnings(router, &placement, deadline, filter).await);
            }
            warnings.extend(derived_vectors::filter_patch_warnings(&placement.spec, &matching));
            Command::PatchMatching(matching)
        }
    };
    let context = WriteContext::new(router, &placement, request.request, deadline).with_origin(origin);
    let mut result = context.write(command).await?;
    let mut conflicts = result.take_conflicts();
    let conflict_count = result.unlisted_conflicts() + conflicts.len() as u64;
    conflicts.truncate(CONFLICTS_MAX);
    Ok(v1::PatchResponse {
        patched: result.affected(),
        conflicts,
        conflict_count,
        coverage: Some(result.into_coverage(warnings)?),
    })
}

/// Checks the patches. The error names the first invalid one.
fn check_patches(
    placement: &PinnedPlacement,
    list: v1::PatchList,
    origin: WriteOrigin,
) -> Result<shard::Patches, Violation> {
    let v1::PatchList { patches, condition, change } = list;
    check_max("patches", "patches", BATCH_MAX, patches.len())?;
    let options = patch_options_from_wire(condition.clone(), change.clone())?;
    options.check(&placement.spec, patches.len())?;
    if let Some(condition) = &options.condition {
        write_filter::check_size(condition, &placement.spec)?;
    }
    let indexes = (0..).take(patches.len()).collect();
    let checked = patches.into_iter().enumerate().map(|(n, patch)| {
        let path = format!("patches[{n}]");
        let patch = patch_from_wire(&path, patch)?;
        patch.check_with(&path, &placement.spec, &options)?;
        origin.check_directions(&path, &placement.spec, &patch.vectors)?;
        Ok(patch_to_wire(patch))
    });
    let patches = checked.collect::<Result<_, Violation>>()?;
    Ok(shard::Patches { patches, indexes, condition, change, ..Default::default() })
}

fn check_matching(
    placement: &PinnedPlacement,
    matching: v1::PatchMatching,
) -> Result<v1::PatchMatching, Violation> {
    let filter = matching.filter.clone();
    let filter = filter.ok_or_else(|| Violation::new("matching.filter", "is missing"))?;
    write_filter::compile(&filter, &placement.spec)?;
    let edit = edit_from_wire("matching", matching.set.clone(), matching.unset.clone())?;
    if edit.is_empty() {
        return Err(Violation::new("matching", "changes nothing: set or unset is required"));
    }
    edit.check("matching")?;
    Ok(matching)
}
