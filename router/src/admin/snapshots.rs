//! Finds the snapshots of the Qdrant API that an erasure would leave. A snapshot is a backup, so no erasure
//! changes or deletes it. It counts as a copy of all records that its collections have ever had.

use std::collections::BTreeSet;

use flotilla_model::history::split_moment;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use tonic::Status;

use super::lineage;
use crate::Router;
use crate::request::scope::Scope;

/// Describes the snapshots that contain a collection whose id or name `is_selected`.
pub(crate) async fn containing(
    router: &Router,
    scope: &Scope,
    is_selected: impl Fn(&str) -> bool,
) -> Result<BTreeSet<String>, Status> {
    let Some(snapshots) = &router.snapshots else { return Ok(BTreeSet::new()) };
    let descriptions = snapshots.contents().await?.into_iter().filter_map(|(file, collections)| {
        let (_, name) = collections.iter().find(|(id, name)| is_selected(id) || is_selected(name))?;
        Some(if scope.can_see(name) { format!("snapshot {file}") } else { "a snapshot".to_owned() })
    });
    Ok(descriptions.collect())
}

/// Returns the names and the ids that a collection can have in a snapshot. The id outlasts a rename, and the
/// name a recovery.
pub(crate) fn identities(map: &PlacementMap, collection: &CollectionPlacement) -> Vec<String> {
    let own = [collection.id.to_string(), split_moment(&collection.spec.name).0.to_owned()];
    lineage::origin(map, collection.id).predecessors.into_iter().chain(own).collect()
}

/// Like [`containing`], for the [family](lineage) of a collection, including its members that are gone.
pub(crate) async fn of_family(
    router: &Router,
    scope: &Scope,
    map: &PlacementMap,
    collection: &CollectionPlacement,
) -> Result<BTreeSet<String>, Status> {
    let mut selected = BTreeSet::new();
    for member in lineage::relatives(map, collection.id).into_iter().chain([collection]) {
        selected.extend(identities(map, member));
        selected.extend(lineage::origin(map, member.id).ancestors.into_iter().map(|ancestor| ancestor.id));
    }
    containing(router, scope, |identity| selected.contains(identity)).await
}
