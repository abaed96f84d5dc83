//! Ends the history of this node's replicas, and removes the deleted collections that nobody has restored.
//!
//! History gives way long before the disk is full, the oldest first. So it never causes a rejected write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs};
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::Change;
use flotilla_model::history::{format_time, removed_at_ms};
use flotilla_model::ids::META_GROUP;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_model::schema::annotation_bytes;

use crate::partition::Replica;
use crate::partition::registry::Registry;

const INTERVAL: Duration = Duration::from_secs(1);
/// History ends while the free space is below this multiple of the disk's reserve.
const RESERVE_FACTOR: u64 = 2;
/// The history of all replicas may use this fraction (1/n) of the memory limit.
const MEMORY_DIVISOR: u64 = 16;
/// Beyond this number of deleted collections, the oldest ones are removed.
const REMOVED_COLLECTIONS_MAX: usize = 1_000;
/// The same for one tenant.
const TENANT_REMOVED_COLLECTIONS_MAX: usize = 100;
/// A deleted collection counts once more for each part of its settings with this size, in bytes.
const SETTINGS_PART_BYTES: usize = 64 << 10;
/// While space is short, each pass removes or opens twice as many collections as the last one, up to this
/// number.
const BATCH_MAX: usize = 64;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the task is aborted.
pub(super) async fn run(registry: Arc<Registry>, meta: Arc<MetaGroup>) {
    let mut batch = 1;
    loop {
        clock::sleep(INTERVAL).await;
        let replicas = registry.serving();
        for replica in &replicas {
            replica.expire_history().await;
        }
        if meta.group().is_leader() {
            remove_expired(&meta).await;
        }
        let is_short = relieve_pressure(&registry, &meta, &replicas, batch).await;
        batch = if is_short { (2 * batch).min(BATCH_MAX) } else { 1 };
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
    let mut kept = 0;
    let mut kept_by_tenant = BTreeMap::new();
    for (time_ms, collection) in removed_collections(&map).into_iter().rev() {
        let spec = &collection.spec;
        let count = 1 + (spec.word_list_bytes() + annotation_bytes(&spec.annotations)) / SETTINGS_PART_BYTES;
        let exceeds_tenant_limit = collection.tenancy.as_ref().is_some_and(|tenancy| {
            let kept = kept_by_tenant.entry(&tenancy.tenant).or_insert(0);
            *kept += count;
            *kept > TENANT_REMOVED_COLLECTIONS_MAX
        });
        let is_expired = time_ms + spec.history().as_millis() as u64 <= clock::unix_millis();
        if !is_expired && !exceeds_tenant_limit && kept < REMOVED_COLLECTIONS_MAX {
            kept += count;
        } else if !remove(meta, collection).await {
            return;
        }
    }
}

async fn remove(meta: &MetaGroup, collection: &CollectionPlacement) -> bool {
    meta.submit(Change::Delete { name: collection.spec.name.clone() }, CHANGE_TIMEOUT).await.is_ok()
}

fn lacks_space(registry: &Registry) -> bool {
    let resources = registry.resources();
    let folder = registry.folder_of(META_GROUP);
    let free = folder.parent().and_then(|folder| fs::free_bytes(folder).ok()).unwrap_or(u64::MAX);
    free < resources.disk().reserve_with_margin().saturating_mul(RESERVE_FACTOR)
        || resources.is_space_claimed()
}

/// Ends the oldest parts of the history while disk space or memory is short. Returns whether it still is.
async fn relieve_pressure(
    registry: &Registry,
    meta: &MetaGroup,
    replicas: &[Arc<Replica>],
    batch: usize,
) -> bool {
    loop {
        let sizes: Vec<_> = replicas.iter().map(|replica| (replica.store.history_size(), replica)).collect();
        let memory_bytes: u64 = sizes.iter().map(|(size, _)| size.memory_bytes).sum();
        let lacks_space = lacks_space(registry);
        if !lacks_space && memory_bytes <= registry.resources().memory_fraction(MEMORY_DIVISOR) {
            return false;
        }
        let oldest = sizes.iter().filter_map(|(size, replica)| Some((size.oldest?.0, *replica)));
        let oldest = oldest.min_by_key(|(time_ms, _)| *time_ms);
        if lacks_space {
            let oldest_ms = oldest.map_or(u64::MAX, |(time_ms, _)| time_ms);
            registry.open_with_history(oldest_ms, batch);
            // Their space is free only when the registry has followed the map.
            if remove_older(registry, meta, oldest_ms, batch).await == batch {
                return true;
            }
        }
        let Some((time_ms, replica)) = oldest else { return true };
        let resource = if lacks_space { "disk space" } else { "memory" };
        tracing::warn!(
            collection = replica.spec().name,
            until = format_time(time_ms),
            "{resource} is short: ending the oldest history"
        );
        if !replica.forget_oldest().await {
            return true;
        }
    }
}

/// Removes at most `count` collections of this node that were deleted before a time. Returns their number.
async fn remove_older(registry: &Registry, meta: &MetaGroup, before_ms: u64, count: usize) -> usize {
    let map = meta.map();
    let older = removed_collections(&map).into_iter().filter(|(time_ms, collection)| {
        let mut nodes = collection.partitions.iter().flat_map(|partition| partition.replica_nodes());
        *time_ms <= before_ms && nodes.any(|node| node == registry.node())
    });
    let mut removed = 0;
    for (_, collection) in older.take(count) {
        tracing::warn!(
            collection = collection.spec.name,
            "disk space is short: removing a deleted collection for good"
        );
        if !remove(meta, collection).await {
            break;
        }
        removed += 1;
    }
    removed
}
