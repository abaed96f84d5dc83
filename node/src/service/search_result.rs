//! Converts the result of a search to its response.

use std::time::Duration;

use bytes::Bytes;
use flotilla_model::ids::PartitionId;
use flotilla_proto::convert::{key_to_wire, value_to_wire};
use flotilla_proto::{shard, v1};
use flotilla_query::{Group, PartialHit, PlanReport};

use crate::partition::PartitionSearchResult;

/// Returns the response to a search of `partition`. `records` contains the encoded records of its hits. With
/// `explain`, the response contains the execution plan.
pub(super) fn search_result_to_wire(
    partition: PartitionId,
    found: &PartitionSearchResult,
    records: Vec<Bytes>,
    explain: bool,
) -> shard::SearchResponse {
    let result = &found.answer;
    shard::SearchResponse {
        hits: result.hits.iter().map(hit_to_wire).collect(),
        log_index: found.view.at,
        plan: explain.then(|| plan_to_wire(partition, &result.plan, found.cache_duration)),
        groups: result.groups.iter().map(group_to_wire).collect(),
        records,
        last_hit: result.last_hit.as_ref().map(hit_to_wire),
    }
}

fn group_to_wire(group: &Group) -> shard::PartialGroup {
    shard::PartialGroup {
        value: Some(value_to_wire(&group.value)),
        hits: group.hits.iter().map(hit_to_wire).collect(),
    }
}

pub(super) fn hit_to_wire(hit: &PartialHit) -> shard::PartialHit {
    shard::PartialHit { key: Some(key_to_wire(&hit.key)), distance: hit.distance, version: hit.version }
}

fn plan_to_wire(partition: PartitionId, plan: &PlanReport, cached: Option<Duration>) -> v1::PartitionPlan {
    v1::PartitionPlan {
        partition: partition.0,
        plan: plan.step_names(),
        segments: plan.segments,
        distances: plan.distances,
        unindexed: plan.unindexed,
        matches: plan.matches,
        visited: plan.visited,
        micros: if cached.is_some() { 0 } else { plan.micros },
        waited_micros: cached
            .map_or(plan.waited_micros, |time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX)),
        rounds: plan.rounds,
        ef: u32::try_from(plan.ef()).unwrap_or(u32::MAX),
        cached: cached.is_some(),
        device: plan.device.clone().unwrap_or_default(),
        pending_vectors: 0,
    }
}
