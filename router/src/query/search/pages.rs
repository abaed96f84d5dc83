//! Pages after the first one of an approximate vector search.
//!
//! The search finds almost all of the nearest records. If it searches for more hits, it can find some that a shorter search missed,
//! and ranks them among the first ones. A page that skips the first hits of a longer search would then repeat hits of the previous
//! page and omit others. So all pages of the same size are parts of one [`Ranking`], which begins with the hits of the first page.

use flotilla_model::limits::LIMIT_MAX;

use super::plan::SearchPlan;
use super::ranking::{Ranking, next_count};
use super::scatter::{search_again, with_limit};
use super::{PartitionHits, SearchState};
use crate::nodes::fanout::CallError;
use crate::nodes::merge;
use crate::nodes::merge::CandidateHit;
use crate::request::read_context::ReadContext;

/// Returns the requested page. `parts` contains the hits of the first page.
pub(super) async fn page(
    context: ReadContext<'_>,
    plan: &SearchPlan,
    mut parts: Vec<PartitionHits>,
    state: &mut SearchState,
) -> Result<Vec<CandidateHit>, CallError> {
    let mut ranking = Ranking::default();
    let mut count = u32::try_from(plan.limit).unwrap_or(LIMIT_MAX);
    loop {
        let lists = parts.into_iter().map(|part| part.hits).collect();
        let hits = merge::hits(lists, 0, count as usize);
        let is_complete = hits.len() < count as usize;
        ranking.append(hits, count as usize);
        if is_complete || ranking.len() >= plan.offset + plan.limit || count >= LIMIT_MAX {
            break;
        }
        count = next_count(count);
        parts = search_again(context, plan, &with_limit(&plan.vector_request, count), state).await?;
    }
    // Without the hits of partitions that stopped answering.
    let hits = ranking.into_hits().into_iter().filter(|hit| state.is_available(hit));
    let mut page: Vec<CandidateHit> = hits.skip(plan.offset).take(plan.limit).collect();
    page.sort_by(CandidateHit::order);
    Ok(plan.apply_threshold(page))
}
