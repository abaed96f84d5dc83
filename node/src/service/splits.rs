//! Chooses the keys at which ranges are split when a collection with strategy `range` grows.
//!
//! All keys of a partition are read once, in order, and a sample of them is kept: small enough for memory,
//! large enough for an even split. The partitions with the most bytes are split first. A split moves no data:
//! both halves stay in the same partition.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_meta::plan::PlanInput;
use flotilla_model::ids::Epoch;
use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::placement::{CollectionPlacement, Partition};
use flotilla_model::record::Key;
use flotilla_model::schema::Strategy;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{decode_key, key_to_wire};
use flotilla_proto::shard;
use flotilla_raft::peers::Peers;

use super::node_handles::NodeHandles;

/// Maximum number of sampled keys per partition.
const SAMPLED_KEYS_MAX: usize = 4_096;
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// A regular sample of ascending keys.
#[derive(Debug, Default)]
struct KeySample {
    keys: Vec<Key>,
    added: u64,
    /// The sample contains every 2^`interval_log2`-th key.
    interval_log2: u32,
}

impl KeySample {
    fn add(&mut self, key: Key) {
        if self.added.is_multiple_of(1 << self.interval_log2) {
            self.keys.push(key);
        }
        self.added += 1;
        if self.keys.len() > SAMPLED_KEYS_MAX {
            self.keys = self.keys.drain(..).step_by(2).collect();
            self.interval_log2 += 1;
        }
    }

    /// Returns the keys that divide the sample into `parts` equal parts.
    fn split_keys(&self, parts: usize) -> Vec<Key> {
        let mut keys: Vec<Key> =
            (1..parts).filter_map(|n| self.keys.get(n * self.keys.len() / parts).cloned()).collect();
        keys.dedup();
        keys
    }
}

/// Returns the number of ranges for each partition, `ranges` in total. The partitions with the most bytes per
/// range are split first.
fn ranges_per_partition(
    placement: &CollectionPlacement,
    ranges: usize,
    plan_input: &PlanInput,
) -> BTreeMap<usize, usize> {
    let mut range_counts: BTreeMap<usize, usize> = BTreeMap::new();
    placement.slots.iter().for_each(|owner| *range_counts.entry(usize::from(*owner)).or_default() += 1);
    for _ in placement.slots.len()..ranges {
        let sizes = range_counts.iter_mut().map(|(ordinal, range_count)| {
            let id = placement.partitions.get(*ordinal).map(|partition| partition.id);
            let bytes = id.and_then(|id| plan_input.bytes.get(&id)).copied().unwrap_or(0).max(1);
            (bytes as f64 / *range_count as f64, range_count)
        });
        if let Some((_, range_count)) = sizes.max_by(|(a, _), (b, _)| a.total_cmp(b)) {
            *range_count += 1;
        }
    }
    range_counts
}

/// Returns the keys at which ranges must be split for this number of partitions. Empty for other strategies
/// than `range`.
pub(super) async fn choose_split_keys(
    handles: &NodeHandles,
    placement: &CollectionPlacement,
    partitions: u32,
    plan_input: &PlanInput,
) -> Result<Vec<Key>, ApiError> {
    if !matches!(placement.spec.strategy, Strategy::Range { .. }) {
        return Ok(Vec::new());
    }
    let mut splits = Vec::new();
    for (ordinal, range_count) in ranges_per_partition(placement, partitions as usize, plan_input) {
        let current = placement.slots.iter().filter(|owner| usize::from(**owner) == ordinal).count();
        let Some(partition) = placement.partitions.get(ordinal).filter(|_| range_count > current) else {
            continue;
        };
        let sample = sample_partition(handles, placement, partition).await?;
        splits.extend(sample.split_keys(1 + range_count - current));
    }
    splits.sort();
    Ok(splits)
}

/// Samples the keys of a partition, from a replica on this node or on another one.
async fn sample_partition(
    handles: &NodeHandles,
    placement: &CollectionPlacement,
    partition: &Partition,
) -> Result<KeySample, ApiError> {
    if let Ok(Some(replica)) = handles.registry.replica(partition.id, Epoch(0), PAGE_TIMEOUT).await {
        let mut sample = KeySample::default();
        replica.for_each_key(|key| sample.add(key)).await?;
        return Ok(sample);
    }
    let mut last_error = ApiError::Unavailable(format!("partition {} has no replica", partition.id));
    for node in &partition.replicas {
        match sample_remote(&handles.peers, placement, partition, *node).await {
            Ok(sample) => return Ok(sample),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn sample_remote(
    peers: &Peers,
    placement: &CollectionPlacement,
    partition: &Partition,
    node: flotilla_model::ids::NodeId,
) -> Result<KeySample, ApiError> {
    let mut client = peers.shard(node)?;
    let mut sample = KeySample::default();
    let mut after = None;
    loop {
        let target = shard::Target {
            past: None,
            collection_id: placement.id.to_string(),
            partition: partition.id.0,
            epoch: placement.epoch.0,
            fresh: Some(shard::Freshness {
                consistency: flotilla_proto::v1::Consistency::Any.into(),
                ..Default::default()
            }),
        };
        let page = shard::ScanRequest { target: Some(target), limit: LIMIT_MAX, after, ..Default::default() };
        let mut request = tonic::Request::new(page);
        request.set_timeout(PAGE_TIMEOUT);
        let page = client.scan(request).await;
        let page = page.map_err(|status| ApiError::Unavailable(status.message().to_owned()))?.into_inner();
        let mut last = None;
        for record in page.records {
            let key = decode_key("record.key", &record)?;
            last = Some(key_to_wire(&key));
            sample.add(key);
        }
        if !page.more || last.is_none() {
            return Ok(sample);
        }
        after = last;
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::{Epoch, NodeId, PartitionId};
    use flotilla_model::schema::CollectionSpec;

    use super::*;

    #[test]
    fn key_sample_is_bounded_and_even() {
        let mut sample = KeySample::default();
        (0..100_000).for_each(|key| sample.add(Key::Number(key)));
        assert!(
            sample.keys.len() <= SAMPLED_KEYS_MAX && sample.keys.len() > SAMPLED_KEYS_MAX / 4,
            "{}",
            sample.keys.len()
        );
        let parts: Vec<u64> = sample
            .split_keys(4)
            .into_iter()
            .map(|key| match key {
                Key::Number(n) => n,
                Key::Text(_) => 0,
            })
            .collect();
        let expected = [25_000, 50_000, 75_000];
        assert!(parts.iter().zip(expected).all(|(a, b)| a.abs_diff(b) < 200), "{parts:?}");
        assert!(KeySample::default().split_keys(3).is_empty());
    }

    #[test]
    fn largest_partitions_are_split_first() {
        let splits = vec![Key::Number(10), Key::Number(20)];
        let placement = CollectionPlacement {
            id: uuid::Uuid::nil(),
            spec: CollectionSpec { strategy: Strategy::Range { splits }, ..Default::default() },
            epoch: Epoch(1),
            partitions: (1..=2).map(|id| Partition::new(PartitionId(id), vec![NodeId(1)])).collect(),
            slots: vec![0, 0, 1].into(),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        };
        let mut plan_input = PlanInput::default();
        plan_input.bytes.extend([(PartitionId(1), 100), (PartitionId(2), 900)]);
        assert_eq!(ranges_per_partition(&placement, 6, &plan_input), BTreeMap::from([(0, 2), (1, 4)]));
        assert_eq!(ranges_per_partition(&placement, 2, &plan_input), BTreeMap::from([(0, 2), (1, 1)]));
    }
}
