//! Decides which searches of a segment share one scan, and runs them.
//!
//! A GPU replaces exact scans, and the index searches of a batch, if it is faster than their plans. The
//! processor combines exact scans of most rows. All other searches follow their usual plans.

use std::collections::BTreeMap;

use flotilla_index::{Device, DeviceWork, Stats};
use flotilla_model::schema::CollectionSpec;
use flotilla_storage::{Fault, Method, NearestQuery, SegmentView};

use super::execute::{TIES_CHECKED, filtered_input, has_more_ties, plan_input};
use super::plan::{PlanInput, SegmentPlan, choose};
use super::{PartitionSearch, RecallGoal, RunningRound, SearchRound};

/// Whether [`search_batch`](crate::search_batch) would probably use the device. It evaluates no filter.
pub fn prefers_device<'a>(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    searches: impl Iterator<Item = &'a PartitionSearch>,
    device: &dyn Device,
) -> bool {
    let mut by_vector: BTreeMap<&str, Vec<SearchRound<'_>>> = BTreeMap::new();
    for search in searches.filter(|search| search.is_by_vector() && search.is_one_pass()) {
        let round = SearchRound::new(search, None).bind(segments, spec);
        by_vector.entry(search.column_name()).or_default().push(round);
    }
    by_vector.values().any(|rounds| {
        segments.iter().any(|segment| {
            let inputs: Vec<PlanInput> = rounds.iter().map(|round| plan_input(*segment, round)).collect();
            is_faster(device, *segment, rounds[0].search, &inputs)
        })
    })
}

/// Whether a search reads most vectors of these segments in full, so that it is cheaper together with others.
/// It evaluates no filter, and is false with one.
pub fn can_share_scan(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    search: &PartitionSearch,
) -> bool {
    if !search.is_by_vector() || !search.is_one_pass() || search.filter.is_some() {
        return false;
    }
    let round = SearchRound::new(search, None).bind(segments, spec);
    let shared = segments.iter().filter(|segment| {
        segment.vector_block(search.column_name()).is_some() && scans_most(&plan_input(**segment, &round))
    });
    2 * shared.map(|segment| u64::from(segment.live())).sum::<u64>() > round.rows
}

fn scans_most(input: &PlanInput) -> bool {
    choose(input) == SegmentPlan::Exact && 4 * input.accepted > input.rows
}

/// Whether the device is faster than the plans of `inputs`, which all search the vector of `first`.
fn is_faster(
    device: &dyn Device,
    segment: &dyn SegmentView,
    first: &PartitionSearch,
    inputs: &[PlanInput],
) -> bool {
    let Some(block) = segment.vector_block(first.column_name()) else { return false };
    // A single index search reads too few rows to occupy the device for it.
    if let [input] = inputs
        && choose(input) != SegmentPlan::Exact
        && first.recall_goal != RecallGoal::Reference
    {
        return false;
    }
    let processor_rows = inputs.iter().map(PlanInput::cost_in_rows).fold(0, u64::saturating_add);
    device.is_faster(DeviceWork::Scan { block, queries: inputs.len(), processor_rows })
}

/// A segment with its position in the view, and the device that may scan it.
pub(super) struct DeviceScan<'a> {
    pub(super) number: usize,
    pub(super) segment: &'a dyn SegmentView,
    pub(super) device: &'a dyn Device,
}

impl DeviceScan<'_> {
    /// Adds the hits of the segment to the rounds that the device answers.
    pub(super) fn run(&self, rounds: Vec<&mut RunningRound<'_>>) -> Result<(), Fault> {
        let mut by_vector: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for running in rounds.into_iter().filter(|running| running.round.search.is_by_vector()) {
            by_vector.entry(running.round.search.column_name()).or_default().push(running);
        }
        by_vector.into_values().try_for_each(|group| self.scan_vector(group))
    }

    /// Like [`DeviceScan::run`], for one or more rounds that search the same vector.
    fn scan_vector(&self, candidates: Vec<&mut RunningRound<'_>>) -> Result<(), Fault> {
        let DeviceScan { number, segment, device } = *self;
        let accelerator = device.accelerator();
        if accelerator.is_none() && candidates.len() < 2 {
            return Ok(());
        }
        let mut rounds = Vec::new();
        let mut matches = Vec::new();
        let mut inputs = Vec::new();
        for running in candidates {
            let (input, rows) = filtered_input(number, segment, &running.round)?;
            if accelerator.is_some() || scans_most(&input) {
                rounds.push(running);
                inputs.push(input);
                matches.push(rows);
            }
        }
        let is_worthwhile = match accelerator {
            Some(_) => is_faster(device, segment, rounds[0].round.search, &inputs),
            None => rounds.len() > 1,
        };
        if !is_worthwhile {
            return Ok(());
        }
        let requests = rounds.iter().zip(&matches).map(|(running, rows)| {
            let RunningRound { round, query, .. } = &**running;
            let limit = round.limit.saturating_add(TIES_CHECKED);
            let request = NearestQuery::new(round.search.column_name(), query, limit, Method::Exact);
            NearestQuery { rows: rows.as_ref(), ..request }
        });
        let mut results = segment.scan_on(device, &requests.collect::<Vec<_>>()).into_iter();
        for (running, input) in rounds.into_iter().zip(inputs) {
            let Some(found) =
                results.next().flatten().filter(|found| !has_more_ties(found, running.round.limit))
            else {
                continue;
            };
            running.merge.add(number, found);
            let report = &mut running.reports[number];
            report.add_step(
                if accelerator.is_some() { SegmentPlan::Gpu } else { SegmentPlan::Exact },
                &input,
                Stats { visited: input.accepted, distances: input.accepted },
            );
            report.device = accelerator.map(str::to_owned);
        }
        Ok(())
    }
}
