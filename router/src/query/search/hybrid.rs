//! Hybrid search: ranks the hits of a vector search and of a full-text search in the same views.
//!
//! **Pages.** All pages share one [`Ranking`], so that they neither repeat nor omit records. Its first part merges the best
//! candidates of each search, 100 by default, and keeps as many hits. Further parts merge more candidates.
//!
//! **Missing scores.** A candidate of one search may also match the other one without being among its candidates. Weighted fusion
//! needs both scores, so the router requests the missing ones for these records.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::filter::Filter;
use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::record::Key;
use flotilla_proto::convert::filter_to_wire;
use flotilla_proto::{shard, v1};

use super::fusion::{Candidates, ScoredHit};
use super::plan::SearchPlan;
use super::ranking::{Ranking, next_count};
use super::scatter::{collect, search_again, search_partitions, with_limit};
use super::{PartitionHits, SearchState};
use crate::nodes::fanout::CallError;
use crate::nodes::merge;
use crate::request::read_context::ReadContext;

/// Runs the full-text part of a hybrid search, and returns the requested page of the merged hits. `parts` contains the hits of the
/// vector part.
pub(super) async fn page(
    context: ReadContext<'_>,
    plan: &SearchPlan,
    parts: Vec<PartitionHits>,
    state: &mut SearchState,
) -> Result<Vec<merge::CandidateHit>, CallError> {
    let Some(fusion) = plan.fusion else { return Ok(vec![]) };
    let depth = plan.offset + plan.limit;
    let mut ranking = Ranking::default();
    let (mut count, mut first_parts) = (fusion.candidates, Some(parts));
    loop {
        let vector = match first_parts.take() {
            Some(parts) => parts,
            None => search_again(context, plan, &with_limit(&plan.vector_request, count), state).await?,
        };
        let text = match &plan.text_request {
            Some(request) => search_again(context, plan, &with_limit(request, count), state).await?,
            None => Vec::new(),
        };
        let mut candidates = Candidates::new(
            scored(vector, count, |distance| plan.vector_score(distance)),
            scored(text, count, |distance| -distance),
            count as usize,
        );
        if let Some(text_request) = plan.text_request.as_ref().filter(|_| fusion.needs_all_scores()) {
            let (by_vector, by_text) = candidates.missing_scores();
            let request = score_request(&plan.vector_request);
            let vector = search_records(context, plan, &request, by_vector, state).await?;
            let vector = scored(vector, LIMIT_MAX, |distance| plan.vector_score(distance));
            let text = search_records(context, plan, text_request, by_text, state).await?;
            candidates.add_scores(vector, scored(text, LIMIT_MAX, |distance| -distance));
        }
        // Without the partitions that stopped answering, because their hits would have only a part of their score.
        candidates.retain(|hit| state.is_available(hit));
        let is_complete = candidates.is_complete();
        ranking.append(fusion.fuse(candidates), if is_complete { usize::MAX } else { count as usize });
        if is_complete || ranking.len() >= depth || count >= LIMIT_MAX {
            break;
        }
        count = next_count(count);
    }
    let hits = ranking.into_sorted_hits().into_iter().filter(|hit| state.is_available(hit));
    Ok(plan.apply_threshold(hits.skip(plan.offset).take(plan.limit).collect()))
}

/// Returns a request that compares every vector. The few records to compare are selected later.
fn score_request(request: &shard::SearchRequest) -> shard::SearchRequest {
    let exact = |search: &v1::SearchRequest| v1::SearchRequest {
        exact: true,
        ef: 0,
        target_recall: None,
        oversampling: None,
        ..search.clone()
    };
    shard::SearchRequest { search: request.search.as_ref().map(exact), ..request.clone() }
}

/// Merges the hits of all partitions, and returns the best `limit` of them with their scores.
fn scored(parts: Vec<PartitionHits>, limit: u32, score: impl Fn(f32) -> f32) -> Vec<ScoredHit> {
    let hits = merge::hits(parts.into_iter().map(|part| part.hits).collect(), 0, limit as usize);
    hits.into_iter().map(|hit| ScoredHit { score: score(hit.distance), hit }).collect()
}

/// Runs a search over some records only, by position of their partition.
async fn search_records(
    context: ReadContext<'_>,
    plan: &SearchPlan,
    request: &shard::SearchRequest,
    records: BTreeMap<usize, BTreeSet<Key>>,
    state: &mut SearchState,
) -> Result<Vec<PartitionHits>, CallError> {
    let restricted = |(from, keys): (usize, BTreeSet<Key>)| {
        let mut request = with_limit(request, u32::try_from(keys.len()).unwrap_or(LIMIT_MAX));
        if let Some(search) = &mut request.search {
            search.filter = Some(filter_to_wire(&Filter::Keys(keys.into_iter().collect())));
        }
        (from, request)
    };
    let requests: Vec<(usize, shard::SearchRequest)> = records.into_iter().map(restricted).collect();
    if requests.is_empty() {
        return Ok(vec![]);
    }
    let results = search_partitions(context, &requests, &state.views).await?;
    collect(context, plan, requests.iter().map(|(from, _)| *from).zip(results), state)
}
