//! Restores one collection in the place of an existing one. The nodes first build and check the new
//! partitions beside the old ones, so a damaged backup changes nothing.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use flotilla_client::ErrorKind;
use flotilla_env::random;
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::{CollectionSpec, annotation_bytes, check_max};
use flotilla_model::tenant::Tenancy;
use flotilla_model::{Violation, limits};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::tenancy_to_wire;

use super::staged_collection::StagedCollection;
use super::{NameInUse, RestoreOptions, RestoreRun, Restored, plan, responding_nodes};
use crate::{Connection, Manifest, Repository, RestorePoint, TransferProgress};

/// Restores the first collection of a backup as `name`. An existing collection passes on its aliases, its
/// owner and its replication factor. The aliases and the owner in the backup have no effect.
pub(crate) async fn replace(
    server: &Connection,
    repository: &Repository,
    mut manifest: Manifest,
    name: &str,
) -> anyhow::Result<Restored> {
    let (mut map, _) = server.short.describe().await?;
    ensure!(!map.aliases.contains_key(name), NameInUse(name.to_owned()));
    let existing = map.position(name).map(|position| map.collections.remove(position));
    let source = manifest.cut.collections.first_mut();
    let schema = source.and_then(|source| source.schema.as_mut()).context("the backup has no schema")?;
    let aliases = map.aliases.iter().filter(|(_, collection)| *collection == name);
    schema.aliases = aliases.map(|(alias, _)| alias.clone()).collect();
    schema.tenancy = existing.as_ref().and_then(|existing| existing.tenancy.as_ref()).map(tenancy_to_wire);
    let spec = schema.spec.get_or_insert_default();
    spec.name = name.to_owned();
    if let Some(existing) = &existing {
        spec.replication_factor = existing.spec.replication_factor;
    }
    // The id of the new collection depends on this one. A repeated restore must not continue an earlier one.
    manifest.cut.id = random::u64();

    let options = &RestoreOptions::default();
    let responding = responding_nodes(server).await?;
    let (target, restored) = plan(&manifest.cut.collections[0], &manifest.cut, options, &map, &responding)?;
    check_quotas(&target.spec, existing.as_ref().and_then(|existing| existing.tenancy.as_ref()), &map)?;
    if existing.is_some() {
        check_nodes(&target.spec, &map, &responding)?;
    }
    let point = &RestorePoint { backup: String::new(), time_ms: manifest.cut.time_ms, markers: Vec::new() };
    let progress = &TransferProgress::default();
    let run = RestoreRun { server, repository, point, base: &manifest, options, progress };
    let nodes = target.nodes.iter().copied().collect();
    let staged = tokio::select! {
        biased;
        staged = async { run.stage_backup(&target).await?.finish().await } => staged,
        error = server.watch_nodes(&nodes, 0) => Err(error.into()),
    };
    if staged.is_err() {
        StagedCollection::discard(server, &target).await;
    }
    let staged = staged?;
    // A conflict of names proves that the cluster has a quorum, and accepts the nodes and their versions.
    match staged.commit().await {
        Err(error) if existing.is_some() && is_name_conflict(&error) => {}
        result => return result.map(|_| restored),
    }
    // A deletion can take effect despite an error. If it has not, the commit fails.
    if let Err(error) = server.short.delete_collection(name).await {
        tracing::warn!(%error, collection = name, "cannot delete the collection that a restore replaces");
    }
    match staged.commit().await {
        Ok(_) => Ok(restored),
        Err(error) if is_name_conflict(&error) => {
            StagedCollection::discard(server, &target).await;
            Err(ApiError::AlreadyExists("collection", name.to_owned()).into())
        }
        Err(error) => {
            Err(error.context("the previous collection may be deleted already, so repeat the request"))
        }
    }
}

/// A restored partition starts with one replica. It must not replace a replicated one and then stay so.
fn check_nodes(
    spec: &CollectionSpec,
    map: &PlacementMap,
    responding: &BTreeSet<u64>,
) -> Result<(), ApiError> {
    let nodes = map.nodes.iter().filter(|node| node.accepts_replicas());
    let factor = Some(spec.replication_factor).filter(|factor| *factor > 0);
    let needed = nodes.clone().count().min(factor.unwrap_or(limits::REPLICATION_FACTOR_DEFAULT) as usize);
    let available = nodes.filter(|node| responding.contains(&node.id.0)).count();
    if available < needed {
        return Err(ApiError::Unavailable(format!(
            "the replicas need {needed} nodes, but {available} respond; the collection is unchanged"
        )));
    }
    Ok(())
}

fn is_name_conflict(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(flotilla_client::Error::kind) == Some(&ErrorKind::AlreadyExists)
}

/// The catalogue checks these limits only when the name is free, which is after the deletion.
fn check_quotas(
    spec: &CollectionSpec,
    tenancy: Option<&Tenancy>,
    others: &PlacementMap,
) -> Result<(), Violation> {
    let all: Vec<_> = others.collections.iter().map(|other| &other.spec).chain([spec]).collect();
    check_sizes(&all, limits::CLUSTER_LISTS_BYTES_MAX, limits::CLUSTER_ANNOTATIONS_BYTES_MAX)?;
    let Some(tenancy) = tenancy else { return Ok(()) };
    let owned =
        others.collections.iter().filter(|other| other.tenancy.iter().any(|t| t.tenant == tenancy.tenant));
    let owned: Vec<_> = owned.map(|other| &other.spec).chain([spec]).collect();
    check_max("tenant", "collections", tenancy.limits.max_collections as usize, owned.len())?;
    check_sizes(&owned, limits::TENANT_LISTS_BYTES_MAX, limits::TENANT_ANNOTATIONS_BYTES_MAX)
}

fn check_sizes(specs: &[&CollectionSpec], lists_max: usize, annotations_max: usize) -> Result<(), Violation> {
    let items = "bytes in all collections";
    check_max("text_settings", items, lists_max, specs.iter().map(|spec| spec.word_list_bytes()).sum())?;
    let annotations = specs.iter().map(|spec| annotation_bytes(&spec.annotations)).sum();
    check_max("annotations", items, annotations_max, annotations)
}
