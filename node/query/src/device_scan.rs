//! Decides which searches of a segment a GPU scans together, and runs them.
//!
//! The device replaces exact scans, and the index searches of a batch, if it is faster than their plans. A
//! search that it does not answer follows its usual plan.

use std::collections::BTreeMap;

use flotilla_index::{Device, DeviceWork};
use flotilla_model::schema::CollectionSpec;
use flotilla_storage::{Fault, FilterMatches, Method, NearestQuery, SegmentView};

use super::execute::{TIES_CHECKED, has_more_ties, plan_input};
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
    /// Adds the hits of the segment to the rounds that the device answers, and returns the other rounds.
    pub(super) fn run<'r, 's>(
        &self,
        mut rounds: Vec<&'r mut RunningRound<'s>>,
    ) -> Result<Vec<&'r mut RunningRound<'s>>, Fault> {
        let Some(name) = self.device.accelerator() else { return Ok(rounds) };
        let mut by_vector: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for running in rounds.extract_if(.., |running| running.round.search.is_by_vector()) {
            by_vector.entry(running.round.search.column_name()).or_default().push(running);
        }
        for group in by_vector.into_values() {
            rounds.extend(self.scan_vector(name, group)?);
        }
        Ok(rounds)
    }

    /// Like [`DeviceScan::run`], for one or more rounds that search the same vector.
    fn scan_vector<'r, 's>(
        &self,
        device_name: &str,
        rounds: Vec<&'r mut RunningRound<'s>>,
    ) -> Result<Vec<&'r mut RunningRound<'s>>, Fault> {
        let DeviceScan { number, segment, device } = *self;
        let mut matches = Vec::new();
        let mut inputs = Vec::new();
        for running in &rounds {
            let rows = running.round.filter.map(|filter| filter.matching(number, segment)).transpose()?;
            inputs.push(PlanInput {
                accepted: rows.as_ref().map_or(u64::from(segment.live()), |rows| rows.count() as u64),
                is_packed: rows.as_ref().is_some_and(FilterMatches::is_repeated),
                ..plan_input(segment, &running.round)
            });
            matches.push(rows);
        }
        if !is_faster(device, segment, rounds[0].round.search, &inputs) {
            return Ok(rounds);
        }
        let requests = rounds.iter().zip(&matches).map(|(running, rows)| {
            let RunningRound { round, query, .. } = &**running;
            let limit = round.limit.saturating_add(TIES_CHECKED);
            let request = NearestQuery::new(round.search.column_name(), query, limit, Method::Exact);
            NearestQuery { rows: rows.as_ref(), ..request }
        });
        let mut results = segment.scan_on(device, &requests.collect::<Vec<_>>()).into_iter();
        let mut unanswered = Vec::new();
        for (running, input) in rounds.into_iter().zip(inputs) {
            let Some(found) = results.next().flatten().filter(|found| !has_more_ties(found, input.limit))
            else {
                unanswered.push(running);
                continue;
            };
            running.merge.add(number, found);
            let plan = &mut running.plan;
            plan.steps.push(SegmentPlan::Gpu);
            plan.device.get_or_insert_with(|| device_name.to_owned());
            plan.distances += input.accepted;
            plan.visited += input.accepted;
            plan.has_clusters |= input.cluster_rows.is_some();
            if input.is_filtered {
                *plan.matches.get_or_insert(0) += input.accepted;
            }
            if !input.is_indexed {
                plan.unindexed += input.accepted;
            }
        }
        Ok(unanswered)
    }
}
