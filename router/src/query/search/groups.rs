//! Grouped search over all partitions.
//!
//! Each partition returns its nearest groups, as many as the request wants. These lists contain the nearest groups of the whole
//! collection: a group that precedes another one in the partition of its best hit precedes it everywhere. The **other** hits of
//! a winning group may be in partitions that did not return the group. So the router calls each partition that may have more
//! groups a second time, in the same view, for the winning groups that it did not return.

use flotilla_proto::shard;

use super::plan::SearchPlan;
use super::scatter::search_partitions;
use super::{PartitionHits, SearchState, ViewRead, is_view_gone};
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::fanout::CallError;
use crate::nodes::merge;
use crate::nodes::merge::Group;
use crate::request::read_context::ReadContext;

/// Returns the nearest groups of all partitions, or how many groups are affected if a view is gone.
pub(super) async fn merge_partition_groups(
    context: ReadContext<'_>,
    plan: &SearchPlan,
    mut parts: Vec<PartitionHits>,
    state: &mut SearchState,
) -> Result<ViewRead<Vec<Group>>, CallError> {
    let Some((_, size)) = plan.groups else { return Ok(ViewRead::Complete(vec![])) };
    let winners = merge::groups(parts.iter().map(|part| part.groups.clone()).collect(), plan.limit, size);
    // Each request, with the position of its partition.
    let requests: Vec<(usize, shard::SearchRequest)> = parts
        .iter()
        .filter_map(|part| Some((part.from, second_request(plan, part, &winners, state)?)))
        .collect();
    if requests.is_empty() {
        return Ok(ViewRead::Complete(winners));
    }
    let view = context.view;
    let results = match search_partitions(context, &requests, &state.views).await {
        Err(CallError::Failed(status)) if is_view_gone(&status) => {
            return Ok(ViewRead::Vanished(winners.len()));
        }
        results => results?,
    };
    for ((from, _), result) in requests.iter().zip(results) {
        let Some(part) = parts.iter_mut().find(|part| part.from == *from) else { continue };
        match result {
            Ok(PartitionResponse { value: mut response, .. }) => {
                state.is_cut |= response.groups_truncated;
                state.merge_plan(view.partitions[*from].id, response.plan.take());
                part.groups.extend(PartitionHits::new(*from, plan, response)?.groups);
            }
            Err(status) => {
                // The first response alone would be incomplete, so the whole partition is left out. The coverage lists it.
                state.covered.record_missing(view.partitions[*from].id, &status);
                state.views[*from] = None;
                part.groups.clear();
            }
        }
    }
    Ok(ViewRead::Complete(merge::groups(
        parts.into_iter().map(|part| part.groups).collect(),
        plan.limit,
        size,
    )))
}

/// Returns the second request to a partition, or `None` if its first response was complete.
fn second_request(
    plan: &SearchPlan,
    part: &PartitionHits,
    winners: &[Group],
    state: &SearchState,
) -> Option<shard::SearchRequest> {
    if part.groups.len() < plan.limit && !part.is_cut {
        return None;
    }
    let is_new = |winner: &&Group| part.groups.iter().all(|group| group.key != winner.key);
    let groups: Vec<_> = winners.iter().filter(is_new).map(|winner| winner.value.clone()).collect();
    state.views.get(part.from).copied().flatten()?;
    (!groups.is_empty()).then(|| shard::SearchRequest { groups, ..plan.vector_request.clone() })
}
