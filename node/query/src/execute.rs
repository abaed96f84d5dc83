//! Searches one segment according to the plan, and repeats the search exactly if the result is too short.
//!
//! [`effort`](super::effort) determines the number of candidates.
//!
//! If a segment contains most of the hits, for example because similar records were written together, it is
//! searched again with all candidates ([`search_dense_segments`]).

use std::collections::HashSet;

use flotilla_index::{Neighbor, Stats, calibration};
use flotilla_model::limits::EF_MAX;
use flotilla_storage::{Fault, FilterMatches, Method, NearestQuery, SegmentView};

use super::best_rows::{BestRows, Numbering};
use super::effort::effort;
use super::plan::{PROBE_ROWS, PlanInput, SegmentPlan, choose, is_worth_a_probe};
use super::{PlanReport, RoundFilter, RunningRound, SearchRound};

/// An exact search requests this many rows in addition to the limit, to detect ties with the last hit.
const TIES_CHECKED: usize = 16;
/// Number of additional rows if there are such ties.
pub(super) const TIES_MAX: usize = 4_096;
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
/// The usual number of full vectors that a search of clusters reads for each hit.
const READS_PER_HIT: u64 = 3;

/// Returns the nearest rows of one segment: at least [its limit](SearchRound::limit_in), if enough rows are
/// accepted. `position` is that of the segment in the view. `query` must already be scaled to length 1 if the
/// distance requires it. Rows beyond `distance_max` may be missing.
pub(super) fn segment(
    position: usize,
    segment: &dyn SegmentView,
    round: &SearchRound<'_>,
    query: &[f32],
    distance_max: Option<f32>,
    plan: &mut PlanReport,
) -> Result<Vec<Neighbor>, Fault> {
    let (mut input, rows) = filtered_input(position, segment, round)?;
    let accepted = input.accepted as usize;
    // Clusters are never searched again, so they need the whole limit.
    let limit =
        if matches!(choose(&input), SegmentPlan::Clusters { .. }) { round.limit } else { input.limit };
    // The rounding errors of a query and of an equal row add up, and can exceed the error bound of codes. A
    // tight threshold would then lose the best hit.
    let distance_max = distance_max.filter(|_| !input.has_codes || distance_max != round.search.max_distance);
    let mut search = SegmentSearch {
        segment,
        vector: round.search.column_name(),
        query,
        limit,
        exact_limit: round.limit,
        rows: rows.as_ref(),
        rerank_count: rerank_count(round, limit).filter(|_| input.has_codes),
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
        (Some(ef), Some(target)) => {
            search.widen(&mut step, &PlanInput { ef: ef.max(limit), ..input }, target)?
        }
        _ => search.run(&mut step, accepted)?,
    };
    plan.has_damaged_index |= segment.clusters(search.vector).is_some_and(|index| index.damage().is_some());
    plan.add_step(step, &input, search.stats);
    Ok(found)
}

/// Evaluates the filter in the segment at this position. Returns the input of the plan, and the accepted
/// rows.
pub(super) fn filtered_input(
    position: usize,
    segment: &dyn SegmentView,
    round: &SearchRound<'_>,
) -> Result<(PlanInput, Option<FilterMatches>), Fault> {
    let mut input = plan_input(segment, round);
    let rows = round.filter.map(|filter| filter.matching(position, segment)).transpose()?;
    if let Some(rows) = &rows {
        input.accepted = rows.count() as u64;
        if segment.packs_codes(round.search.column_name(), rows) {
            input.packed_rows = Some(input.accepted);
        }
    }
    Ok((input, rows))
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
    let rerank_count = rerank_count(round, input.limit).filter(|_| input.has_codes);
    Some(NearestQuery { rerank_count, ..NearestQuery::new(vector, query, input.limit, Method::Graph { ef }) })
}

/// Returns the input of the plan for a segment in which the filter accepts every live row.
pub(super) fn plan_input(segment: &dyn SegmentView, round: &SearchRound<'_>) -> PlanInput {
    let vector = round.search.column_name();
    let is_indexed = segment.is_indexed(vector) && !round.avoids_index;
    let has_codes = segment.has_codes(vector);
    let clusters = segment.clusters(vector);
    let limit = round.limit_in(segment);
    let rerank_count = rerank_count(round, limit).filter(|_| has_codes && clusters.is_none());
    let (ef, exact) = effort(segment, round);
    let ef = ef.max(rerank_count.unwrap_or(0));
    // Without a filter or the bound of other segments, a scan also reads many scalar codes.
    let is_scan_pruned = round.filter.is_some() || round.share_of(segment) < 0.5;
    PlanInput {
        rows: u64::from(segment.rows()),
        accepted: u64::from(segment.live()),
        passages: if round.has_passages { segment.passages_per_row(vector) as u64 } else { 1 },
        is_filtered: round.filter.is_some(),
        is_indexed,
        has_codes,
        packed_rows: (is_scan_pruned && segment.packs_all_codes(vector)).then_some(u64::from(segment.rows())),
        limit,
        ef,
        cluster_rows: clusters.map(|clusters| {
            let hits = round.limit.max(calibration::K) as f64 * round.share_of(segment);
            (clusters.rows_for_effort(ef) as f64 * (hits / calibration::K as f64).sqrt()) as u64
        }),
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
        // The vectors stay on disk. A filter keeps the search short only if an index finds few rows for it.
        return match (round.filter, choose(&input)) {
            (Some(RoundFilter { filter, .. }), _) => input.cost_with_read_calls(segment.cost(filter)),
            (None, SegmentPlan::Clusters { .. }) => {
                let reads = (input.limit as u64).saturating_mul(READS_PER_HIT);
                input.cost().saturating_add(input.cost_with_read_calls(reads))
            }
            (None, _) => input.cost_with_read_calls(input.accepted),
        };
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
    running: &mut RunningRound<'_>,
    segments: &[&dyn SegmentView],
) -> Result<(), Fault> {
    let round = running.round;
    for (number, segment) in
        segments.iter().enumerate().filter(|(_, segment)| round.share_of(**segment) < 1.0)
    {
        let hits = running.merge.hits_in(number).min(round.limit);
        let limit = round.limit_in(*segment);
        let may_have_more = hits == limit && limit < round.limit;
        let is_repeated = match running.reports[number].steps[..] {
            [SegmentPlan::Codes] => may_have_more,
            [SegmentPlan::Graph { .. } | SegmentPlan::FilteredGraph { .. }] => {
                may_have_more || hits > 1 && is_dense(*segment, &round, hits)
            }
            _ => false,
        };
        if is_repeated {
            search_again(running, number, *segment, &SearchRound { rows: 0, ..round })?;
        }
    }
    Ok(())
}

/// Searches a segment again with other parameters. The report then contains only this step.
pub(super) fn search_again(
    running: &mut RunningRound<'_>,
    number: usize,
    view: &dyn SegmentView,
    round: &SearchRound<'_>,
) -> Result<(), Fault> {
    let mut repeated = PlanReport::default();
    let neighbors = segment(number, view, round, &running.query, running.merge.bound(), &mut repeated)?;
    running.merge.add_again(number, neighbors);
    let report = &mut running.reports[number];
    report.steps.clear();
    report.add(&PlanReport { unindexed: 0, ..repeated });
    Ok(())
}

/// Whether the search of a graph that returned this number of hits kept far fewer candidates per hit than
/// requested.
fn is_dense(segment: &dyn SegmentView, round: &SearchRound<'_>, hits: usize) -> bool {
    let all_rows = SearchRound { rows: 0, ..*round };
    let [kept, requested] =
        [round, &all_rows].map(|round| effort(segment, round).0.max(round.limit_in(segment)));
    let [kept_per_hit, requested_per_hit] =
        [kept as f64 / hits as f64, requested as f64 / round.limit as f64];
    kept_per_hit * DENSITY_MIN < requested_per_hit
}

/// Returns the requested number of candidates to re-rank with the full vectors for `limit` hits, if any.
pub(super) fn rerank_count(round: &SearchRound<'_>, limit: usize) -> Option<usize> {
    let factor = f64::from(round.search.oversampling?);
    // The cast saturates, and converts NaN to 0.
    Some(((limit as f64 * factor).ceil() as usize).min(EF_MAX as usize).max(limit))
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
    /// An exact scan returns all hits at once, because fewer would cost the same.
    exact_limit: usize,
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
            // These read all rows if necessary, so a scan would find no others.
            SegmentPlan::Clusters { ef } => return self.nearest(Method::Clusters { ef }, self.limit),
            SegmentPlan::Codes => return self.nearest(Method::Codes, self.limit),
            SegmentPlan::Graph { ef } | SegmentPlan::FilteredGraph { ef } => Method::Graph { ef },
        };
        let found = self.nearest(method, self.limit)?;
        // A filtered search can change to a scan, which omits the rows beyond the bound.
        let is_bounded =
            self.rows.is_some() && self.distance_max.is_some() && self.segment.has_codes(self.vector);
        if is_bounded || found.len() >= self.limit.min(accepted) {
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
        // Without a filter, too few rows from a graph must mean that it has missed some.
        let has_bound = rows.is_some() || !matches!(method, Method::Graph { .. });
        let distance_max = self.distance_max.filter(|_| has_bound).unwrap_or(f32::INFINITY);
        let nearest =
            NearestQuery { vector, query, limit, method, rerank_count, rows, distance_max, sums_squares };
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
        let limit = self.exact_limit;
        if let Some(sparse) = self.segment.sparse_index(self.vector) {
            let mut best = BestRows::new(self.segment, self.rows, limit, self.distance_max);
            self.stats.visited +=
                sparse.index.search(self.query, &mut best.collector(Numbering::Sparse(sparse), None))?;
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
fn has_more_ties(found: &[Neighbor], limit: usize) -> bool {
    let last = limit.checked_sub(1).and_then(|last| found.get(last));
    let furthest = found.get(limit.saturating_add(TIES_CHECKED - 1));
    last.zip(furthest).is_some_and(|(last, furthest)| are_tied(last, furthest))
}

fn are_tied(a: &Neighbor, b: &Neighbor) -> bool {
    a.distance == b.distance || a.distance.is_nan() && b.distance.is_nan()
}
