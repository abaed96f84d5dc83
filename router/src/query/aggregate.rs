//! Aggregations over the records that match a filter. Each partition aggregates its own records, and the
//! router merges the results.

use flotilla_meter as meter;
use flotilla_model::aggregate::{NamedAggregation, PartialResult, has_exact_groups, ignored_values};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{CheckedAggregations, aggregate_response_to_wire};
use flotilla_proto::shared_query::SharedFilter;
use flotilla_proto::{shard, v1};
use tonic::Status;

use crate::nodes::fanout::unless_stale;
use crate::nodes::task::{MemoryGrowth, run_repeatable};
use crate::request::read_context::ReadContext;

/// Computes the aggregations. Returns `None` if the placement is stale.
pub(crate) async fn aggregate(
    context: ReadContext<'_>,
    filter: Option<SharedFilter>,
    aggregations: &CheckedAggregations,
) -> Result<Option<v1::AggregateResponse>, Status> {
    let log_index = |response: &shard::AggregateResponse| response.log_index;
    for round in aggregations.rounds() {
        let calls = context.call_all("aggregate", log_index, |shard, call| {
            shard.aggregate(call, round.node_request(filter.clone(), 0))
        });
        let Some((responses, mut coverage)) = unless_stale(calls.await)? else { return Ok(None) };
        if let Some(response) = merge(&round.list, responses, &mut coverage.warnings).await? {
            return Ok(Some(v1::AggregateResponse { coverage: Some(coverage), ..response }));
        }
    }
    Err(omitted_groups())
}

/// The error after the last [round](CheckedAggregations::rounds). A partition fails instead of omitting
/// groups there.
pub(super) fn omitted_groups() -> Status {
    invalid_result("a partition has omitted groups that an exact result needs")
}

/// Merges the results of the partitions; `None` if they have omitted groups that matter. Adds a warning for
/// each field with values that are not part of its metrics.
pub(super) async fn merge(
    aggregations: &[NamedAggregation],
    responses: Vec<shard::AggregateResponse>,
    warnings: &mut Vec<String>,
) -> Result<Option<v1::AggregateResponse>, Status> {
    let (growth, merged) =
        run_repeatable(|| (MemoryGrowth::start(), merge_results(aggregations, &responses))).await;
    let Some((response, ignored)) = merged? else { return Ok(None) };
    RequestAccount::reserve_for_response(growth.bytes())?;
    warnings.extend(ignored);
    Ok(Some(response))
}

fn merge_results(
    aggregations: &[NamedAggregation],
    responses: &[shard::AggregateResponse],
) -> Result<Option<(v1::AggregateResponse, Vec<String>)>, Status> {
    let mut merged = PartialResult::new(aggregations);
    for response in responses {
        meter::charge(2 * response.counted.len());
        let partial = PartialResult::decode(&response.counted, aggregations).map_err(invalid_result)?;
        merged.merge(partial).map_err(invalid_result)?;
    }
    // A single partition has sent exactly the first groups.
    if responses.len() > 1 && !has_exact_groups(aggregations, &merged.aggregations) {
        return Ok(None);
    }
    let warnings =
        ignored_values(aggregations, &merged.aggregations).into_iter().map(ignored_warning).collect();
    Ok(Some((aggregate_response_to_wire(aggregations, merged).map_err(invalid)?, warnings)))
}

fn invalid_result(error: impl std::fmt::Display) -> Status {
    ApiError::Internal(error.to_string()).into()
}

fn ignored_warning((field, count): (&str, u64)) -> String {
    match count {
        1 => format!("the metrics of `{field}` ignore 1 value that is not a number"),
        _ => format!("the metrics of `{field}` ignore {count} values that are not numbers"),
    }
}
