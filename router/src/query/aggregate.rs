//! Aggregations over the records that match a filter. Each partition aggregates its own records, and the
//! router merges the results.

use std::collections::BTreeMap;

use flotilla_model::aggregate::{NamedAggregation, PartialResult, ignored_values};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{aggregate_response_to_wire, aggregations_from_wire};
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use tonic::Status;

use crate::Router;
use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::CallError;
use crate::nodes::task::TimeSlice;
use crate::records::read::keys;
use crate::request::read_context::ReadContext;
use crate::request::record_request::{Action, RecordRequest};
use crate::request::unknown_fields::RequestFields;

/// A partial result, its decoded form and its part of the response together take about this multiple of its
/// encoded size.
pub(super) const RESULT_FACTOR: usize = 4;

/// Aggregations by name. Their meaning depends on the schema, and the nodes receive them in this form.
#[derive(Debug)]
pub struct Aggregate(pub BTreeMap<String, v1::Aggregation>);

impl Action for Aggregate {}

/// Computes the aggregations of a request.
pub async fn aggregate(
    router: &Router,
    mut request: RecordRequest<Aggregate>,
    deadline: Deadline,
) -> Result<v1::AggregateResponse, Status> {
    keys::convert_read(router, &mut request, deadline).await?;
    let mut placements = router.placement.sequence(&request.collection, deadline);
    loop {
        let placement = placements.next().await?;
        request.check_filter(&placement.spec)?;
        let aggregations =
            aggregations_from_wire(request.action.0.clone(), &placement.spec).map_err(invalid)?;
        let context = ReadContext { router, placement: &placement, options: &request.read, deadline };
        match attempt(context, &request, &aggregations).await {
            Ok(mut response) => {
                let fields = RequestFields::of_filter(request.filter.as_deref());
                let fields = fields.and_aggregations(&request.action.0);
                context.add_warnings(&mut response.coverage, fields).await;
                return Ok(response);
            }
            Err(CallError::StalePlacement) => {}
            Err(CallError::Failed(status)) => return Err(status),
        }
    }
}

/// Makes one attempt, with one pinned placement.
async fn attempt(
    context: ReadContext<'_>,
    request: &RecordRequest<Aggregate>,
    aggregations: &[NamedAggregation],
) -> Result<v1::AggregateResponse, CallError> {
    let partitions = &context.placement.partitions;
    let calls =
        partitions.iter().map(|partition| -> BoxFuture<'_, Result<PartitionResponse<_>, CallError>> {
            context.call("aggregate", partition.id, |mut shard, call| {
                let message = call.request(shard::AggregateRequest {
                    target: call.target(),
                    filter: request.node_filter(),
                    aggregations: request.action.0.clone(),
                    view: 0,
                });
                async move { shard.aggregate(message).await }
            })
        });
    let results = context.gather(calls.collect()).await?;
    let mut coverage = CoverageBuilder::default();
    let mut merged = PartialResult::new(aggregations);
    let mut slice = TimeSlice::start();
    for (partition, result) in partitions.iter().zip(results) {
        slice.yield_if_over().await;
        let response = coverage
            .record_result(partition.id, result, |response: &shard::AggregateResponse| response.log_index);
        let Some(response) = response else { continue };
        RequestAccount::reserve_for_response(response.value.counted.len() * RESULT_FACTOR)
            .map_err(Status::from)?;
        let partial = PartialResult::decode(&response.value.counted, aggregations).map_err(invalid_result)?;
        merged.merge(partial).map_err(invalid_result)?;
    }
    let warnings = ignored_warnings(aggregations, &merged);
    let mut response = aggregate_response_to_wire(aggregations, merged).map_err(invalid)?;
    response.coverage =
        Some(v1::Coverage { warnings, ..context.router.finish_coverage("aggregate", coverage)? });
    Ok(response)
}

fn invalid_result(error: impl std::fmt::Display) -> Status {
    Status::from(ApiError::Internal(format!("{error}")))
}

/// Describes the values of each field that are not part of its metrics.
pub(super) fn ignored_warnings(aggregations: &[NamedAggregation], result: &PartialResult) -> Vec<String> {
    ignored_values(aggregations, &result.aggregations).into_iter().map(ignored_warning).collect()
}

fn ignored_warning((field, count): (&str, u64)) -> String {
    match count {
        1 => format!("the metrics of `{field}` ignore 1 value that is not a number"),
        _ => format!("the metrics of `{field}` ignore {count} values that are not numbers"),
    }
}
