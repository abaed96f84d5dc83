//! Searches one segment according to the plan, and repeats the search exactly if the result is too short.
//!
//! **Number of candidates.** The nearest records are spread over all segments of all partitions. Each graph contains only a share of
//! them, so it needs fewer candidates than a graph of all records: `ef * share ^ 0.4`, where `share` is the graph's share of all
//! rows. Measured on 40,000 sentence embeddings with 384 dimensions (2026-12), as recall@10 and distances per query:
//!
//! ```text
//! ef    one graph        4 graphs, ef        4 graphs, share     16 graphs, share
//! 64    0.970   1,033    0.987   3,893       0.967   2,584       0.976   6,205
//! 128   0.987   1,787    0.996   6,599       0.989   4,348       0.994   9,753
//! ```
//!
//! An exponent of 0.5 lowered the recall to 0.962 with 4 graphs, and to 0.958 with 16.
//!
//! If a segment contains most of the hits, for example because similar records were written together, it is searched again with
//! all candidates ([`search_dense_segments`]).
//!
//! Quantized codes rank less accurately, so a search that uses the default `ef` keeps a minimum number of candidates per hit
//! ([`candidates_per_hit`]).

use flotilla_index::{Neighbor, Stats};
use flotilla_proto::limits::{EF_MAX, LIMIT_DEFAULT};
use flotilla_proto::schema::{IndexKind, Quantization};
use flotilla_storage::{Fault, FilterMatches, Method, NearestQuery, SegmentView};

use super::merge::Merge;
use super::plan::{PROBE_ROWS, PlanInput, SegmentPlan, choose, is_worth_a_probe};
use super::{PlanReport, RoundFilter, SearchRound};

/// An exact search requests this many rows in addition to the limit, to detect ties with the last hit.
const TIES_CHECKED: usize = 16;
/// Number of additional rows if there are such ties.
const TIES_MAX: usize = 4_096;
/// Exponent of a graph's share of all rows, for the number of candidates.
const SHARE_EXPONENT: f64 = 0.4;
/// A graph is searched again if it kept this many times fewer candidates per hit than requested.
const DENSITY_MIN: f64 = 1.5;
/// Minimum number of candidates per hit that a graph search with scalar codes keeps by default.
const SCALAR_CANDIDATES: u32 = 2;
/// The same for binary and product codes, which are less accurate. Measured on 30,000 x 64 (2026-12): binary codes had a recall
/// of 0.940 with 10 candidates per hit, 0.744 with 2, and 0.562 with 1.
const COMPACT_CANDIDATES: u32 = 10;
/// Cost of reading one value of an index to evaluate a filter, in the unit of the plan.
const FILTER_VALUE: u64 = 4;

/// Returns the nearest rows of one segment: at least the limit, if enough rows are accepted. `position` is that of the segment in
/// the view. `query` must already be scaled to length 1 if the distance requires it.
pub(super) fn segment(
    position: usize,
    segment: &dyn SegmentView,
    round: &SearchRound<'_>,
    query: &[f32],
    plan: &mut PlanReport,
) -> Result<Vec<Neighbor>, Fault> {
    let rows = round.filter.map(|filter| filter.matching(position, segment)).transpose()?;
    let accepted = rows.as_ref().map_or(segment.live() as usize, |rows| rows.count());
    if rows.is_some() {
        *plan.matches.get_or_insert(0) += accepted as u64;
    }
    let is_packed = rows.as_ref().is_some_and(FilterMatches::is_repeated);
    let mut input = PlanInput { accepted: accepted as u64, is_packed, ..plan_input(segment, round) };
    let limit = round.limit;
    let mut search = SegmentSearch {
        segment,
        vector: round.search.column_name(),
        query,
        limit,
        rows: rows.as_ref(),
        rerank_count: rerank_count(round).filter(|_| input.has_codes),
        stats: Stats::default(),
    };
    if is_worth_a_probe(&input) {
        input.probe_accepted = Some(search.probe()?);
    }
    let mut step = choose(&input);
    let found = match step {
        _ if accepted == 0 => vec![],
        SegmentPlan::Exact | SegmentPlan::Postings | SegmentPlan::Texts => search.scan()?,
        SegmentPlan::Codes | SegmentPlan::Graph { .. } | SegmentPlan::FilteredGraph { .. } => {
            let method = match step {
                SegmentPlan::Graph { ef } | SegmentPlan::FilteredGraph { ef } => Method::Graph { ef },
                _ => Method::Codes,
            };
            let found = search.nearest(method, limit)?;
            if found.len() < limit.min(accepted) {
                step = SegmentPlan::Exact;
                search.scan()?
            } else {
                found
            }
        }
    };
    plan.steps.push(step);
    plan.distances += search.stats.distances;
    plan.visited += search.stats.visited;
    if !input.is_indexed {
        plan.unindexed += accepted as u64;
    }
    Ok(found)
}

/// Returns the request that [`segment`] would send first, if it is a graph search without a filter.
pub(super) fn graph_request<'a>(
    segment: &dyn SegmentView,
    round: &SearchRound<'a>,
    query: &'a [f32],
) -> Option<NearestQuery<'a>> {
    let input = plan_input(segment, round);
    let is_plain = round.filter.is_none() && round.search.is_by_vector() && input.accepted > 0;
    let SegmentPlan::Graph { ef } = is_plain.then(|| choose(&input))? else { return None };
    let (vector, rerank_count) =
        (round.search.column_name(), rerank_count(round).filter(|_| input.has_codes));
    Some(NearestQuery {
        vector,
        query,
        limit: round.limit,
        method: Method::Graph { ef },
        rerank_count,
        rows: None,
    })
}

/// Returns the input of the plan for a segment in which the filter accepts every live row.
fn plan_input(segment: &dyn SegmentView, round: &SearchRound<'_>) -> PlanInput {
    let vector = round.search.column_name();
    let is_indexed = segment.is_indexed(vector);
    let has_codes = segment.has_codes(vector);
    let rerank_count = rerank_count(round).filter(|_| has_codes);
    let (ef, exact) = effort(segment, round);
    PlanInput {
        rows: u64::from(segment.rows()),
        accepted: u64::from(segment.live()),
        is_filtered: round.filter.is_some(),
        is_indexed,
        has_codes,
        is_packed: false,
        limit: round.limit,
        ef: ef.max(rerank_count.unwrap_or(0)),
        exact,
        probe_accepted: None,
    }
}

/// Estimates the cost of searching a segment, in the unit of the plan. With a filter, the estimate is an upper bound, because the
/// number of accepted rows is not known yet.
pub(super) fn estimated_cost(segment: &dyn SegmentView, round: &SearchRound<'_>) -> u64 {
    let input = plan_input(segment, round);
    if !input.exact && segment.creates_codes(round.search.column_name()) {
        // The creation takes much longer than a search, and the cost model does not contain it.
        return u64::MAX;
    }
    let Some(RoundFilter { filter, .. }) = round.filter else { return input.cost() };
    let filter_cost = match segment.has_cached_matches(filter) {
        // The deleted rows must be removed from the cached ones.
        true if input.accepted < input.rows => input.rows,
        true => 0,
        false => segment.cost(filter).saturating_mul(FILTER_VALUE),
    };
    // A filter that accepts few rows makes a scan cheap, and one that accepts many rows a graph search.
    let halvings = 0..=input.accepted.max(1).ilog2();
    let accepted = halvings.map(|halvings| input.accepted >> halvings);
    let search_cost = accepted.map(|accepted| PlanInput { accepted, ..input }.cost()).max();
    filter_cost.saturating_add(search_cost.unwrap_or(0))
}

/// Searches the segments again that contain more hits than their size suggests, with all candidates.
pub(super) fn search_dense_segments(
    segments: &[&dyn SegmentView],
    round: &SearchRound<'_>,
    query: &[f32],
    merge: &mut Merge,
    plan: &mut PlanReport,
    cancelled: &dyn Fn() -> bool,
) -> Result<(), Fault> {
    for (number, view) in segments.iter().enumerate() {
        let is_graph = matches!(
            plan.steps.get(number),
            Some(SegmentPlan::Graph { .. } | SegmentPlan::FilteredGraph { .. })
        );
        if !is_graph || !is_dense(*view, round, merge.hits_in(number).min(round.limit)) {
            continue;
        }
        if cancelled() {
            return Err(Fault::Cancelled);
        }
        let mut repeated = PlanReport::default();
        let all_candidates = SearchRound { rows: 0, ..*round };
        let neighbors = segment(number, *view, &all_candidates, query, &mut repeated)?;
        merge.add_again(number, neighbors);
        plan.distances += repeated.distances;
        plan.visited += repeated.visited;
        if let (Some(step), Some(repeated)) = (plan.steps.get_mut(number), repeated.steps.pop()) {
            *step = repeated;
        }
    }
    Ok(())
}

/// Whether the search of a graph that returned this number of hits kept far fewer candidates per hit than requested.
fn is_dense(segment: &dyn SegmentView, round: &SearchRound<'_>, hits: usize) -> bool {
    let all_rows = SearchRound { rows: 0, ..*round };
    let [kept, requested] = [round, &all_rows].map(|round| effort(segment, round).0.max(round.limit));
    let [kept_per_hit, requested_per_hit] =
        [kept as f64 / hits as f64, requested as f64 / round.limit as f64];
    kept_per_hit * DENSITY_MIN < requested_per_hit
}

/// Returns the number of candidates to keep, and whether an exact scan is necessary. Uses the requested values, or those for
/// the requested recall.
fn effort(segment: &dyn SegmentView, round: &SearchRound<'_>) -> (usize, bool) {
    let search = round.search;
    match search
        .target_recall
        .map(|target| segment.candidates_for_recall(search.column_name(), target, round.limit))
    {
        None => (candidates(ef_for_limit(segment, round), segment, round), round.exact),
        Some(Some(ef)) => (ef, round.exact),
        // No measured `ef` reaches the requested recall.
        Some(None) => (search.ef, true),
    }
}

/// Returns the minimum number of candidates per hit for a search that does not set `ef`. With the default limit, it never requires
/// more than `ef_search` candidates.
pub fn candidates_per_hit(index: &IndexKind) -> usize {
    let count = match index.quantization() {
        None => 0,
        Some(Quantization::Scalar) => SCALAR_CANDIDATES,
        Some(Quantization::Binary | Quantization::Product) => COMPACT_CANDIDATES,
    };
    let ef_search = index.hnsw().map_or(0, |hnsw| hnsw.ef_search);
    count.min(ef_search / LIMIT_DEFAULT) as usize
}

/// Returns the number of candidates that a graph of all rows needs for the limit of the round.
fn ef_for_limit(segment: &dyn SegmentView, round: &SearchRound<'_>) -> usize {
    let search = round.search;
    if search.oversampling.is_some() || !segment.has_codes(search.column_name()) {
        return search.ef;
    }
    let ef_min = round.limit.saturating_mul(search.candidates_per_hit).min(EF_MAX as usize);
    search.ef.max(ef_min)
}

/// Returns the number of candidates that a graph needs if a graph of all rows needs `ef`. See the module.
fn candidates(ef: usize, segment: &dyn SegmentView, round: &SearchRound<'_>) -> usize {
    let live = u64::from(segment.live()).max(1);
    if live >= round.rows && round.partitions == 1 {
        return ef;
    }
    let share = live as f64 / (live.max(round.rows) as f64 * f64::from(round.partitions));
    (ef as f64 * share.powf(SHARE_EXPONENT)).ceil() as usize
}

/// Returns the requested number of candidates to re-rank with the full vectors, if any.
fn rerank_count(round: &SearchRound<'_>) -> Option<usize> {
    let factor = f64::from(round.search.oversampling?);
    // The cast saturates, and converts NaN to 0.
    Some(((round.limit as f64 * factor).ceil() as usize).min(EF_MAX as usize).max(round.limit))
}

struct SegmentSearch<'a> {
    segment: &'a dyn SegmentView,
    vector: &'a str,
    query: &'a [f32],
    limit: usize,
    rows: Option<&'a FilterMatches>,
    rerank_count: Option<usize>,
    stats: Stats,
}

impl SegmentSearch<'_> {
    fn nearest(&mut self, method: Method, limit: usize) -> Result<Vec<Neighbor>, Fault> {
        let SegmentSearch { vector, query, rows, rerank_count, .. } = *self;
        let nearest = NearestQuery { vector, query, limit, method, rerank_count, rows };
        self.segment.nearest(&nearest, &mut self.stats)
    }

    /// Returns how many of the [`PROBE_ROWS`] nearest rows, searched without the filter, pass it.
    fn probe(&mut self) -> Result<usize, Fault> {
        let method = Method::Graph { ef: PROBE_ROWS };
        let nearest = NearestQuery {
            vector: self.vector,
            query: self.query,
            limit: PROBE_ROWS,
            method,
            rerank_count: None,
            rows: None,
        };
        let found = self.segment.nearest(&nearest, &mut self.stats)?;
        let passes = |neighbor: &&Neighbor| self.rows.is_none_or(|rows| rows.contains(neighbor.row));
        Ok(found.iter().filter(passes).count())
    }

    /// Searches exactly and includes ties with the last hit. A segment breaks ties by row, but the result needs the order of
    /// keys. With more than [`TIES_MAX`] records at the same distance, the row numbers decide.
    fn scan(&mut self) -> Result<Vec<Neighbor>, Fault> {
        let limit = self.limit;
        let found = self.nearest(Method::Exact, limit.saturating_add(TIES_CHECKED))?;
        let last = limit.checked_sub(1).and_then(|last| found.get(last));
        let furthest = found.get(limit.saturating_add(TIES_CHECKED - 1));
        let are_tied = |a: &Neighbor, b: &Neighbor| {
            a.distance == b.distance || a.distance.is_nan() && b.distance.is_nan()
        };
        match last.zip(furthest) {
            Some((last, furthest)) if are_tied(last, furthest) => {
                self.nearest(Method::Exact, limit.saturating_add(TIES_MAX))
            }
            _ => Ok(found),
        }
    }
}
