//! Searches the clusters of all segments together, before the other segments, which then have a bound.

use flotilla_index::clusters::{ClusterPart, PartResult};
use flotilla_index::{Clusters, Effort, VectorIndex as _};
use flotilla_storage::{FIRST_PASSAGES_PER_HIT, Fault, FilterMatches, PASSAGES_GROWTH, SegmentView};

use super::RunningRound;
use super::execute::{self, filtered_input, rerank_count};
use super::plan::{PlanInput, SegmentPlan, choose};

/// A segment with the plan [`SegmentPlan::Clusters`].
struct ClusteredSegment {
    number: usize,
    input: PlanInput,
    rows: Option<FilterMatches>,
}

impl RunningRound<'_> {
    /// Adds the hits of the segments whose plan is a search of their nearest lists.
    pub(super) fn search_clusters(&mut self, segments: &[&dyn SegmentView]) -> Result<(), Fault> {
        let planned = self.clustered_segments(segments)?;
        let rows: u64 = planned.iter().map(|segment| segment.input.rows).sum();
        let values: u64 = planned.iter().map(|segment| segment.input.rows * segment.input.passages).sum();
        if rows == 0 || values > u64::from(u32::MAX) {
            return Ok(());
        }
        let efforts = planned.iter().map(|segment| segment.input.ef as u64 * segment.input.rows);
        let ef = efforts.sum::<u64>().div_ceil(rows) as usize;
        // Without a result, each segment is searched alone, and a scan replaces a damaged index.
        let results = self.search_lists(segments, &planned, ef).unwrap_or_default();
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

    fn clustered_segments(&self, segments: &[&dyn SegmentView]) -> Result<Vec<ClusteredSegment>, Fault> {
        let round = &self.round;
        let mut planned = Vec::new();
        if !round.search.is_by_vector() || round.is_multi || round.exact {
            return Ok(planned);
        }
        for (number, segment) in segments.iter().enumerate().filter(|(number, _)| !self.is_searched(*number))
        {
            let Some(index) = segment.clusters(round.search.column_name()) else { continue };
            let (input, rows) = filtered_input(number, *segment, round)?;
            if choose(&input).ef().is_some_and(|ef| !index.is_exhaustive(ef)) && index.damage().is_none() {
                planned.push(ClusteredSegment { number, input, rows });
            }
        }
        Ok(planned)
    }

    /// Returns the rows of each segment, or `None` if a file is damaged.
    fn search_lists(
        &self,
        segments: &[&dyn SegmentView],
        planned: &[ClusteredSegment],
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
                index: segments[segment.number].clusters(vector)?,
                query: vectors.query(&self.query, distance_max),
                sketches_max: segment.input.listed_sketches_max(),
            });
        }
        let limit = self.round.limit;
        let passages = planned.iter().map(|segment| segment.input.passages as usize).fold(1, usize::max);
        let mut count = limit.saturating_mul(passages.min(FIRST_PASSAGES_PER_HIT));
        let results = loop {
            let rerank_count = rerank_count(&self.round, count).filter(|_| planned[0].input.has_codes);
            let mut results = Clusters::search_together(&parts, count, Effort { width: ef, rerank_count });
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
