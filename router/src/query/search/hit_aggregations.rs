//! Aggregations over the hits of a search. Each partition aggregates its own winners, in the searched view.

use std::collections::BTreeMap;

use flotilla_model::aggregate::PartialResult;
use flotilla_model::filter::Filter;
use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_model::record::Key;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{aggregate_response_to_wire, aggregations_from_wire, filter_to_wire};
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use tonic::{Code, Status};

use super::records::FetchedHit;
use super::{SearchState, ViewRead};
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::fanout::{CallError, ReplicaSelector};
use crate::request::read_context::ReadContext;

/// The winners of one partition: its position, the node and log index of the searched view, and the keys.
struct PartitionWinners {
    from: usize,
    node: NodeId,
    log_index: LogIndex,
    keys: Vec<Key>,
}

/// Groups the winners by partition.
fn by_partition(winners: &[FetchedHit], views: &[Option<(NodeId, LogIndex)>]) -> Vec<PartitionWinners> {
    let mut keys: BTreeMap<usize, Vec<Key>> = BTreeMap::new();
    for FetchedHit { hit, .. } in winners {
        keys.entry(hit.source).or_default().push(hit.key.clone());
    }
    let to_winners = |(from, keys): (usize, Vec<Key>)| {
        let (node, log_index) = views.get(from).copied().flatten()?;
        Some(PartitionWinners { from, node, log_index, keys })
    };
    keys.into_iter().filter_map(to_winners).collect()
}

/// Computes the aggregations of the request over these winners. If a view is gone, its winners count as vanished.
pub(super) async fn aggregate(
    context: ReadContext<'_>,
    request: &v1::SearchRequest,
    winners: &[FetchedHit],
    state: &mut SearchState,
) -> Result<ViewRead<BTreeMap<String, v1::AggregationResult>>, CallError> {
    if request.aggregations.is_empty() {
        return Ok(ViewRead::Complete(BTreeMap::new()));
    }
    let view = context.view;
    let aggregations = aggregations_from_wire(request.aggregations.clone(), &view.spec).map_err(invalid)?;
    let winners_by_partition = by_partition(winners, &state.views);
    let call_partition =
        |winners: &PartitionWinners| -> BoxFuture<'_, Result<PartitionResponse<_>, CallError>> {
            let (log_index, filter) =
                (winners.log_index, filter_to_wire(&Filter::Keys(winners.keys.clone())));
            let (id, replicas) =
                (view.partitions[winners.from].id, ReplicaSelector::WithView(winners.node, log_index));
            context.call_by("aggregate", id, replicas, move |mut shard, call| {
                let message = call.request(shard::AggregateRequest {
                    target: call.target(),
                    filter: Some(filter.clone()),
                    aggregations: request.aggregations.clone(),
                    view: log_index,
                });
                async move { shard.aggregate(message).await }
            })
        };
    let results = match context.gather(winners_by_partition.iter().map(call_partition).collect()).await {
        // The view is gone, after a restart or a change of leader.
        Err(CallError::Failed(status)) if matches!(status.code(), Code::Aborted | Code::NotFound) => {
            return Ok(ViewRead::Vanished(
                winners_by_partition.iter().map(|winners| winners.keys.len()).sum(),
            ));
        }
        results => results?,
    };
    let mut merged = PartialResult::new(&aggregations);
    let invalid_result = |error| Status::from(ApiError::Internal(format!("{error}")));
    for (winners, result) in winners_by_partition.iter().zip(results) {
        let response: shard::AggregateResponse = match result {
            Ok(response) => response.value,
            Err(error) => {
                state.covered.record_missing(view.partitions[winners.from].id, &error);
                state.views[winners.from] = None;
                continue;
            }
        };
        if response.log_index != winners.log_index {
            return Ok(ViewRead::Vanished(winners.keys.len()));
        }
        merged
            .merge(PartialResult::decode(&response.counted, &aggregations).map_err(invalid_result)?)
            .map_err(invalid_result)?;
    }
    Ok(ViewRead::Complete(aggregate_response_to_wire(&aggregations, merged).map_err(invalid)?.results))
}
