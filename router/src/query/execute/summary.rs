//! The total and the aggregations of a query. Each partition computes them in its pinned view.
//!
//! The matches of a query are the records that would be hits without any limit. A filter describes them in most cases. Otherwise the
//! router runs the stage with the largest limit, and lists the keys of its hits.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::aggregate::PartialResult;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::query::{Candidate, Operation, Source, Stage};
use flotilla_model::schema::VectorForm;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::convert::{aggregate_response_to_wire, aggregations_from_wire};
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use tonic::Status;

use super::execution::Execution;
use super::node_search::RecordScope;
use super::stage;
use super::views::{Interruption, invalid_response};
use crate::nodes::task::TimeSlice;
use crate::query::aggregate::{RESULT_FACTOR, ignored_warnings};

/// Adds the requested total and aggregations to the response. `fetched` are its hits.
pub(super) async fn add(
    execution: &mut Execution<'_>,
    fetched: &[(Candidate, Bytes)],
) -> Result<(), Interruption> {
    let requested = execution.output.requested;
    let aggregates_hits = execution.output.aggregates_hits && !requested.aggregations.is_empty();
    if aggregates_hits {
        let scope = RecordScope::default().among(fetched.iter().map(|(hit, _)| hit));
        execution.response.results = aggregate(execution, &scope, requested.aggregations).await?.results;
        // A newer view can have other values than the hits.
        if execution.views.take_changed() {
            return Err(Interruption::ViewLost);
        }
    }
    if aggregates_hits && !requested.with_total {
        return Ok(());
    }
    // The plan describes only the stages that found the hits.
    let stage_count = execution.response.stages.len();
    let filter = matches(execution, &execution.query.root, 0).await?;
    execution.response.stages.truncate(stage_count);
    CompiledFilter::new(&filter, &execution.views.context.placement.spec)
        .map_err(|violation| violation.with_prefix("matches"))?;
    let scope = RecordScope::matching([&filter]);
    let count = if aggregates_hits || requested.aggregations.is_empty() {
        // A node needs at least one aggregation.
        let kind = Some(v1::aggregation::Kind::Metric(v1::aggregation::Metric::Count.into()));
        let only_count =
            BTreeMap::from([("count".to_owned(), v1::Aggregation { kind, ..Default::default() })]);
        aggregate(execution, &scope, &only_count).await?.count
    } else {
        let response = aggregate(execution, &scope, requested.aggregations).await?;
        execution.response.results = response.results;
        response.count
    };
    execution.response.total = requested.with_total.then_some(count);
    Ok(())
}

/// Returns the condition for the matches of a stage, without its first `inherited` filters.
fn matches<'a, 'e>(
    execution: &'e mut Execution<'a>,
    stage: &'a Stage,
    inherited: usize,
) -> BoxFuture<'e, Result<Filter, Interruption>> {
    Box::pin(async move {
        let source_conditions = stage.source().map_or(Some(Vec::new()), conditions_of);
        let Some(mut conditions) = source_conditions.filter(|_| stage.threshold.is_none()) else {
            let hits = stage::run(execution, stage, LIMIT_MAX as usize).await?;
            execution.response.matches_truncated |= hits.len() == LIMIT_MAX as usize;
            return Ok(Filter::Keys(hits.into_iter().map(|hit| hit.key).collect()));
        };
        conditions.extend(stage.filters[inherited..].iter().map(|filter| Filter::clone(filter)));
        match &stage.operation {
            Operation::Rescore(_, filter) => conditions.extend(filter.clone()),
            Operation::Diversify(diversity) => {
                conditions.push(Filter::HasVector(diversity.vector_name.clone()))
            }
            Operation::Source(_) | Operation::Fuse(_) | Operation::Formula(_) => {}
        }
        let mut alternatives = Vec::with_capacity(stage.inputs.len());
        for input in &stage.inputs {
            alternatives.push(matches(execution, input, stage.filters.len()).await?);
        }
        match alternatives.len() {
            0 | 1 => conditions.extend(alternatives),
            _ => conditions.push(Filter::Any(alternatives)),
        }
        Ok(if conditions.len() == 1 { conditions.remove(0) } else { Filter::All(conditions) })
    })
}

/// Returns the conditions for the records that a source finds. Returns `None` if no filter can describe them.
fn conditions_of(source: &Source) -> Option<Vec<Filter>> {
    if source.nearest_field().is_some_and(|field| field.spec.form == VectorForm::Sparse) {
        return None;
    }
    Some(match source {
        Source::Nearest(field, _) => vec![Filter::HasVector(field.name.clone())],
        Source::Examples(field, examples) => {
            vec![Filter::HasVector(field.name.clone()), Filter::Not(Box::new(Filter::Keys(examples.keys())))]
        }
        Source::Text(text) => vec![text.to_filter()?],
        Source::Scan(_) | Source::Sample(_) => Vec::new(),
        Source::Nothing => vec![Filter::Any(Vec::new())],
    })
}

async fn aggregate(
    execution: &mut Execution<'_>,
    scope: &RecordScope,
    wire: &BTreeMap<String, v1::Aggregation>,
) -> Result<v1::AggregateResponse, Interruption> {
    let aggregations = aggregations_from_wire(wire.clone(), &execution.views.context.placement.spec)?;
    let partitions = (0..execution.views.partition_count()).filter(|partition| scope.includes(*partition));
    let requests: Vec<_> = partitions.map(|partition| (partition, partition)).collect();
    let responses = execution.views.call("aggregate", &requests, |partition, view, mut shard, call| {
        let filter = scope.filter_for(*partition);
        let message = call.request(shard::AggregateRequest {
            target: call.target(),
            filter,
            aggregations: wire.clone(),
            view,
        });
        async move { shard.aggregate(message).await }
    });
    let mut merged = PartialResult::new(&aggregations);
    let mut slice = TimeSlice::start();
    for response in responses.await?.into_iter().flatten() {
        slice.yield_if_over().await;
        RequestAccount::reserve_for_response(response.counted.len() * RESULT_FACTOR).map_err(Status::from)?;
        let partial = PartialResult::decode(&response.counted, &aggregations).map_err(invalid_response)?;
        merged.merge(partial).map_err(invalid_response)?;
    }
    execution.warnings.extend(ignored_warnings(&aggregations, &merged));
    Ok(aggregate_response_to_wire(&aggregations, merged)?)
}
