//! Searches the clusters of all segments together, before the other segments, which then have a bound.

use std::{mem, ptr};

use flotilla_index::clusters::{ClusterPart, PartResult, RoutedQuery};
use flotilla_index::{Clusters, Effort, VectorIndex as _};
use flotilla_storage::{FIRST_PASSAGES_PER_HIT, Fault, FilterMatches, PASSAGES_GROWTH, SegmentView};

use super::RunningRound;
use super::execute::{self, filtered_input, rerank_count};
use super::plan::{PlanInput, SegmentPlan, choose};

/// With more queries, their estimates leave the cache of the processor before the searches read them.
const ROUTED_TOGETHER_MAX: usize = 4;

/// A segment with the plan [`SegmentPlan::Clusters`].
struct ClusteredSegment<'a> {
    number: usize,
    index: &'a Clusters,
    input: PlanInput,
    rows: Option<FilterMatches>,
}

/// The segments that one search reads together.
struct ClusterPlan<'a> {
    segments: Vec<ClusteredSegment<'a>>,
    /// One for each segment.
    routed: Vec<RoutedQuery<'a>>,
}

/// Adds to each round the hits of the segments whose plan is a search of their nearest lists. The rounds
/// share their reads of the centroids' sketches. They share too few lists to read those together.
pub(super) fn search_clusters(
    rounds: &mut [&mut RunningRound<'_>],
    segments: &[&dyn SegmentView],
) -> Result<(), Fault> {
    for group in rounds.chunks_mut(ROUTED_TOGETHER_MAX) {
        let plans = group.iter().map(|running| running.plan_clusters(segments));
        let mut plans: Vec<ClusterPlan<'_>> = plans.collect::<Result<_, _>>()?;
        // Each step routes the first missing query, and those of the other plans that need the same index
        // next.
        while let Some(index) = plans.iter().find_map(ClusterPlan::next_index) {
            let needs_index =
                |plan: &ClusterPlan<'_>| plan.next_index().is_some_and(|next| ptr::eq(next, index));
            let (waiting, vectors): (Vec<_>, Vec<_>) = (plans.iter_mut().zip(&*group))
                .filter(|(plan, _)| needs_index(plan))
                .map(|(plan, running)| (plan, &running.query[..]))
                .unzip();
            waiting.into_iter().zip(index.route(&vectors)).for_each(|(plan, query)| plan.routed.push(query));
        }
        for (running, plan) in group.iter_mut().zip(plans) {
            running.search_planned(segments, plan)?;
        }
    }
    Ok(())
}

impl<'a> ClusterPlan<'a> {
    /// Returns the first index without a routed query.
    fn next_index(&self) -> Option<&'a Clusters> {
        self.segments.get(self.routed.len()).map(|segment| segment.index)
    }
}

impl RunningRound<'_> {
    fn search_planned(&mut self, segments: &[&dyn SegmentView], plan: ClusterPlan<'_>) -> Result<(), Fault> {
        let ClusterPlan { segments: planned, routed } = plan;
        let rows: u64 = planned.iter().map(|segment| segment.input.rows).sum();
        if rows == 0 {
            return Ok(());
        }
        let efforts = planned.iter().map(|segment| segment.input.ef as u64 * segment.input.rows);
        let ef = efforts.sum::<u64>().div_ceil(rows) as usize;
        // Without a result, each segment is searched alone, and a scan replaces a damaged index.
        let results = self.search_lists(segments, &planned, routed, ef).unwrap_or_default();
        let mut abandoned = Vec::new();
        for (segment, result) in planned.iter().zip(results) {
            self.merge.add(segment.number, result.found);
            self.reports[segment.number].add_step(SegmentPlan::Clusters { ef }, &segment.input, result.stats);
            abandoned.extend(result.is_abandoned.then_some(segment.number));
        }
        for number in abandoned {
            let round = super::SearchRound { rows: 0, avoids_index: true, ..self.round };
            execute::search_again(self, number, segments[number], &round)?;
        }
        Ok(())
    }

    fn plan_clusters<'a>(&self, segments: &[&'a dyn SegmentView]) -> Result<ClusterPlan<'a>, Fault> {
        let round = &self.round;
        let mut plan = ClusterPlan { segments: Vec::new(), routed: Vec::new() };
        if !round.search.is_by_vector() || round.is_multi || round.exact {
            return Ok(plan);
        }
        for (number, segment) in segments.iter().enumerate().filter(|(number, _)| !self.is_searched(*number))
        {
            let Some(index) = segment.clusters(round.search.column_name()) else { continue };
            let (input, rows) = filtered_input(number, *segment, round)?;
            if choose(&input).ef().is_some_and(|ef| !index.is_exhaustive(ef)) && index.damage().is_none() {
                plan.segments.push(ClusteredSegment { number, index, input, rows });
            }
        }
        let values = plan.segments.iter().map(|segment| segment.input.rows * segment.input.passages);
        if values.sum::<u64>() > u64::from(u32::MAX) {
            plan.segments.clear();
        }
        Ok(plan)
    }

    /// Returns the rows of each segment, or `None` if a file is damaged.
    fn search_lists(
        &self,
        segments: &[&dyn SegmentView],
        planned: &[ClusteredSegment<'_>],
        mut routed: Vec<RoutedQuery<'_>>,
        ef: usize,
    ) -> Option<Vec<PartResult>> {
        let vector = self.round.search.column_name();
        let distance_max = self.merge.bound().unwrap_or(f32::INFINITY);
        let accepted =
            planned.iter().map(|part| segments[part.number].accepted_vectors(vector, part.rows.as_ref()));
        let accepted: Vec<_> = accepted.collect::<Option<_>>()?;
        let mut parts = Vec::with_capacity(planned.len());
        for (segment, vectors) in planned.iter().zip(&accepted) {
            parts.push(ClusterPart {
                index: segment.index,
                query: vectors.query(&self.query, distance_max),
                sketches_max: segment.input.listed_sketches_max(),
            });
        }
        let limit = self.round.limit;
        let passages = planned.iter().map(|segment| segment.input.passages as usize).fold(1, usize::max);
        let mut count = limit.saturating_mul(passages.min(FIRST_PASSAGES_PER_HIT));
        let results = loop {
            let rerank_count = rerank_count(&self.round, count).filter(|_| planned[0].input.has_codes);
            let effort = Effort { width: ef, rerank_count };
            let mut results = Clusters::search_together(&parts, mem::take(&mut routed), count, effort);
            let is_complete = found_count(&results) < count;
            for (result, vectors) in results.iter_mut().zip(&accepted) {
                vectors.convert_to_rows(&mut result.found);
            }
            if is_complete || found_count(&results) >= limit {
                break results;
            }
            // The nearest passages belong to too few records.
            count = count.saturating_mul(PASSAGES_GROWTH);
        };
        parts.iter().all(|part| part.index.verify_reads()).then_some(results)
    }
}

fn found_count(results: &[PartResult]) -> usize {
    results.iter().map(|result| result.found.len()).sum()
}
