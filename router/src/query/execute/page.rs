//! The page of a query without groups.
//!
//! An approximate vector search finds almost all of the nearest records. If it searches for more hits, it can
//! find some that a shorter search missed, and ranks them among the first ones. A page that skips the first
//! hits of a longer search would then repeat hits of the previous page and omit others. So all pages of the
//! same size are parts of one [`Ranking`], which begins with the hits of the first page.

use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::query::{Candidate, Effort, Operation, Source};
use flotilla_model::schema::IndexKind;
use flotilla_proto::convert::node_query::HitRecords;
use flotilla_proto::shard;

use super::examples::ESTIMATED_HITS_MIN;
use super::execution::Execution;
use super::node_search::{self, NodeSearch};
use super::ranking::{Ranking, next_count};
use super::stage::{self, Hits, is_node_search};

/// Returns the hits of the last stage from `offset` on.
pub(super) async fn hits(execution: &mut Execution<'_>, offset: usize) -> Hits {
    let root = &execution.query.root;
    let end = offset + root.limit;
    let source = match &root.operation {
        Operation::Source(source) if is_node_search(source) => source,
        Operation::Source(Source::Examples(..)) if offset > 0 => {
            return Box::pin(later_page(execution, None, offset)).await;
        }
        _ => return Ok(skip(stage::run(execution, root, end).await?, offset)),
    };
    let timer = execution.begin_stage(root.kind());
    let mut search = stage::prepare(execution, root, stage::filtered_scope(root), end).await?;
    let mut hits = if offset > 0 && is_approximate(source) {
        // Boxed, so that first pages do not reserve space for it.
        Box::pin(later_page(execution, Some(search), offset)).await?
    } else {
        // If one call searches the whole collection, all its hits count, so it also returns the records.
        if execution.views.partition_count() == 1 || offset == 0 && search.uses_vector_index() {
            let shard::GetRequest { with_payload, with_vectors, fields, .. } =
                execution.output.record_parts();
            search.query_mut().records =
                HitRecords { offset: offset as u32, with_payload, with_vectors, fields };
        }
        skip(node_search::search(execution, &search).await?, offset)
    };
    hits.retain(|hit| root.accepts(hit.score));
    execution.end_stage(timer, hits.len());
    Ok(hits)
}

fn skip(mut hits: Vec<Candidate>, offset: usize) -> Vec<Candidate> {
    hits.drain(..offset.min(hits.len()));
    hits
}

pub(super) fn is_approximate(source: &Source) -> bool {
    source
        .nearest_field()
        .is_some_and(|field| field.effort != Effort::Exact && field.spec.index != IndexKind::Flat)
}

/// Without a `search`, the last stage compares examples. Its candidates also depend on the number of hits.
async fn later_page(execution: &mut Execution<'_>, mut search: Option<NodeSearch>, offset: usize) -> Hits {
    let root = &execution.query.root;
    let limit = root.limit;
    let mut ranking = Ranking::default();
    let mut count = if search.is_some() { limit } else { limit.max(ESTIMATED_HITS_MIN) };
    loop {
        let hits = match &mut search {
            Some(search) => {
                search.set_limit(count);
                node_search::search(execution, search).await?
            }
            None => stage::run(execution, root, count).await?,
        };
        let is_complete = hits.len() < count;
        ranking.append(hits, count);
        if is_complete || ranking.len() >= offset + limit || count >= LIMIT_MAX as usize {
            break;
        }
        count = next_count(count);
    }
    let hits = ranking.into_hits().into_iter().filter(|hit| execution.views.is_available(hit.partition));
    let mut page: Vec<Candidate> = hits.skip(offset).take(limit).collect();
    page.sort_by(Candidate::order);
    Ok(page)
}
