//! Aggregations over the records that match a filter. Each partition aggregates its own records, and the
//! router merges the results.

use std::collections::BTreeMap;

use flotilla_model::aggregate::{NamedAggregation, PartialResult, ignored_values};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{aggregate_response_to_wire, aggregations_from_wire};
use flotilla_proto::{shard, v1};
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::unless_stale;
use crate::nodes::task::TimeSlice;
use crate::records::read::keys;
use crate::request::read_context::ReadContext;
use crate::request::record_request::{Action, RecordRequest};
use crate::request::unknown_fields::RequestFields;

/// A partial result, its decoded form and its part of the response together take about this multiple of its
/// encoded size.
const RESULT_FACTOR: usize = 4;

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
        let log_index = |response: &shard::AggregateResponse| response.log_index;
        let calls = context.call_all("aggregate", log_index, |shard, call| {
            let filter = request.node_filter();
            let aggregations = request.action.0.clone();
            shard.aggregate(call, shard::AggregateRequest { target: None, filter, aggregations, view: 0 })
        });
        let Some((responses, mut coverage)) = unless_stale(calls.await)? else { continue };
        let mut response = merge(&aggregations, responses, &mut coverage.warnings).await?;
        response.coverage = Some(coverage);
        let fields = RequestFields::of_filter(request.filter.as_deref());
        context.add_warnings(&mut response.coverage, fields.and_aggregations(&request.action.0)).await;
        return Ok(response);
    }
}

/// Merges the results of the partitions. Adds a warning for each field with values that are not part of its
/// metrics.
pub(super) async fn merge(
    aggregations: &[NamedAggregation],
    responses: Vec<shard::AggregateResponse>,
    warnings: &mut Vec<String>,
) -> Result<v1::AggregateResponse, Status> {
    let mut merged = PartialResult::new(aggregations);
    let mut slice = TimeSlice::start();
    for response in responses {
        slice.yield_if_over().await;
        RequestAccount::reserve_for_response(response.counted.len() * RESULT_FACTOR)?;
        let partial = PartialResult::decode(&response.counted, aggregations).map_err(invalid_result)?;
        merged.merge(partial).map_err(invalid_result)?;
    }
    warnings.extend(ignored_values(aggregations, &merged.aggregations).into_iter().map(ignored_warning));
    aggregate_response_to_wire(aggregations, merged).map_err(invalid)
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
