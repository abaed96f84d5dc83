//! Decides from stored bytes when a collection needs more partitions. The leader of the meta group calls
//! this.
//!
//! Full vectors with clusters do not count for more partitions. One partition uses all cores for them and
//! never copies them, and a search of ten partitions costs several times as much as that of one partition
//! with all rows.
//!
//! On a node that runs alone, a collection starts with few partitions and gets more once it is large. Above a
//! second threshold the node recommends a cluster. In a cluster, a partition is also the unit of healing and
//! balancing. So all its bytes count there, and the number of partitions doubles when they reach the
//! threshold on average. Pure functions.

use std::collections::BTreeMap;

use flotilla_model::ids::PartitionId;
use flotilla_model::limits::PARTITIONS_MAX;
use flotilla_model::placement::PlacementMap;
use smart_default::SmartDefault;

/// Size thresholds for growth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct GrowthThresholds {
    /// Stored bytes of a collection above which it gets [`GrowthThresholds::partitions`] partitions; 0
    /// disables this.
    #[default(10 << 30)]
    pub grow_bytes: u64,
    /// Stored bytes of all collections above which a cluster is recommended; 0 disables this.
    #[default(100 << 30)]
    pub advise_bytes: u64,
    /// Number of partitions of a collection after growth.
    #[default(10)]
    pub partitions: u32,
}

/// Recommended actions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GrowthAdvice {
    /// Collections to grow: (name, number of partitions).
    pub grow: Vec<(String, u32)>,
    /// Total stored bytes, if they exceed the threshold for a cluster.
    pub cluster: Option<u64>,
}

/// Returns the actions. Skips collections that are already growing, and those
/// with strategy `range` (the user chose their partitions). `clustered_bytes` is the part of `bytes` that
/// consists of full vectors with clusters.
pub fn recommend(
    map: &PlacementMap,
    bytes: &BTreeMap<PartitionId, u64>,
    clustered_bytes: &BTreeMap<PartitionId, u64>,
    thresholds: &GrowthThresholds,
) -> GrowthAdvice {
    let is_alone = map.nodes.len() == 1;
    let mut advice = GrowthAdvice::default();
    let total = bytes.values().copied().fold(0, u64::saturating_add);
    // A collection above the threshold has at least one partition of this size.
    let large =
        bytes.iter().filter(|(_, bytes)| **bytes >= thresholds.grow_bytes / u64::from(PARTITIONS_MAX));
    let candidates: BTreeMap<_, _> =
        large.filter_map(|(id, _)| map.collections.by_partition(*id)).map(|c| (&c.spec.name, c)).collect();
    for collection in candidates.into_values() {
        let stored: u64 = collection.partitions.iter().filter_map(|p| bytes.get(&p.id)).sum();
        let clustered: u64 = collection.partitions.iter().filter_map(|p| clustered_bytes.get(&p.id)).sum();
        let present = u32::try_from(collection.partitions.len()).unwrap_or(u32::MAX);
        let (counted, partitions) = if is_alone {
            (stored.saturating_sub(clustered), thresholds.partitions)
        } else {
            (stored / u64::from(present.max(1)), present.saturating_mul(2).min(PARTITIONS_MAX))
        };
        let can_grow = collection.slot_move.is_none() && collection.spec.strategy.is_hashed();
        if thresholds.grow_bytes > 0 && counted >= thresholds.grow_bytes && partitions > present && can_grow {
            advice.grow.push((collection.spec.name.clone(), partitions));
        }
    }
    advice.cluster =
        (is_alone && thresholds.advise_bytes > 0 && total >= thresholds.advise_bytes).then_some(total);
    advice
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::{Epoch, NodeId};
    use flotilla_model::placement::{CollectionPlacement, Node, Partition};
    use flotilla_model::schema::{CollectionSpec, Strategy};

    use super::*;

    fn map(nodes: u64, partitions: u64) -> PlacementMap {
        let collection = CollectionPlacement {
            id: uuid::Uuid::nil(),
            spec: CollectionSpec { name: "c".into(), ..Default::default() },
            epoch: Epoch(1),
            partitions: (1..=partitions).map(|id| Partition::new(PartitionId(id), vec![NodeId(1)])).collect(),
            slots: Vec::new().into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        let node = |id| Node::new(NodeId(id), uuid::Uuid::from_u128(id.into()), "inproc");
        let nodes = (1..=nodes).map(node).collect();
        PlacementMap { nodes, collections: [collection].into(), ..Default::default() }
    }

    #[test]
    fn vectors_with_clusters_count_only_for_the_cluster() {
        let thresholds = GrowthThresholds { grow_bytes: 100, advise_bytes: 1_000, partitions: 10 };
        let bytes = |count| BTreeMap::from([(PartitionId(1), count)]);
        let advice = recommend(&map(1, 1), &bytes(1_000), &bytes(901), &thresholds);
        assert_eq!(advice, GrowthAdvice { grow: Vec::new(), cluster: Some(1_000) });
        assert_eq!(recommend(&map(1, 1), &bytes(1_000), &bytes(900), &thresholds).grow.len(), 1);
    }

    #[test]
    fn large_collection_gets_partitions_once() {
        let thresholds = GrowthThresholds { grow_bytes: 100, advise_bytes: 1_000, partitions: 10 };
        let bytes = |each| (1..=10).map(|id| (PartitionId(id), each)).collect::<BTreeMap<_, u64>>();
        assert_eq!(recommend(&map(1, 4), &bytes(24), &BTreeMap::new(), &thresholds), GrowthAdvice::default());
        assert_eq!(
            recommend(&map(1, 4), &bytes(25), &BTreeMap::new(), &thresholds).grow,
            [("c".to_owned(), 10)]
        );
        let large = recommend(&map(1, 10), &bytes(100), &BTreeMap::new(), &thresholds);
        assert_eq!((large.grow.len(), large.cluster), (0, Some(1_000)));
        let in_cluster = |each| recommend(&map(3, 4), &bytes(each), &bytes(each), &thresholds);
        assert_eq!(in_cluster(99), GrowthAdvice::default());
        assert_eq!(in_cluster(1_000), GrowthAdvice { grow: vec![("c".to_owned(), 8)], cluster: None });
        let mut by_shard_key = map(1, 4);
        by_shard_key.collections.first_mut().unwrap().spec.strategy = Strategy::ShardKey { delimiter: b'/' };
        assert_eq!(
            recommend(&by_shard_key, &bytes(25), &BTreeMap::new(), &thresholds).grow,
            [("c".to_owned(), 10)]
        );
        let mut by_ranges = map(1, 4);
        by_ranges.collections.first_mut().unwrap().spec.strategy = Strategy::Range { splits: Vec::new() };
        assert_eq!(recommend(&by_ranges, &bytes(25), &BTreeMap::new(), &thresholds).grow, []);
        let disabled = GrowthThresholds { grow_bytes: 0, advise_bytes: 0, ..thresholds };
        assert_eq!(
            recommend(&map(1, 1), &bytes(u64::MAX), &BTreeMap::new(), &disabled),
            GrowthAdvice::default()
        );
    }
}
