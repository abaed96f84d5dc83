//! Ends the history of this node's replicas, and removes the deleted collections that nobody has restored.
//!
//! History gives way long before the disk is full, so it never causes a rejected write. The user with the
//! largest history loses its oldest part first. A user is a tenant, or a collection without a tenant.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs};
use flotilla_meta::MetaGroup;
use flotilla_meta::catalogue::Change;
use flotilla_model::history::{format_time, removed_at_ms, split_moment};
use flotilla_model::ids::{META_GROUP, PartitionId};
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_model::schema::annotation_bytes;

use crate::partition::Replica;
use crate::partition::registry::Registry;

const INTERVAL: Duration = Duration::from_secs(1);
/// History ends while the free space is below this multiple of the disk's reserve.
pub(super) const RESERVE_FACTOR: u64 = 2;
/// A full disk leaves at most this much history, in bytes.
const KEPT_BYTES_MAX: u64 = 4 << 20;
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
/// The entry of the catalogue with the known jumps of the clock.
const JUMPS_ENTRY: &str = "clock/jumps";

/// Runs until the task is aborted.
pub(super) async fn run(registry: Arc<Registry>, meta: Arc<MetaGroup>) {
    let mut batch = 1;
    loop {
        share_jumps(&meta).await;
        clock::sleep(INTERVAL).await;
        let replicas = registry.serving_by_id();
        for replica in replicas.values() {
            replica.expire_history().await;
        }
        if meta.group().is_leader() {
            remove_expired(&meta).await;
        }
        let is_short = relieve_pressure(&registry, &meta, &replicas, batch).await;
        batch = if is_short { (2 * batch).min(BATCH_MAX) } else { 1 };
    }
}

/// Exchanges the jumps of the clock with the catalogue, so that all nodes and later processes have them.
async fn share_jumps(meta: &MetaGroup) {
    let expected = meta.map().entries.get(JUMPS_ENTRY).cloned();
    let stored: Vec<clock::ClockJump> =
        expected.as_ref().and_then(|entry| postcard::from_bytes(entry).ok()).unwrap_or_default();
    let jumps = clock::steady().merge_jumps(&stored);
    if jumps != stored
        && let Ok(value) = postcard::to_vec(&jumps)
    {
        let change = Change::SwapEntry { name: JUMPS_ENTRY.to_owned(), expected, value: value.into() };
        // The next pass repeats it.
        let _ = meta.submit(change, INTERVAL).await;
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
    let now = clock::read();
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
        let keep_ms = clock::steady().history_length_ms(spec.history().as_millis() as u64, now);
        let is_expired = now.is_trusted && time_ms + keep_ms <= now.now_ms;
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

type OpenReplicas = BTreeMap<PartitionId, Arc<Replica>>;

/// The history of a replica, or a deleted collection.
struct HistoryPart<'a> {
    collection: &'a CollectionPlacement,
    /// `None`: the whole collection.
    partition: Option<PartitionId>,
    oldest_ms: u64,
    bytes: u64,
}

impl<'a> HistoryPart<'a> {
    fn of_replica(map: &'a PlacementMap, id: PartitionId, (oldest_ms, bytes): (u64, u64)) -> Option<Self> {
        Some(HistoryPart { collection: map.partition(id)?.0, partition: Some(id), oldest_ms, bytes })
    }

    fn user(&self) -> (&'a str, &'a str) {
        match &self.collection.tenancy {
            Some(tenancy) => (&tenancy.tenant, ""),
            None => ("", split_moment(&self.collection.spec.name).0),
        }
    }
}

fn parts_in_memory<'a>(map: &'a PlacementMap, replicas: &OpenReplicas) -> Vec<HistoryPart<'a>> {
    let sizes = replicas.iter().map(|(id, replica)| (*id, replica.store.history_size()));
    sizes
        .filter_map(|(id, size)| HistoryPart::of_replica(map, id, (size.oldest?.0, size.memory_bytes)))
        .collect()
}

fn parts_on_disk<'a>(
    registry: &Registry,
    map: &'a PlacementMap,
    replicas: &OpenReplicas,
) -> Vec<HistoryPart<'a>> {
    let open = replicas.iter().filter_map(|(id, replica)| Some((*id, replica.history_usage()?)));
    let usages = open.chain(registry.closed_with_history());
    let mut parts: Vec<_> =
        usages.filter_map(|(id, usage)| HistoryPart::of_replica(map, id, usage)).collect();
    for (oldest_ms, collection) in removed_collections(map) {
        let sizes = collection.partitions.iter().filter_map(|partition| match replicas.get(&partition.id) {
            // After an undo, the successor keeps most files.
            Some(replica) => Some(replica.status().disk_bytes.saturating_sub(replica.store.shared_bytes())),
            None => Some(registry.closed(partition.id)?.note().map_or(0, |note| note.disk_bytes)),
        });
        let bytes = sizes.reduce(u64::saturating_add);
        parts.extend(bytes.map(|bytes| HistoryPart { collection, partition: None, oldest_ms, bytes }));
    }
    parts
}

/// Returns the oldest part of the largest user, and the size of all parts of that user.
fn next_to_end(parts: Vec<HistoryPart<'_>>) -> Option<(HistoryPart<'_>, u64)> {
    let mut totals = BTreeMap::new();
    for part in &parts {
        *totals.entry(part.user()).or_insert(0) += part.bytes;
    }
    let (user, bytes) = totals.into_iter().max_by_key(|(_, bytes)| *bytes)?;
    Some((parts.into_iter().filter(|part| part.user() == user).min_by_key(|part| part.oldest_ms)?, bytes))
}

/// Ends parts of the history while disk space or memory is short. Returns whether it still is.
async fn relieve_pressure(
    registry: &Registry,
    meta: &MetaGroup,
    replicas: &OpenReplicas,
    mut batch: usize,
) -> bool {
    let mut first_bytes = None;
    while batch > 0 {
        let map = meta.map();
        let mut parts = parts_in_memory(&map, replicas);
        let mut resource = "memory";
        if lacks_space(registry) {
            parts = parts_on_disk(registry, &map, replicas);
            resource = "disk space";
            // Such a small rest would not help, whatever fills the disk.
            if parts.iter().map(|part| part.bytes).sum::<u64>()
                < KEPT_BYTES_MAX.min(registry.resources().disk().reserve / 4)
            {
                break;
            }
        } else if parts.iter().map(|part| part.bytes).sum::<u64>()
            <= registry.resources().memory_fraction(MEMORY_DIVISOR)
        {
            return false;
        }
        let Some((part, user_bytes)) = next_to_end(parts) else { break };
        // The space can become free with a delay, so one pass must not reach the much smaller users.
        if user_bytes < *first_bytes.get_or_insert(user_bytes) / 2 {
            break;
        }
        let collection = &part.collection.spec.name;
        let Some(id) = part.partition else {
            tracing::warn!(collection, "disk space is short: removing a deleted collection for good");
            batch = if remove(meta, part.collection).await { batch - 1 } else { 0 };
            continue;
        };
        let Some(replica) = replicas.get(&id) else {
            registry.open_for_work(id);
            batch -= 1;
            continue;
        };
        tracing::warn!(
            collection,
            until = format_time(part.oldest_ms),
            "{resource} is short: ending the oldest history"
        );
        if !replica.forget_oldest().await {
            break;
        }
    }
    true
}
