//! Random samples. The score of a record is a hash of its key, so the best records of all partitions are a
//! uniform sample.

use flotilla_index::{Neighbor, TopK};
use flotilla_meter as meter;
use flotilla_storage::{Fault, SegmentView};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{PlanReport, SearchRound, SegmentPlan};

/// Returns the accepted rows with the highest random scores, from 0 to 1. `position` is that of the segment
/// in the view.
pub(super) fn segment(
    position: usize,
    segment: &dyn SegmentView,
    round: &SearchRound<'_>,
    seed: u64,
    plan: &mut PlanReport,
) -> Result<Vec<Neighbor>, Fault> {
    let matches = round.filter.map(|filter| filter.matching(position, segment)).transpose()?;
    let rows: Box<dyn Iterator<Item = u32>> = match &matches {
        Some(matches) => Box::new(matches.iter()),
        None => segment.live_rows(),
    };
    let mut top = TopK::new(round.limit);
    for row in rows {
        meter::charge(30);
        // A 32-bit float represents 24 bits exactly.
        let random = xxh3_64_with_seed(&segment.key(row)?.to_bytes(), seed) >> 40;
        top.push(Neighbor { row, distance: -(random as f32) / (1 << 24) as f32 });
        plan.visited += 1;
    }
    plan.steps.push(SegmentPlan::Exact);
    Ok(top.into_sorted())
}
