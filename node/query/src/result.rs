//! The result of a search, and the report of its plan.

use std::ops::Range;
use std::time::Duration;

use flotilla_index::Stats;

use super::plan::PlanInput;
use super::{Group, PartialHit, SegmentPlan};

/// The result of a search, and its execution plan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SearchResult {
    /// The hits, nearest first, ties in order of key. Empty for a grouped search.
    pub hits: Vec<PartialHit>,
    /// The groups of a grouped search, sorted by their best hits, ties in order of group.
    pub groups: Vec<Group>,
    /// The execution plan and its statistics.
    pub plan: PlanReport,
    /// Set if a [share](crate::PartitionSearch::is_share), or a search of several partitions, has reached its
    /// limit. Hits behind this one are missing.
    pub last_hit: Option<PartialHit>,
    /// The parts of `plan` by segment, if the search has read several partitions.
    pub segment_plans: Vec<PlanReport>,
}

impl SearchResult {
    /// Returns the result for one of several partitions, which has these of the searched segments.
    pub fn of_partition(&self, segments: Range<usize>) -> SearchResult {
        let hits = self.hits.iter().filter(|hit| segments.contains(&hit.segment));
        let hits =
            hits.map(|hit| PartialHit { segment: hit.segment - segments.start, ..hit.clone() }).collect();
        let plan = PlanReport {
            micros: self.plan.micros * segments.len() as u64 / self.plan.segments.max(1),
            waited_micros: self.plan.waited_micros,
            ..PlanReport::of_round(self.segment_plans.get(segments).unwrap_or_default())
        };
        SearchResult { hits, plan, last_hit: self.last_hit.clone(), ..SearchResult::default() }
    }
}

/// The execution plan of a search and its statistics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlanReport {
    /// The method used for each segment, in the order of the view, for each round. If a graph search returned
    /// too few rows and was repeated exactly, the list contains [`SegmentPlan::Exact`].
    pub steps: Vec<SegmentPlan>,
    /// The name of the device of the steps [`SegmentPlan::Gpu`].
    pub device: Option<String>,
    /// Number of passes over the view; more than one for a grouped search. The other counters are totals of
    /// all passes.
    pub rounds: u64,
    /// Number of segments in the view.
    pub segments: u64,
    /// Distances computed.
    pub distances: u64,
    /// Rows that were scanned because their segment has no index.
    pub unindexed: u64,
    /// Records that pass the filter, as counted in the first round. `None` without a filter.
    pub matches: Option<u64>,
    /// Visited candidates: vertices of a graph, or rows of a scan.
    pub visited: u64,
    /// Whether an index is damaged, so that its segment was scanned.
    pub has_damaged_index: bool,
    /// Duration of the search in microseconds. The caller measures it.
    pub micros: u64,
    /// Time before the search in microseconds, until the view was recent enough and a compute slot was free.
    pub waited_micros: u64,
}

impl PlanReport {
    /// Returns the sum of the reports of all segments.
    pub(super) fn of_round(segments: &[PlanReport]) -> PlanReport {
        let matches = segments.iter().filter_map(|segment| segment.matches).reduce(u64::saturating_add);
        let mut sum =
            PlanReport { rounds: 1, segments: segments.len() as u64, matches, ..PlanReport::default() };
        segments.iter().for_each(|segment| sum.add(segment));
        sum
    }

    /// Records the search of a segment by vector.
    pub(super) fn add_step(&mut self, step: SegmentPlan, input: &PlanInput, stats: Stats) {
        self.steps.push(step);
        self.distances += stats.distances;
        self.visited += stats.visited;
        self.matches = input.is_filtered.then_some(input.accepted);
        if !input.is_indexed {
            self.unindexed += input.accepted;
        }
    }

    /// Returns the names of the steps, separated by commas.
    pub fn step_names(&self) -> String {
        let names: Vec<&str> = self.steps.iter().map(|step| step.name()).collect();
        names.join(",")
    }

    /// Returns the maximum `ef` of the index searches, or 0 without one.
    pub fn ef(&self) -> usize {
        self.steps.iter().filter_map(|step| step.ef()).max().unwrap_or(0)
    }

    /// Adds the steps and the work of another round or segment.
    pub(super) fn add(&mut self, round: &PlanReport) {
        self.segments = self.segments.max(round.segments);
        if self.rounds < round.rounds {
            self.matches = round.matches;
        }
        self.device = self.device.take().or_else(|| round.device.clone());
        self.steps.extend(&round.steps);
        self.rounds += round.rounds;
        self.distances += round.distances;
        self.unindexed += round.unindexed;
        self.visited += round.visited;
        self.has_damaged_index |= round.has_damaged_index;
    }

    /// Sets the waiting time and the duration of the search.
    pub fn set_times(&mut self, waited: Duration, time: Duration) {
        self.waited_micros = u64::try_from(waited.as_micros()).unwrap_or(u64::MAX);
        self.micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    }
}
