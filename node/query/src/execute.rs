//! Searches one segment according to the plan, and repeats the search exactly if the result is too short.
//!
//! [`effort`](super::effort) determines the number of candidates.
//!
//! If a segment contains most of the hits, for example because similar records were written together, it is
//! searched again with all candidates ([`search_dense_segments`]).

use std::collections::HashSet;

use flotilla_index::{Neighbor, Stats};
use flotilla_model::limits::EF_MAX;
use flotilla_storage::{Fault, FilterMatches, Method, NearestQuery, SegmentView};

use super::best_rows::{BestRows, Numbering};
use super::effort::effort;
use super::merge::Merge;
use super::plan::{PROBE_ROWS, PlanInput, SegmentPlan, choose, is_worth_a_probe};
use super::{PlanReport, RoundFilter, SearchRound};

/// An exact search requests this many rows in addition to the limit, to detect ties with the last hit.
pub const TIES_CHECKED: usize = 16;
/// Number of additional rows if there are such ties.
const TIES_MAX: usize = 4_096;
/// A graph is searched again if it kept this many times fewer candidates per hit than requested.
const DENSITY_MIN: f64 = 1.5;
/// Each further search of multivectors keeps this many times as many candidates.
const WIDENING_FACTOR: usize = 4;
/// Minimum number of candidates per hit for multivectors. With fewer, a narrower search re-ranks as many
/// records, and both agree.
const MULTIVECTOR_CANDIDATES_PER_HIT: usize = 16;
/// Minimum share of common hits of two searches of multivectors. Searches with a low recall can have many
/// common hits too.
const AGREEMENT_MIN: f32 = 0.95;
/// Minimum number of hits that are compared between two searches of multivectors.
const COMPARED_HITS_MIN: usize = 10;
/// Cost of reading one value of an index to evaluate a filter, in the unit of the plan.
const FILTER_VALUE: u64 = 4;

/// Returns the nearest rows of one segment: at least the limit, if enough rows are accepted. `position` is
/// that of the segment in the view. `query` must already be scaled to length 1 if the distance requires it.
/// Rows beyond `distance_max` may be missing.
pub(super) fn segment(
    position: usize,
    segment: &dyn SegmentView,
    round: &SearchRound<'_>,
    query: &[f32],
    distance_max: Option<f32>,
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
        distance_max,
        sums_squares: round.search.sums_squares,
        stats: Stats::default(),
    };
    if is_worth_a_probe(&input) {
        input.probe_accepted = Some(search.probe()?);
    }
    let mut step = choose(&input);
    let found = match (step.ef(), round.multivector_target()) {
        _ if accepted == 0 => vec![],
        (Some(ef), Some(target)) => search.widen(&mut step, &PlanInput { ef, ..input }, target)?,
        _ => search.run(&mut step, accepted)?,
    };
    if let Some(clusters) = segment.clusters(search.vector) {
        plan.has_clusters = true;
        plan.has_damaged_index |= clusters.damage().is_some();
    }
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
    let is_plain =
        round.filter.is_none() && !round.is_multi && round.search.is_by_vector() && input.accepted > 0;
    let SegmentPlan::Graph { ef } = is_plain.then(|| choose(&input))? else { return None };
    let vector = round.search.column_name();
    let rerank_count = rerank_count(round).filter(|_| input.has_codes);
    Some(NearestQuery { rerank_count, ..NearestQuery::new(vector, query, round.limit, Method::Graph { ef }) })
}

/// Returns the input of the plan for a segment in which the filter accepts every live row.
pub(super) fn plan_input(segment: &dyn SegmentView, round: &SearchRound<'_>) -> PlanInput {
    let vector = round.search.column_name();
    let is_indexed = segment.is_indexed(vector);
    let has_codes = segment.has_codes(vector);
    let rerank_count = rerank_count(round).filter(|_| has_codes);
    let (ef, exact) = effort(segment, round);
    let ef = ef.max(rerank_count.unwrap_or(0));
    PlanInput {
        rows: u64::from(segment.rows()),
        accepted: u64::from(segment.live()),
        is_filtered: round.filter.is_some(),
        is_indexed,
        has_codes,
        is_packed: false,
        limit: round.limit,
        ef,
        cluster_rows: segment
            .clusters(vector)
            .map(|clusters| clusters.rows_for_effort(ef.max(round.limit)) as u64),
        exact,
        probe_accepted: None,
    }
}

/// Estimates the cost of searching a segment, in the unit of the plan. With a filter, the estimate is an
/// upper bound, because the number of accepted rows is not known yet.
pub(super) fn estimated_cost(segment: &dyn SegmentView, round: &SearchRound<'_>) -> u64 {
    let input = plan_input(segment, round);
    if !input.exact && segment.creates_codes(round.search.column_name()) {
        // The creation takes much longer than a search, and the cost model does not contain it.
        return u64::MAX;
    }
    if input.cluster_rows.is_some() {
        // The vectors stay on disk, and the cost model does not contain the time to read them.
        return u64::MAX;
    }
    let Some(RoundFilter { filter, .. }) = round.filter else { return input.cost() };
    let filter_cost = if segment.has_cached_matches(filter) {
        // The deleted rows must be removed from the cached ones.
        if input.accepted < input.rows { input.rows } else { 0 }
    } else {
        segment.cost(filter).saturating_mul(FILTER_VALUE)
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
) -> Result<(), Fault> {
    for (number, view) in segments.iter().enumerate() {
        let is_graph = plan.steps.get(number).is_some_and(|step| step.ef().is_some());
        if !is_graph || !is_dense(*view, round, merge.hits_in(number).min(round.limit)) {
            continue;
        }
        let mut repeated = PlanReport::default();
        let all_candidates = SearchRound { rows: 0, ..*round };
        let neighbors = segment(number, *view, &all_candidates, query, merge.bound(), &mut repeated)?;
        merge.add_again(number, neighbors);
        plan.distances += repeated.distances;
        plan.visited += repeated.visited;
        if let (Some(step), Some(repeated)) = (plan.steps.get_mut(number), repeated.steps.pop()) {
            *step = repeated;
        }
    }
    Ok(())
}

/// Whether the search of a graph that returned this number of hits kept far fewer candidates per hit than
/// requested.
fn is_dense(segment: &dyn SegmentView, round: &SearchRound<'_>, hits: usize) -> bool {
    let all_rows = SearchRound { rows: 0, ..*round };
    let [kept, requested] = [round, &all_rows].map(|round| effort(segment, round).0.max(round.limit));
    let [kept_per_hit, requested_per_hit] =
        [kept as f64 / hits as f64, requested as f64 / round.limit as f64];
    kept_per_hit * DENSITY_MIN < requested_per_hit
}

/// Returns the requested number of candidates to re-rank with the full vectors, if any.
fn rerank_count(round: &SearchRound<'_>) -> Option<usize> {
    let factor = f64::from(round.search.oversampling?);
    // The cast saturates, and converts NaN to 0.
    Some(((round.limit as f64 * factor).ceil() as usize).min(EF_MAX as usize).max(round.limit))
}

/// Returns the number of hits of `wider` that are in `narrower` too, or as near as its last one.
fn common_hits(narrower: &[Neighbor], wider: &[Neighbor]) -> usize {
    let rows: HashSet<u32> = narrower.iter().map(|hit| hit.row).collect();
    let last = narrower.last().map(|hit| hit.distance);
    wider.iter().filter(|hit| rows.contains(&hit.row) || Some(hit.distance) == last).count()
}

struct SegmentSearch<'a> {
    segment: &'a dyn SegmentView,
    vector: &'a str,
    query: &'a [f32],
    limit: usize,
    rows: Option<&'a FilterMatches>,
    rerank_count: Option<usize>,
    distance_max: Option<f32>,
    sums_squares: bool,
    stats: Stats,
}

impl SegmentSearch<'_> {
    /// Executes `step`. Replaces it by an exact scan if it finds too few of the `accepted` rows.
    fn run(&mut self, step: &mut SegmentPlan, accepted: usize) -> Result<Vec<Neighbor>, Fault> {
        let method = match *step {
            SegmentPlan::Exact | SegmentPlan::Gpu | SegmentPlan::Postings | SegmentPlan::Texts => {
                return self.scan();
            }
            // Clusters read lists until they have enough rows, so a scan would find no others.
            SegmentPlan::Clusters { ef } => {
                return self.nearest(Method::Clusters { ef, distance_max: self.distance_max }, self.limit);
            }
            SegmentPlan::Graph { ef } | SegmentPlan::FilteredGraph { ef } => Method::Graph { ef },
            SegmentPlan::Codes => Method::Codes,
        };
        let found = self.nearest(method, self.limit)?;
        if found.len() >= self.limit.min(accepted) {
            return Ok(found);
        }
        *step = SegmentPlan::Exact;
        self.scan()
    }

    /// Searches multivectors with more and more candidates, until a wider search changes few hits or a scan
    /// is cheaper. Sets `step` to the last search.
    ///
    /// A record can be among the nearest although none of its vectors is near one of the query. The number of
    /// such records depends on the query, so the calibration of the index cannot predict it.
    fn widen(
        &mut self,
        step: &mut SegmentPlan,
        input: &PlanInput,
        target: f32,
    ) -> Result<Vec<Neighbor>, Fault> {
        let count = self.limit.max(COMPARED_HITS_MIN);
        let mut ef = input.ef.max(count.saturating_mul(MULTIVECTOR_CANDIDATES_PER_HIT));
        let mut previous = None;
        // The costs of clusters are those of single vectors, so the costs of a graph decide.
        while choose(&PlanInput { ef, cluster_rows: None, ..*input }).ef().is_some() {
            let narrower = match previous {
                Some(found) => found,
                None => self.nearest(Method::Graph { ef: ef / WIDENING_FACTOR }, count)?,
            };
            let mut found = self.nearest(Method::Graph { ef }, count)?;
            if common_hits(&narrower, &found) as f32 >= target.max(AGREEMENT_MIN) * count as f32 {
                *step = step.with_ef(ef);
                found.truncate(self.limit);
                return Ok(found);
            }
            previous = Some(found);
            ef = ef.saturating_mul(WIDENING_FACTOR);
        }
        *step = SegmentPlan::Exact;
        self.scan()
    }

    fn nearest(&mut self, method: Method, limit: usize) -> Result<Vec<Neighbor>, Fault> {
        let SegmentSearch { vector, query, rows, rerank_count, sums_squares, .. } = *self;
        let nearest = NearestQuery { vector, query, limit, method, rerank_count, rows, sums_squares };
        self.segment.nearest(&nearest, &mut self.stats)
    }

    /// Returns how many of the [`PROBE_ROWS`] nearest rows, searched without the filter, pass it.
    fn probe(&mut self) -> Result<usize, Fault> {
        let nearest =
            NearestQuery::new(self.vector, self.query, PROBE_ROWS, Method::Graph { ef: PROBE_ROWS });
        let found = self.segment.nearest(&nearest, &mut self.stats)?;
        Ok(found.iter().filter(|neighbor| self.rows.is_none_or(|rows| rows.contains(neighbor.row))).count())
    }

    /// Searches exactly and includes ties with the last hit. A segment breaks ties by row, but the result
    /// needs the order of keys. With more than [`TIES_MAX`] records at the same distance, the row numbers
    /// decide.
    fn scan(&mut self) -> Result<Vec<Neighbor>, Fault> {
        let limit = self.limit;
        if let Some(sparse) = self.segment.sparse_index(self.vector) {
            let mut best = BestRows::new(self.segment, self.rows, limit, self.distance_max);
            self.stats.visited +=
                sparse.index.search(self.query, &mut best.collector(Numbering::Sparse(sparse)))?;
            self.stats.distances += best.scored;
            return best.finish();
        }
        let found = self.nearest(Method::Exact, limit.saturating_add(TIES_CHECKED))?;
        if has_more_ties(&found, limit) {
            self.nearest(Method::Exact, limit.saturating_add(TIES_MAX))
        } else {
            Ok(found)
        }
    }
}

/// Whether all [`TIES_CHECKED`] rows after the limit are tied with the last hit, so that others may be too.
pub(super) fn has_more_ties(found: &[Neighbor], limit: usize) -> bool {
    let last = limit.checked_sub(1).and_then(|last| found.get(last));
    let furthest = found.get(limit.saturating_add(TIES_CHECKED - 1));
    last.zip(furthest).is_some_and(|(last, furthest)| are_tied(last, furthest))
}

fn are_tied(a: &Neighbor, b: &Neighbor) -> bool {
    a.distance == b.distance || a.distance.is_nan() && b.distance.is_nan()
}
