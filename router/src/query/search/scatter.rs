//! Sends a search to each partition, optionally in the views of an earlier call.

use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_proto::shard;
use futures::future::BoxFuture;
use tonic::Status;

use super::plan::SearchPlan;
use super::shared_calls::SharedCalls;
use super::{PartitionHits, SearchState};
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::fanout::{CallError, ReplicaSelector};
use crate::request::read_context::ReadContext;

/// By position of the partition: the node and the log index of the view that answered, or the error.
pub(super) type PartitionViews = Vec<Result<(NodeId, LogIndex), Status>>;

/// Sends the same search to each partition, in the given `views` if there are any.
pub(super) async fn scatter(
    context: ReadContext<'_>,
    request: &shard::SearchRequest,
    views: Option<&PartitionViews>,
) -> Result<Vec<Result<PartitionResponse<shard::SearchResponse>, Status>>, CallError> {
    call_each_partition(context, views, |partition, log_index, replicas| {
        context.call_by("search", partition, replicas, move |mut shard, call| {
            let message = shard::SearchRequest { target: call.target(), view: log_index, ..request.clone() };
            let message = call.request(message);
            async move { shard.search(message).await }
        })
    })
    .await
}

/// Like [`scatter`] without views, but shares the calls with other searches.
pub(super) async fn scatter_shared(
    context: ReadContext<'_>,
    request: &shard::SearchRequest,
    shared: &SharedCalls,
) -> Result<Vec<Result<PartitionResponse<shard::SearchResponse>, Status>>, CallError> {
    call_each_partition(context, None, |partition, _, replicas| {
        context
            .call_by("search", partition, replicas, move |client, call| shared.search(client, call, request))
    })
    .await
}

/// Sends searches to some partitions, each given by its position, in the views of an earlier call. Returns the results in the
/// order of the requests.
pub(super) async fn search_partitions(
    context: ReadContext<'_>,
    requests: &[(usize, shard::SearchRequest)],
    views: &[Option<(NodeId, LogIndex)>],
) -> Result<Vec<Result<PartitionResponse<shard::SearchResponse>, Status>>, CallError> {
    let call_partition = |(from, message): &(usize, shard::SearchRequest)| -> BoxFuture<'_, _> {
        let (node, view) = views.get(*from).copied().flatten().unwrap_or_default();
        let (partition, message) = (context.view.partitions[*from].id, message.clone());
        context.call_by("search", partition, ReplicaSelector::WithView(node, view), move |mut shard, call| {
            let message = shard::SearchRequest { target: call.target(), view, ..message.clone() };
            let message = call.request(message);
            async move { shard.search(message).await }
        })
    };
    context.gather(requests.iter().map(call_partition).collect()).await
}

/// Calls each partition and returns the results in the order of the partitions. With `views`, uses them and skips the
/// partitions that failed before.
pub(super) async fn call_each_partition<'a, T>(
    context: ReadContext<'a>,
    views: Option<&PartitionViews>,
    call: impl Fn(
        PartitionId,
        LogIndex,
        ReplicaSelector<'a>,
    ) -> BoxFuture<'a, Result<PartitionResponse<T>, CallError>>,
) -> Result<Vec<Result<PartitionResponse<T>, Status>>, CallError> {
    let partitions = &context.view.partitions;
    let mut missing: Vec<Option<Status>> = Vec::with_capacity(partitions.len());
    let mut calls = Vec::with_capacity(partitions.len());
    for (index, partition) in partitions.iter().enumerate() {
        match views.and_then(|views| views.get(index)) {
            None => calls.push(call(partition.id, 0, ReplicaSelector::AllowedBy(context.options))),
            Some(Ok((node, log_index))) => {
                calls.push(call(partition.id, *log_index, ReplicaSelector::WithView(*node, *log_index)))
            }
            Some(Err(status)) => {
                missing.push(Some(status.clone()));
                continue;
            }
        }
        missing.push(None);
    }
    let mut results = context.gather(calls).await?.into_iter();
    let not_called = || Err(Status::unavailable("the partition was not called"));
    let to_result = |missing: Option<Status>| match missing {
        Some(status) => Err(status),
        None => results.next().unwrap_or_else(not_called),
    };
    Ok(missing.into_iter().map(to_result).collect())
}

/// Returns the same request with another number of hits.
pub(super) fn with_limit(request: &shard::SearchRequest, limit: u32) -> shard::SearchRequest {
    let mut request = request.clone();
    if let Some(search) = &mut request.search {
        search.limit = Some(limit);
    }
    request
}

/// Runs a search in the views of the first one.
pub(super) async fn search_again(
    context: ReadContext<'_>,
    plan: &SearchPlan,
    request: &shard::SearchRequest,
    state: &mut SearchState,
) -> Result<Vec<PartitionHits>, CallError> {
    let no_response = || Status::unavailable("the partition did not respond to the first search");
    let views: PartitionViews = state.views.iter().map(|view| view.ok_or_else(no_response)).collect();
    let results = scatter(context, request, Some(&views)).await?;
    collect(context, plan, results.into_iter().enumerate(), state)
}

/// Converts the responses of partitions. Records those that did not answer.
pub(super) fn collect(
    context: ReadContext<'_>,
    plan: &SearchPlan,
    results: impl Iterator<Item = (usize, Result<PartitionResponse<shard::SearchResponse>, Status>)>,
    state: &mut SearchState,
) -> Result<Vec<PartitionHits>, CallError> {
    let mut parts = Vec::new();
    for (from, result) in results {
        let Some(partition) = context.view.partitions.get(from) else { continue };
        match result {
            Ok(PartitionResponse { value: mut response, .. }) => {
                state.merge_plan(partition.id, response.plan.take());
                parts.push(PartitionHits::new(from, plan, response)?);
            }
            Err(status) => {
                state.covered.record_missing(partition.id, &status);
                if let Some(view) = state.views.get_mut(from) {
                    *view = None;
                }
            }
        }
    }
    Ok(parts)
}
