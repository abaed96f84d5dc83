//! Restores one collection in the place of an existing one. The nodes first build and check the new
//! partitions beside the old ones, and one change of the catalogue then exchanges them.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use flotilla_client::ErrorKind;
use flotilla_env::random;
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::tenancy_to_wire;

use super::staged_collection::StagedCollection;
use super::{NameInUse, RestoreOptions, RestoreRun, Restored, plan, replica_count, responding_nodes};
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
    let existing = map.collections.remove(name);
    let source = manifest.cut.collections.first_mut();
    let schema = source.and_then(|source| source.schema.as_mut()).context("the backup has no schema")?;
    schema.aliases.clear();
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
    if existing.is_some() {
        check_nodes(&target.spec, &map, &responding)?;
    }
    let point = &RestorePoint::without_markers("", manifest.cut.time_ms);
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
    let Err(error) = staged?.commit(existing.map(|existing| existing.id)).await else { return Ok(restored) };
    let error = match error.downcast_ref().map(flotilla_client::Error::kind) {
        Some(ErrorKind::AlreadyExists) => ApiError::AlreadyExists("collection", name.to_owned()).into(),
        Some(ErrorKind::FixRequest) => error,
        // The commit can still take effect, and then needs the staged data.
        _ => return Err(error),
    };
    StagedCollection::discard(server, &target).await;
    Err(error)
}

/// A restored partition starts with one replica. It must not replace a replicated one and then stay so.
fn check_nodes(
    spec: &CollectionSpec,
    map: &PlacementMap,
    responding: &BTreeSet<u64>,
) -> Result<(), ApiError> {
    let nodes = map.nodes.iter().filter(|node| node.accepts_replicas());
    let needed = nodes.clone().count().min(replica_count(spec) as usize);
    let available = nodes.filter(|node| responding.contains(&node.id.0)).count();
    if available < needed {
        return Err(ApiError::Unavailable(format!(
            "the replicas need {needed} nodes, but {available} respond; the collection is unchanged"
        )));
    }
    Ok(())
}
