//! Ends the history of this node's replicas, and removes the deleted collections that nobody has restored.
//!
//! History gives way long before the disk is full, the oldest first. So it never causes a rejected write.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs};
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::Change;
use flotilla_model::history::{format_time, removed_at_ms};
use flotilla_model::ids::META_GROUP;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};

use crate::partition::Replica;
use crate::partition::registry::Registry;

const INTERVAL: Duration = Duration::from_secs(1);
/// History ends while the free space is below this multiple of the disk's reserve.
const RESERVE_FACTOR: u64 = 2;
/// The history of all replicas may use this fraction (1/n) of the memory limit.
const MEMORY_DIVISOR: u64 = 16;
/// Beyond this number of deleted collections, the oldest ones are removed.
const REMOVED_COLLECTIONS_MAX: usize = 1_000;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the task is aborted.
pub(super) async fn run(registry: Arc<Registry>, meta: Arc<MetaGroup>) {
    loop {
        clock::sleep(INTERVAL).await;
        let replicas = registry.serving();
        for replica in &replicas {
            replica.expire_history().await;
        }
        if meta.group().is_leader() {
            remove_expired(&meta).await;
        }
        while relieve_pressure(&registry, &meta, &replicas).await {}
    }
}

/// Returns the deleted collections, oldest first, each with the time of its deletion.
fn removed_collections(map: &PlacementMap) -> Vec<(u64, &CollectionPlacement)> {
    let hidden = map.collections.hidden();
    let mut removed: Vec<_> = hidden
        .filter_map(|collection| Some((removed_at_ms(&collection.spec.name)?, &**collection)))
        .collect();
    removed.sort_by_key(|(time_ms, _)| *time_ms);
    removed
}

async fn remove_expired(meta: &MetaGroup) {
    let map = meta.map();
    let removed = removed_collections(&map);
    let excess = removed.len().saturating_sub(REMOVED_COLLECTIONS_MAX);
    for (position, (time_ms, collection)) in removed.into_iter().enumerate() {
        let is_expired = time_ms + collection.spec.history().as_millis() as u64 <= clock::unix_millis();
        if (is_expired || position < excess) && !remove(meta, collection).await {
            return;
        }
    }
}

async fn remove(meta: &MetaGroup, collection: &CollectionPlacement) -> bool {
    meta.submit(Change::Delete { name: collection.spec.name.clone() }, CHANGE_TIMEOUT).await.is_ok()
}

/// Ends the oldest part of the history if disk space or memory is short. Returns whether it has freed any.
async fn relieve_pressure(registry: &Registry, meta: &MetaGroup, replicas: &[Arc<Replica>]) -> bool {
    let sizes: Vec<_> = replicas.iter().map(|replica| (replica.store.history_size(), replica)).collect();
    let oldest = sizes
        .iter()
        .filter_map(|(size, replica)| Some((size.oldest?.0, *replica)))
        .min_by_key(|(time_ms, _)| *time_ms);
    let map = meta.map();
    if oldest.is_none() && map.collections.hidden().len() == 0 {
        return false;
    }
    let resources = registry.resources();
    let folder = registry.folder_of(META_GROUP);
    let free = folder.parent().and_then(|folder| fs::free_bytes(folder).ok()).unwrap_or(u64::MAX);
    let lacks_space = free < resources.disk().reserve_with_margin().saturating_mul(RESERVE_FACTOR)
        || resources.is_space_claimed();
    let memory_bytes: u64 = sizes.iter().map(|(size, _)| size.memory_bytes).sum();
    if !lacks_space && memory_bytes <= resources.memory_fraction(MEMORY_DIVISOR) {
        return false;
    }
    let is_local = |collection: &CollectionPlacement| {
        collection
            .partitions
            .iter()
            .any(|partition| partition.replica_nodes().any(|node| node == registry.node()))
    };
    let removed =
        removed_collections(&map).into_iter().find(|(_, collection)| lacks_space && is_local(collection));
    let resource = if lacks_space { "disk space" } else { "memory" };
    if let Some((_, collection)) =
        removed.filter(|(time_ms, _)| oldest.is_none_or(|(oldest_ms, _)| *time_ms <= oldest_ms))
    {
        tracing::warn!(
            collection = collection.spec.name,
            "{resource} is short: removing a deleted collection for good"
        );
        // Its space is free only when the registry has followed the map.
        remove(meta, collection).await;
        return false;
    }
    let Some((time_ms, replica)) = oldest else { return false };
    tracing::warn!(
        collection = replica.spec().name,
        until = format_time(time_ms),
        "{resource} is short: ending the oldest history"
    );
    replica.forget_oldest().await
}
