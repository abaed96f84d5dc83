//! The total and the aggregations of a query. Each partition computes them in its pinned view.

use std::collections::VecDeque;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::limits::{LIMIT_MAX, QUERY_HITS_MAX};
use flotilla_model::query::Candidate;
use flotilla_model::query::matches::{self, ListedPart};
use flotilla_proto::convert::CheckedAggregations;
use flotilla_proto::v1;

use super::execution::{Execution, candidate_bytes};
use super::node_search::RecordScope;
use super::stage;
use super::views::Interruption;
use crate::nodes::task::run_repeatable;
use crate::query::aggregate::{merge, omitted_groups};

/// Adds the requested total and aggregations to the response. `fetched` are its hits.
pub(super) async fn add(
    execution: &mut Execution<'_>,
    fetched: &[(Candidate, Bytes)],
) -> Result<(), Interruption> {
    let requested = execution.output;
    let aggregates_hits = execution.output.aggregates_hits && !requested.aggregations.list.is_empty();
    if aggregates_hits {
        let scope = RecordScope::default().among(fetched.iter().map(|(hit, _)| hit));
        execution.response.results = aggregate(execution, &scope, &requested.aggregations).await?.results;
        // A newer view can have other values than the hits.
        if execution.views.take_changed() {
            return Err(Interruption::ViewLost);
        }
    }
    if aggregates_hits && !requested.with_total {
        return Ok(());
    }
    let scope = RecordScope::matching(&[find_matches(execution).await?.into()]);
    let count = if aggregates_hits || requested.aggregations.list.is_empty() {
        // A node needs at least one aggregation.
        let only_count = CheckedAggregations::only_count(&execution.views.context.placement.spec)?;
        aggregate(execution, &scope, &only_count).await?.count
    } else {
        let response = aggregate(execution, &scope, &requested.aggregations).await?;
        execution.response.results = response.results;
        response.count
    };
    execution.response.total = requested.with_total.then_some(count);
    Ok(())
}

/// Checks that the condition for the matches is a valid filter, if the response needs it.
pub(super) async fn check(execution: &Execution<'_>) -> Result<(), Violation> {
    let requested = execution.output;
    if requested.with_total || !(requested.aggregations.list.is_empty() || execution.output.aggregates_hits) {
        let filter = matches::filter(&execution.query.root, &mut |_| Vec::new());
        let spec = &execution.views.context.placement.spec;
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

/// Returns the condition for the matches. Runs the parts of the query that no filter describes, with the
/// largest limit.
async fn find_matches(execution: &mut Execution<'_>) -> Result<Filter, Interruption> {
    let root = &execution.query.root;
    let mut parts = Vec::new();
    matches::filter(root, &mut |part| {
        parts.push(part);
        Vec::new()
    });
    let count = (QUERY_HITS_MAX / parts.len().max(1)).min(LIMIT_MAX as usize);
    // The plan describes only the stages that found the hits.
    let stage_count = execution.response.stages.len();
    let mut lists = VecDeque::with_capacity(parts.len());
    for part in parts {
        execution.has_cut_input = false;
        let hits = match part {
            ListedPart::Stage(stage) => stage::run(execution, stage, count).await?,
            ListedPart::Source(stage, source) => {
                stage::run_source(execution, stage, source, stage::filtered_scope(stage), count).await?
            }
        };
        execution.response.matches_truncated |= hits.len() >= count || execution.has_cut_input;
        execution.reserve(candidate_bytes(&hits))?;
        lists.push_back(hits.into_iter().map(|hit| hit.key).collect());
    }
    execution.response.stages.truncate(stage_count);
    Ok(matches::filter(root, &mut |_| lists.pop_front().unwrap_or_default()))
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
