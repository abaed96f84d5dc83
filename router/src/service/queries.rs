//! Runs accepted searches and aggregations. The meaning of their options depends on the schema, so the
//! conversion to the model ends here. It is repeated only if the schema changes between two attempts.

use std::mem::replace;

use flotilla_model::query::{Query, Source};
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::CheckedAggregations;
use flotilla_proto::{passed, v1};
use tonic::Status;

use super::decode::{Aggregate, SearchAction};
use crate::nodes::deadline::Deadline;
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::task::{MemoryGrowth, run_repeatable};
use crate::query::search::{Attempts, SharedWork};
use crate::records::read::keys;
use crate::request::read_context::ReadContext;
use crate::request::record_request::RecordRequest;
use crate::request::restriction::{denied, hide_in_hits, query_spec, restrict_query};
use crate::request::unknown_fields::RequestFields;
use crate::{Router, query};

/// Runs a query alone.
pub(super) fn search(
    router: &Router,
    request: RecordRequest<SearchAction>,
    deadline: Deadline,
) -> impl Future<Output = Result<passed::SearchResponse, Status>> {
    search_with(router, request, deadline, SharedWork::default())
}

/// Runs a query, alone or in a batch.
pub(super) async fn search_with(
    router: &Router,
    mut request: RecordRequest<SearchAction>,
    deadline: Deadline,
    shared: SharedWork<'_>,
) -> Result<passed::SearchResponse, Status> {
    keys::convert_read(router, &mut request, deadline).await?;
    let RecordRequest { collection, filter, read, action } = &mut request;
    let mut placements = router.placement.sequence(collection, deadline);
    let mut placement = placements.next().await?;
    let mut attempts = Attempts::default();
    loop {
        let (growth, query) = run_repeatable(|| {
            (MemoryGrowth::start(), action.check(filter.as_ref(), read, &query_spec(read, &placement.spec)))
        })
        .await;
        let mut query = query.map_err(invalid)?;
        if let Some(restriction) = &read.restriction {
            restrict_query(&mut query, restriction, &placement.spec).map_err(denied)?;
        }
        if placement.past().is_some() {
            check_sources(&query, action.output.content.with_vectors, &placement)?;
            let fields = RequestFields::of_filter(filter.as_deref()).and(&query.named_fields);
            action.add_fields(fields, &placement.spec).check_moment(&placement)?;
        }
        // The query contains analyzed texts, and the compiled conditions of formulas.
        let _memory = growth.reserve()?;
        loop {
            let context = ReadContext { router, placement: &placement, options: read, deadline };
            if let Some(mut response) =
                attempts.run(context, &query, &action.output, shared, &mut placements).await?
            {
                if let Some(restriction) = &read.restriction {
                    Box::pin(hide_in_hits(&mut response, restriction, &placement.spec)).await?;
                }
                let fields = RequestFields::of_filter(filter.as_deref()).and(&query.named_fields);
                context
                    .add_warnings(&mut response.coverage, action.add_fields(fields, &placement.spec))
                    .await;
                return Ok(response);
            }
            let previous = replace(&mut placement, placements.next().await?);
            if placement.spec != previous.spec {
                break;
            }
        }
    }
}

/// Rejects a query of a moment if its vectors or its text rules have changed since.
fn check_sources(query: &Query, with_vectors: bool, placement: &PinnedPlacement) -> Result<(), Status> {
    if with_vectors {
        placement.check_former_vectors()?;
    }
    let mut sources = Vec::new();
    query.root.visit_sources(&mut |source| sources.push(source));
    sources.into_iter().try_for_each(|source| match source {
        Source::Nearest(vector, _) | Source::NearText(vector, _) | Source::Examples(vector, _) => {
            placement.check_former_vector(&vector.name)
        }
        Source::Text(_) | Source::Nothing => placement.check_former_fields(&|_, kind| kind.is_text()),
        Source::Scan(_) | Source::Sample(_) => Ok(()),
    })
}

/// Computes the aggregations of a request.
pub(super) async fn aggregate(
    router: &Router,
    mut request: RecordRequest<Aggregate>,
    deadline: Deadline,
) -> Result<v1::AggregateResponse, Status> {
    keys::convert_read(router, &mut request, deadline).await?;
    let filter = request.filter.as_deref();
    let mut placements = router.placement.sequence(&request.collection, deadline);
    let mut placement = placements.next().await?;
    loop {
        request.check_filter(&placement).await?;
        let aggregations = CheckedAggregations::new(&request.action.0, &placement.spec).map_err(invalid)?;
        if placement.past().is_some() {
            request.action.add_fields(RequestFields::default(), &placement.spec).check_moment(&placement)?;
        }
        loop {
            let context = ReadContext { router, placement: &placement, options: &request.read, deadline };
            if let Some(mut response) =
                query::aggregate::aggregate(context, request.node_filter(), &aggregations).await?
            {
                let fields = request.action.add_fields(RequestFields::of_filter(filter), &placement.spec);
                context.add_warnings(&mut response.coverage, fields).await;
                return Ok(response);
            }
            let previous = replace(&mut placement, placements.next().await?);
            if placement.spec != previous.spec {
                break;
            }
        }
    }
}
