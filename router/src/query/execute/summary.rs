//! The total and the aggregations of a query. Each partition computes them in its pinned view.

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::query::Candidate;
use flotilla_model::query::matches::{self, OpenPart};
use flotilla_proto::convert::CheckedAggregations;
use flotilla_proto::v1;

use super::execution::Execution;
use super::node_search::RecordScope;
use super::stage::matching_scope;
use super::views::Interruption;
use crate::nodes::task::run_repeatable;
use crate::query::aggregate::{merge, omitted_groups};

/// Adds the requested total and aggregations to the response. `fetched` are its hits.
pub(super) async fn add(
    execution: &mut Execution<'_>,
    fetched: &[(Candidate, Bytes)],
) -> Result<(), Interruption> {
    let (query, requested) = (execution.query, execution.output);
    let has_aggregations = !requested.aggregations.list.is_empty();
    if has_aggregations && requested.aggregates_hits {
        let scope = RecordScope::default().among(fetched.iter().map(|(hit, _)| hit));
        execution.response.results = aggregate(execution, &scope, &requested.aggregations).await?.results;
        // A newer view can have other values than the hits.
        if execution.views.take_changed() {
            return Err(Interruption::ViewLost);
        }
    }
    // The plan describes only the stages that found the hits.
    let stage_count = execution.response.stages.len();
    if has_aggregations && !requested.aggregates_hits {
        let scope = matching_scope(execution, &query.root).await?;
        let response = aggregate(execution, &scope, &requested.aggregations).await?;
        execution.response.results = response.results;
        execution.response.total = requested.with_total.then_some(response.count);
    } else if requested.with_total {
        let scope = matching_scope(execution, &query.root).await?;
        // A node needs at least one aggregation.
        let only_count = CheckedAggregations::only_count(&execution.views.context.placement.spec)?;
        execution.response.total = Some(aggregate(execution, &scope, &only_count).await?.count);
    }
    for (root, facet) in query.facet_roots.iter().zip(&requested.facets) {
        let scope = matching_scope(execution, root).await?;
        let results = aggregate(execution, &scope, facet).await?.results;
        execution.response.results.extend(results);
    }
    execution.response.stages.truncate(stage_count);
    Ok(())
}

/// Checks that the condition for the matches is a valid filter, if the response needs it.
pub(super) async fn check(execution: &Execution<'_>) -> Result<(), Violation> {
    let requested = execution.output;
    if requested.with_total || requested.has_summary() && !requested.aggregates_hits {
        let spec = &execution.views.context.placement.spec;
        let mut describe = |part| match part {
            OpenPart::Words(text) => text.query.terms.to_filter(),
            _ => Filter::Keys(Vec::new()),
        };
        let filter = matches::filter(&execution.query.root, &mut describe);
        run_repeatable(|| CompiledFilter::new(&filter, spec).map(drop)).await.map_err(|violation| {
            let field = if requested.with_total { "with_total" } else { "aggregations" };
            Violation::new(
                field,
                format!("the filters of all stages are too large together: {}", violation.description),
            )
        })?;
    }
    Ok(())
}

async fn aggregate(
    execution: &mut Execution<'_>,
    scope: &RecordScope,
    aggregations: &CheckedAggregations,
) -> Result<v1::AggregateResponse, Interruption> {
    let partitions = (0..execution.views.partition_count()).filter(|partition| scope.includes(*partition));
    let requests: Vec<_> = partitions.map(|partition| (partition, partition)).collect();
    for round in aggregations.rounds() {
        let responses = execution.views.call("aggregate", &requests, |partition, view, shard, call| {
            shard.aggregate(call, round.node_request(scope.filter_for(*partition), view))
        });
        let responses = responses.await?.into_iter().flatten().collect();
        if let Some(response) = merge(&round.list, responses, &mut execution.warnings).await? {
            return Ok(response);
        }
    }
    Err(omitted_groups().into())
}
