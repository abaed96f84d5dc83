//! Decides which searches and segments share one scan on a device, and runs it.
//!
//! A GPU replaces the plans of sealed segments where it is faster, so it also makes index searches exact. The
//! processor then combines the remaining exact scans of many rows. All other searches follow their plans.

use std::borrow::Cow;
use std::time::Duration;

use flotilla_index::{
    Bitset, BuildInput, Cancelled, Device, Processor, Progress, Quantizer, ScanQuery, ScanWork, Stats,
    VectorBlock,
};
use flotilla_model::limits::LIMIT_DEFAULT;
use flotilla_model::schema::CollectionSpec;
use flotilla_storage::{Fault, FilterMatches, SegmentBlock, SegmentView};

use super::execute::{TIES_MAX, filtered_input, plan_input};
use super::plan::{self, PlanInput, SegmentPlan, choose};
use super::{PartitionSearch, RecallGoal, RunningRound, SearchRound};

/// A single search of fewer rows gains nothing from codes.
const LONE_ROWS_MIN: u32 = 2_048;
/// The codes of a row cost one search this fraction (1/n) of its vector.
const LONE_ROWS_PER_VECTOR: u64 = 4;
/// That fraction falls with each further search, up to this number of searches.
const SHARING_SEARCHES_MAX: usize = 8;
/// With fewer rows for each hit, the bounds exclude too few of them to pay.
const ROWS_PER_HIT_MIN: u64 = 16;
/// A search encodes at most this multiple of the rows that it could scan in its own time.
const ENCODED_ROWS_FACTOR: u64 = 4;
/// A segment is loaded ahead if the GPU is faster for this number of searches without options.
const PRELOAD_SEARCHES: usize = 8;

/// Whether [`search_batch`](crate::search_batch) would probably use the device. It evaluates no filter.
pub fn prefers_device<'a>(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    searches: impl Iterator<Item = &'a PartitionSearch>,
    device: &dyn Device,
) -> bool {
    let searches = searches.filter(|search| search.is_by_vector() && search.is_one_pass());
    let mut rounds: Vec<_> =
        searches.map(|search| SearchRound::new(search, None).bind(segments, spec)).collect();
    rounds.sort_by_key(|round| round.search.column_name());
    let mut groups = rounds.chunk_by(|a, b| a.search.column_name() == b.search.column_name());
    groups.any(|rounds| !preferred_blocks(segments, rounds, device).is_empty())
}

/// Gives the device of `progress` the codes of the segments for which it would serve ordinary searches, as
/// far as it has free memory. Otherwise the first searches would create them.
///
/// # Errors
/// If `progress` was cancelled.
pub fn preload(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    progress: &Progress,
    threads: usize,
) -> Result<(), Cancelled> {
    for (name, vector) in &spec.vectors {
        let search = PartitionSearch {
            vector: name.clone(),
            column: Some(spec.column_name(name).to_owned()),
            limit: LIMIT_DEFAULT as usize,
            ef: vector.index.hnsw().copied().unwrap_or_default().ef_search as usize,
            recall_goal: RecallGoal::Collection,
            ..PartitionSearch::default()
        };
        let rounds = [SearchRound::new(&search, None).bind(segments, spec); PRELOAD_SEARCHES];
        for block in preferred_blocks(segments, &rounds, progress.device()) {
            BuildInput { threads, ..BuildInput::new(block.rows, block.distance, progress) }
                .load_codes(block)?;
        }
    }
    Ok(())
}

/// Returns the blocks for which the device is faster than the plans of these searches of one vector.
fn preferred_blocks<'a>(
    segments: &[&'a dyn SegmentView],
    rounds: &[SearchRound<'_>],
    device: &dyn Device,
) -> Vec<VectorBlock<'a>> {
    let offers = segments.iter().filter_map(|segment| {
        let block = sealed_block(*segment, rounds[0].search.column_name())?.vectors();
        Some((block, scan_work(block, rounds.iter().map(|round| plan_input(*segment, round)))?))
    });
    let (blocks, work): (Vec<_>, Vec<_>) = offers.unzip();
    blocks
        .into_iter()
        .zip(device.is_faster(&work))
        .filter_map(|(block, is_faster)| is_faster.then_some(block))
        .collect()
}

/// The blocks of a growing segment change too often for an accelerator.
fn sealed_block<'a>(segment: &'a dyn SegmentView, vector: &str) -> Option<SegmentBlock<'a>> {
    segment.identity().and_then(|_| segment.vector_blocks(vector).pop())
}

/// Describes the searches of a block with these plans. Returns `None` if the block can have no codes.
fn scan_work(block: VectorBlock<'_>, inputs: impl ExactSizeIterator<Item = PlanInput>) -> Option<ScanWork> {
    let width = Quantizer::width_for(block.rows, block.distance).filter(|_| !block.rows.is_empty())?;
    let mut work = ScanWork { rows: block.rows.len(), width, queries: inputs.len(), ..ScanWork::default() };
    for input in inputs {
        work.k = work.k.max(input.limit);
        if shares_scan(&input, work.queries) {
            work.scans += 1;
        } else {
            let time = plan::duration(input.cost(), block.rows.dims());
            work.other_time = Duration::saturating_add(work.other_time, time);
        }
    }
    Some(work)
}

/// Whether a search reads most vectors of these segments in full, so that it is cheaper together with others.
/// It assumes that a filter accepts all rows.
pub fn can_share_scan(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    search: &PartitionSearch,
) -> bool {
    if !search.is_by_vector() || !search.is_one_pass() {
        return false;
    }
    let round = SearchRound::new(search, None).bind(segments, spec);
    let shared = segments.iter().filter(|segment| {
        shares_scan(&plan_input(**segment, &round), 1)
            && !segment.vector_blocks(search.column_name()).is_empty()
    });
    2 * shared.map(|segment| u64::from(segment.live())).sum::<u64>() > round.rows
}

/// Whether the plan is a scan of so many rows that the codes of all rows are cheaper, for one of `searches`.
fn shares_scan(input: &PlanInput, searches: usize) -> bool {
    let rows_per_vector = LONE_ROWS_PER_VECTOR * searches.min(SHARING_SEARCHES_MAX) as u64;
    choose(input) == SegmentPlan::Exact
        && rows_per_vector * input.accepted > input.rows
        && input.limit as u64 <= input.accepted / ROWS_PER_HIT_MIN
}

/// Adds the hits of those segments to the rounds that `device` or the processor scans for them together.
pub(super) fn scan_together(
    rounds: &mut [&mut RunningRound<'_>],
    segments: &[&dyn SegmentView],
    device: &dyn Device,
) -> Result<(), Fault> {
    rounds.sort_by_key(|running| running.column());
    for rounds in rounds.chunk_by_mut(|a, b| a.column() == b.column()) {
        let Some(vector) = rounds[0].column() else { continue };
        let mut scan = DeviceScan { vector, rounds, segments };
        if device.accelerator().is_some() {
            let parts = scan.parts_for_accelerator(device)?;
            scan.run(device, &parts);
        }
        let parts = scan.parts_for_processor()?;
        scan.run(&Processor, &parts);
    }
    Ok(())
}

impl<'a> RunningRound<'a> {
    fn column(&self) -> Option<&'a str> {
        self.round.search.is_by_vector().then(|| self.round.search.column_name())
    }
}

/// The searches of one vector.
struct DeviceScan<'a, 'r, 's> {
    vector: &'s str,
    rounds: &'a mut [&'r mut RunningRound<'s>],
    segments: &'a [&'a dyn SegmentView],
}

/// A segment that a device scans.
struct ScannedSegment<'a> {
    /// Its position in the view.
    number: usize,
    blocks: Vec<SegmentBlock<'a>>,
    /// For each round that takes part: its plan, and the rows of its filter.
    inputs: Vec<Option<(PlanInput, Option<FilterMatches>)>>,
}

impl<'a> DeviceScan<'a, '_, '_> {
    fn parts_for_accelerator(&self, device: &dyn Device) -> Result<Vec<ScannedSegment<'a>>, Fault> {
        let mut parts = Vec::new();
        let mut work = Vec::new();
        for (number, segment) in self.segments.iter().enumerate() {
            let Some(block) = sealed_block(*segment, self.vector) else { continue };
            let inputs = self.rounds.iter().map(|running| filtered_input(number, *segment, &running.round));
            let inputs: Vec<_> = inputs.collect::<Result<_, _>>()?;
            let Some(own_work) = scan_work(block.vectors(), inputs.iter().map(|(input, _)| *input)) else {
                continue;
            };
            work.push(own_work);
            parts.push(ScannedSegment {
                number,
                blocks: vec![block],
                inputs: inputs.into_iter().map(Some).collect(),
            });
        }
        let mut is_faster = device.is_faster(&work).into_iter();
        parts.retain(|part| {
            let rows = part
                .inputs
                .iter()
                .flatten()
                .map(|(input, _)| input.cost_in_rows())
                .fold(0, u64::saturating_add);
            let rows_max = rows.saturating_mul(ENCODED_ROWS_FACTOR) as usize;
            is_faster.next() == Some(true)
                && device.load(part.blocks[0].vectors(), self.rounds.len(), rows_max)
        });
        Ok(parts)
    }

    /// It allocates nothing for a search that uses its indexes.
    fn parts_for_processor(&self) -> Result<Vec<ScannedSegment<'a>>, Fault> {
        let searches = self.rounds.len();
        let mut parts = Vec::new();
        for (number, segment) in self.segments.iter().enumerate() {
            // A measurement of the recall must not fill the memory with codes that no user needs.
            let may_scan = |running: &RunningRound<'_>| {
                (searches > 1 || segment.rows() >= LONE_ROWS_MIN)
                    && running.round.search.recall_goal != RecallGoal::Reference
                    && !running.is_searched(number)
                    && choose(&plan_input(*segment, &running.round)) == SegmentPlan::Exact
            };
            if !self.rounds.iter().any(|running| may_scan(running)) {
                continue;
            }
            let mut inputs = Vec::with_capacity(searches);
            for running in &*self.rounds {
                let input = may_scan(running).then(|| filtered_input(number, *segment, &running.round));
                inputs.push(input.transpose()?.filter(|(input, _)| shares_scan(input, searches)));
            }
            let scans = inputs.iter().flatten().count();
            let blocks = if scans > 0 { segment.vector_blocks(self.vector) } else { Vec::new() };
            let coded =
                blocks.iter().filter(|block| Processor.load(block.vectors(), scans, usize::MAX)).count();
            if coded > 0 || scans > 1 && !blocks.is_empty() {
                parts.push(ScannedSegment { number, blocks, inputs });
            }
        }
        Ok(parts)
    }

    /// Adds the hits of these segments to each round that the device answers.
    fn run(&mut self, device: &dyn Device, parts: &[ScannedSegment<'a>]) {
        if parts.is_empty() {
            return;
        }
        let blocks: Vec<_> = parts.iter().flat_map(|part| &part.blocks).map(SegmentBlock::vectors).collect();
        let live_sets: Vec<_> = parts.iter().map(|part| part.live_set(self.segments[part.number])).collect();
        let sets = parts.iter().zip(&live_sets).flat_map(|(part, live)| {
            part.blocks.iter().map(|block| AcceptedSlots::new(part, block, live.as_ref()))
        });
        let sets: Vec<_> = sets.collect();
        let positions =
            (0..self.rounds.len()).filter(|round| parts.iter().any(|part| part.inputs[*round].is_some()));
        let positions: Vec<usize> = positions.collect();
        let queries = positions.iter().map(|round| ScanQuery {
            vector: &self.rounds[*round].query,
            k: self.rounds[*round].round.limit,
            accepted: sets.iter().map(|sets| sets.of(*round)).collect(),
        });
        let results = device.scan(&blocks, &queries.collect::<Vec<_>>());
        for (round, hits) in positions.into_iter().zip(results) {
            let Some(hits) = hits else { continue };
            let mut hits = hits.into_iter().zip(&sets);
            let running = &mut *self.rounds[round];
            for part in parts {
                let mut found = Vec::new();
                let mut compared = 0;
                for (block, (hits, sets)) in part.blocks.iter().zip(&mut hits) {
                    found.extend(hits.into_iter().map(|hit| block.in_segment(hit)));
                    compared += sets.of(round).map_or(block.vectors().rows.len(), Bitset::count) as u64;
                }
                let Some((input, _)) = &part.inputs[round] else { continue };
                // Like a search of this segment alone, it leaves further ties to the row numbers.
                found.sort_unstable();
                found.truncate(running.round.limit.saturating_add(TIES_MAX));
                running.merge.add(part.number, found);
                let report = &mut running.reports[part.number];
                let step = if device.accelerator().is_some() { SegmentPlan::Gpu } else { SegmentPlan::Exact };
                report.add_step(step, input, Stats { visited: compared, distances: compared });
                report.device = device.accelerator().map(str::to_owned);
            }
        }
    }
}

impl ScannedSegment<'_> {
    /// Returns the live rows if a search without a filter needs them.
    fn live_set(&self, segment: &dyn SegmentView) -> Option<Bitset> {
        let is_needed = self.inputs.iter().flatten().any(|(_, rows)| rows.is_none());
        (is_needed && segment.live() < segment.rows()).then(|| segment.live_set())
    }
}

/// The rows of one block that each round accepts.
struct AcceptedSlots<'a> {
    /// By round; `None` without a filter.
    filtered: Vec<Option<Cow<'a, Bitset>>>,
    /// `None` if all rows are live.
    live: Option<Cow<'a, Bitset>>,
}

impl<'a> AcceptedSlots<'a> {
    fn new(part: &'a ScannedSegment<'_>, block: &SegmentBlock<'_>, live: Option<&'a Bitset>) -> Self {
        let filtered = part.inputs.iter().map(|input| match input {
            Some((_, rows)) => rows.as_ref().map(|rows| block.slots(rows)),
            None => Some(Cow::Owned(Bitset::new(0))),
        });
        AcceptedSlots { filtered: filtered.collect(), live: live.map(|live| block.slots(live)) }
    }

    fn of(&self, round: usize) -> Option<&Bitset> {
        self.filtered[round].as_deref().or(self.live.as_deref())
    }
}
