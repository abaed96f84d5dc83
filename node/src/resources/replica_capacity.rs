//! Limits the number of replicas by the memory of a node.

use std::sync::{Arc, Weak};

use flotilla_meta::catalogue::replica_placement::replica_count;
use flotilla_model::limits::PARTITIONS_MAX;
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::CollectionSpec;
use flotilla_model::tenant::split_qualified_name;
use flotilla_proto::api_error::ApiError;
use parking_lot::Mutex;

/// Memory limit per replica. A closed one uses less than half of it, including its entry in the catalogue.
const LIMIT_BYTES_PER_REPLICA: u64 = 6 << 10;
/// Memory limit per open replica. A new one uses about 150 KiB.
const LIMIT_BYTES_PER_OPEN_REPLICA: u64 = 384 << 10;

/// Returns the number of open replicas that a memory limit allows.
pub(crate) fn open_capacity(limit: u64) -> usize {
    usize::try_from(limit / LIMIT_BYTES_PER_OPEN_REPLICA).unwrap_or(usize::MAX)
}

/// The collections that are being created.
#[derive(Default)]
pub(crate) struct ReplicaCapacity(Mutex<Vec<Weak<ReservedReplicas>>>);

/// The replicas of a collection that the placement map does not contain yet.
pub(crate) struct ReservedReplicas {
    collection: String,
    count: usize,
}

impl ReplicaCapacity {
    /// Rejects a new collection if nodes with this memory limit cannot hold its replicas. As in the budget of
    /// requests, a tenant gets more replicas only while it has no more than remain free.
    pub fn reserve(
        &self,
        map: &PlacementMap,
        spec: &CollectionSpec,
        limit: u64,
    ) -> Result<Arc<ReservedReplicas>, ApiError> {
        let nodes = map.nodes.iter().filter(|node| node.accepts_replicas()).count().max(1);
        let count =
            spec.partitions as usize * nodes.min(replica_count(spec.replication_factor, nodes) as usize);
        let new = Arc::new(ReservedReplicas { collection: spec.name.clone(), count });
        if map.resolve(&spec.name).is_some() || spec.partitions > PARTITIONS_MAX {
            // The catalogue reports these faults.
            return Ok(new);
        }
        let tenant = split_qualified_name(&spec.name).0;
        let weight =
            |name: &str| if tenant.is_some() && split_qualified_name(name).0 == tenant { 2 } else { 1 };
        // One search needs all partitions.
        let open_max = (open_capacity(limit) / weight(&spec.name)).saturating_mul(nodes);
        if count > open_max {
            return Err(ApiError::LimitReached(format!(
                "no room for {count} more replicas: memory.max_heap_mb allows {open_max} in one collection; use \
                 fewer partitions, or add memory"
            )));
        }
        let capacity = (limit / LIMIT_BYTES_PER_REPLICA).saturating_mul(nodes as u64);
        let layouts = map.collections.layouts();
        let mut needed =
            count + layouts.map(|(layout, count)| layout.partition.replicas.len() * count).sum::<usize>();
        if let Some(tenant) = tenant.filter(|_| needed as u64 > capacity / 3) {
            let partitions = map
                .collections
                .with_prefix(&format!("{tenant}/"), "")
                .flat_map(|collection| &collection.partitions);
            needed += partitions.map(|partition| partition.replicas.len()).sum::<usize>();
        }
        let mut reserved = self.0.lock();
        reserved.retain(|other| other.strong_count() > 0);
        for other in reserved.iter().filter_map(Weak::upgrade) {
            if other.collection != spec.name && map.resolve(&other.collection).is_none() {
                needed += other.count * weight(&other.collection);
            }
        }
        if needed as u64 <= capacity {
            reserved.push(Arc::downgrade(&new));
            return Ok(new);
        }
        Err(ApiError::LimitReached(format!(
            "no room for {count} more replicas: memory.max_heap_mb allows {capacity}, and a tenant half of those that \
             others leave; use fewer partitions, delete a collection, or add memory"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::test_node::placement;

    #[test]
    fn tenant_leaves_replicas_for_others() {
        let mut map = placement(0);
        let mut old = placement(3_190).collection("c").unwrap().clone();
        old.spec.name = "a/old".to_owned();
        map.collections = [old].into();
        let capacity = ReplicaCapacity::default();
        let reserve = |name: &str, partitions| {
            let spec = CollectionSpec { name: name.to_owned(), partitions, ..Default::default() };
            capacity.reserve(&map, &spec, 6_400 * LIMIT_BYTES_PER_REPLICA)
        };
        assert!(reserve("a/new", 21).is_err() && reserve("new", 101).is_err());
        assert!(reserve("b/new", 50).is_ok());
        let _running = reserve("a/new", 20).unwrap();
        assert!(reserve("a/more", 1).is_err() && reserve("b/new", 51).is_err());
        assert!(reserve("a/old", 99).is_ok(), "the catalogue reports the conflict");
    }
}
