//! Extends a [compaction](crate::admin::compaction) to the copies that the history has: related deleted
//! collections, and the dead data of branches.
//!
//! A branch or a named moment in which an erased record is still live keeps it. The response names it.

use flotilla_model::history::{is_hidden, removed_at_ms};
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use itertools::Itertools as _;
use tonic::Status;

use super::changes::{self, Comparison, Difference};
use crate::Router;
use crate::admin::{cluster, collections, compaction, lineage};
use crate::nodes::deadline::Deadline;

/// A response names at most this number of holders, because each one costs a comparison.
const HOLDERS_MAX: usize = 20;

/// See `Collections.Compact`. With `reports_early`, it names the holders although work is pending.
pub(crate) async fn compact(
    router: &Router,
    request: v1::CompactCollectionRequest,
    reports_early: bool,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    // The router's own map may lack an acknowledged deletion of a vector or a collection.
    let map = cluster::current_map(router, deadline).await?;
    let name = map.aliases.get(&request.name).unwrap_or(&request.name).clone();
    let subject = map.collection(&name).map(|collection| collection.id);
    if subject.is_none() && !name.is_empty() {
        return Err(ApiError::NotFound("collection", name).into());
    }
    let family = subject
        .into_iter()
        .flat_map(|id| lineage::descendants(&map, id).into_iter().map(|branch| branch.id).chain([id]));
    let family: Vec<_> = family.collect();
    for removed in lineage::removed_relatives(&map, &family) {
        collections::remove(router, removed, deadline).await?;
    }
    let map = cluster::current_map(router, deadline).await?;
    let mut response = compaction::compact(router, &map, &family, request.log_indexes, deadline).await?;
    if response.pending.is_empty() || reports_early {
        response.holders = find_holders(router, &map, &name, deadline).await?;
    }
    Ok(response)
}

/// Returns the descendants of one collection, or of all, with a record that their parent has lost.
async fn find_holders(
    router: &Router,
    map: &PlacementMap,
    name: &str,
    deadline: Deadline,
) -> Result<Vec<String>, Status> {
    let pairs: Vec<(&str, &CollectionPlacement)> = match map.collection(name) {
        Some(parent) => {
            // A moment can belong to an unrelated collection that had the name before.
            let moments =
                map.collections.hidden_of(name).filter(|other| removed_at_ms(&other.spec.name).is_none());
            let branches =
                lineage::descendants(map, parent.id).into_iter().chain(moments.map(|other| &**other));
            branches.unique_by(|branch| branch.id).map(|branch| (name, branch)).collect()
        }
        None => lineage::branches(map)
            .filter_map(|(branch, _)| Some((lineage::parent_name(map, branch)?, branch)))
            .collect(),
    };
    let mut holders = Vec::new();
    for (parent, branch) in pairs {
        // Nothing was erased from a branch whose parent is deleted, but a named moment is a part of it.
        let is_holder = match map.collection(parent) {
            Some(_) => holds_lost_record(router, map, parent, branch, deadline).await?,
            None => is_hidden(&branch.spec.name),
        };
        holders.extend(is_holder.then(|| branch.spec.name.clone()));
        if holders.len() == HOLDERS_MAX {
            break;
        }
    }
    holders.sort();
    Ok(holders)
}

async fn holds_lost_record(
    router: &Router,
    map: &PlacementMap,
    parent: &str,
    branch: &CollectionPlacement,
    deadline: Deadline,
) -> Result<bool, Status> {
    let first_index = lineage::origin(map, branch.id).first_index;
    let is_inherited =
        |difference: &Difference| difference.new.as_ref().is_some_and(|record| record.version < first_index);
    let mut cursor = changes::start(router, parent, &branch.spec.name, deadline).await?;
    loop {
        let comparison = Comparison { filter: None, is_by_version: true, limit: BATCH_MAX };
        let (differences, is_complete) =
            changes::next_page(router, &mut cursor, &comparison, deadline).await?;
        let is_holder = differences.iter().any(is_inherited);
        if is_holder || is_complete {
            return Ok(is_holder);
        }
    }
}
