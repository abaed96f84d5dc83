//! Decides what the background does next: a pure function of the states of the segments.
//!
//! There are three kinds of steps. [`index`] builds missing graphs, so that searches scan fewer rows.
//! [`merge`] merges many small segments into few large ones while writes arrive, which takes long and is not
//! urgent. [`merge_at_rest`] merges all segments into one after the writes have paused, because each further
//! graph costs every search about as much as the first.
//!
//! **The main cost is the index.** A merge links the vector files of its sources, but builds its graph anew,
//! and reuses only the clusters of its largest source. So segments without an index are merged into one with
//! an index, instead of each getting a small one that a later merge would discard.
//!
//! **Few indexes during writes.** New rows are merged with all segments up to [`INCLUDED_ROWS_FACTOR`] times
//! as large, smallest first, as long as the build is short ([`PlanLimits::index_rows`]). Larger segments are
//! merged when there are [`PlanLimits::fan_in`] (4) of similar size, as in an LSM tree. If writes arrive
//! faster than indexes are built, each build includes the rows that arrived during the previous build.
//!
//! **A bulk load builds few indexes.** While writes arrive and searches do not ([`PlanLimits::bulk_rows`]),
//! rows wait for their index until there are many. Without searches, large indexes are not merged by tiers.
//! So a small load builds one index, after its last write. A large load indexes each row twice, whatever its
//! size: coarsely in its batch, and in the merge at rest.
//!
//! **A merge at rest waits about as long as it will take** ([`RestMerge::pause`]). So it does not run between
//! the batches of an import, and takes at most half of the time if writes resume again and again. To add few
//! rows to a large segment, it waits longer, because it writes the whole index again.

use std::cmp::Reverse;
use std::time::Duration;

/// A build includes indexed segments with up to this multiple of its other rows.
const INCLUDED_ROWS_FACTOR: u32 = 2;
/// During a bulk load, indexes are built and merged as usual once there are this many segments that wait for
/// it.
const BULK_SEGMENTS_MAX: usize = 64;
/// A merge at rest waits longer if the largest segment has more than this multiple of the other rows, in
/// proportion to the excess.
const LONG_PAUSE_ROWS_FACTOR: u64 = 16;
/// Maximum factor by which it waits longer.
const PAUSE_FACTOR_MAX: u32 = 64;
/// Minimum pause before a merge at rest. Growing rows are sealed after a pause of one second.
const REST_PAUSE_MIN: Duration = Duration::from_secs(2);

/// State of a segment. Segments that another step is working on are omitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentState {
    pub number: u64,
    /// Number of rows, including deleted ones.
    pub rows: u32,
    /// Number of rows that a merge would keep.
    pub kept: u32,
    /// Number of rows with a vector in a layer.
    pub layered: u32,
    /// Size of these rows on disk, in bytes, without vectors that get clusters.
    pub bytes: u64,
    /// Whether the segment needs a graph and has none.
    pub is_unindexed: bool,
    /// Whether the indexed fields differ from the currently declared ones, or it contains values of dropped
    /// vectors, large layers, or a damaged or outdated index.
    pub is_stale: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PlanLimits {
    /// Number of segments of similar size that are merged.
    pub fan_in: usize,
    /// Target for the maximum number of segments.
    pub segments_max: usize,
    /// Maximum number of rows in a merged segment.
    pub rows_max: u32,
    /// Maximum size of a merged segment on disk, in bytes.
    pub bytes_max: u64,
    /// A build of missing indexes includes indexed segments only up to this number of rows in total.
    pub index_rows: u32,
    /// Set during a bulk load: the number of unindexed rows from which an index is built.
    pub bulk_rows: Option<u32>,
    /// Set while no searches arrive: the size from which segments wait for the merge at rest instead of a
    /// merge of their tier.
    pub unsearched_rows_max: Option<u32>,
    /// Rows that a merge adds to an index per second.
    pub rows_per_second: u64,
    /// Whether the rewrite of a stale segment precedes other merges. Set for every second merge, so that
    /// neither kind starves.
    pub prefers_stale: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Merge these segments into one and build its graphs. A single segment is rewritten without its deleted
    /// rows, and with the currently declared fields.
    Merge(Vec<u64>),
    /// Build the graphs of this segment in place.
    Index(u64),
}

/// A merge for the time without writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RestMerge {
    /// The segments to merge.
    pub step: Step,
    /// The time without writes after which it may start.
    pub pause: Duration,
}

/// Returns the size tier. Sizes within a tier differ by less than a factor of four.
fn tier(kept: u32) -> u32 {
    (kept / 64).checked_ilog(4).map_or(0, |tier| tier + 1)
}

/// Sorts the segments by size, smallest first.
fn sorted_by_size(segments: &[SegmentState]) -> Vec<SegmentState> {
    let mut all = segments.to_vec();
    all.sort_by_key(|s| (s.kept, s.number));
    all
}

/// Returns the next merge of segments that have their graphs or need none.
pub(super) fn merge(segments: &[SegmentState], limits: &PlanLimits) -> Option<Step> {
    let mut all = sorted_by_size(segments);
    all.retain(|segment| !segment.is_unindexed);
    if let Some(step) = stale_step(&all).filter(|_| limits.prefers_stale) {
        return Some(step);
    }
    if let Some(rows_max) = limits.unsearched_rows_max.filter(|_| all.len() < BULK_SEGMENTS_MAX) {
        // The merge at rest will rebuild the large indexes anyway.
        let small: Vec<SegmentState> = all.iter().filter(|s| s.kept < rows_max).copied().collect();
        return tier_step(&small, limits).or_else(|| deleted_rows_step(&all)).or_else(|| stale_step(&all));
    }
    let step = tier_step(&all, limits).or_else(|| excess_segments_step(&all, limits));
    step.or_else(|| deleted_rows_step(&all)).or_else(|| stale_step(&all))
}

/// Returns the merge of all segments into one, or of the smallest ones if all together exceed the limits.
/// If fewer than two fit into one, returns the rewrite of a segment with layers. Returns `None` if there is
/// none, or if a graph is missing.
pub(super) fn merge_at_rest(segments: &[SegmentState], limits: &PlanLimits) -> Option<RestMerge> {
    let all = sorted_by_size(segments);
    let mut selected = take_fitting(all.iter(), limits);
    if selected.len() < 2 {
        let layered = all.iter().filter(|s| s.layered > 0 && s.bytes <= limits.bytes_max);
        selected = Vec::from_iter(layered.max_by_key(|s| s.layered));
    }
    if selected.is_empty() || all.iter().any(|segment| segment.is_unindexed) {
        return None;
    }
    let rows: u64 = selected.iter().map(|s| u64::from(s.kept)).sum();
    let duration = Duration::from_millis(rows * 1_000 / limits.rows_per_second).max(REST_PAUSE_MIN);
    let largest = selected.last().map_or(0, |s| u64::from(s.kept));
    let layered = selected.last().map_or(0, |s| u64::from(s.layered));
    let excess = largest / (LONG_PAUSE_ROWS_FACTOR * (rows - largest + layered).max(1));
    let pause_factor = u32::try_from(excess).unwrap_or(u32::MAX).clamp(1, PAUSE_FACTOR_MAX);
    Some(RestMerge { step: merged(&selected), pause: duration * pause_factor })
}

/// Returns the next build. It includes the segments without an index, and small indexed ones.
pub(super) fn index(segments: &[SegmentState], limits: &PlanLimits) -> Option<Step> {
    let all = sorted_by_size(segments);
    let waiting = all.iter().filter(|s| s.is_unindexed).count();
    if waiting == 0 {
        return None;
    }
    let mut selected = take_fitting(all.iter().filter(|s| s.is_unindexed), limits);
    let mut rows: u32 = selected.iter().map(|s| s.kept).sum();
    if let Some(bulk_rows) = limits.bulk_rows {
        let is_due = rows >= bulk_rows || waiting > selected.len() || waiting >= BULK_SEGMENTS_MAX;
        // A stale segment is rewritten only after it has its graphs.
        let has_stale = selected.iter().any(|segment| segment.is_stale);
        return (is_due || has_stale).then(|| build_step(&selected));
    }
    let short_build = PlanLimits { rows_max: limits.index_rows.min(limits.rows_max), ..*limits };
    for segment in all.iter().filter(|s| !s.is_unindexed) {
        let is_small = segment.kept / INCLUDED_ROWS_FACTOR <= rows;
        if is_small && fits(selected.iter().copied().chain([segment]), &short_build) {
            selected.push(segment);
            rows += segment.kept;
        }
    }
    Some(build_step(&selected))
}

/// Builds one index for these segments, in place if there is only one.
fn build_step(segments: &[&SegmentState]) -> Step {
    match segments {
        [one] => Step::Index(one.number),
        several => merged(several),
    }
}

/// Merges the smallest full tier and all smaller segments.
fn tier_step(all: &[SegmentState], limits: &PlanLimits) -> Option<Step> {
    let full_tier = (0..=tier(u32::MAX)).find(|t| {
        let similar = all.iter().filter(|s| tier(s.kept) == *t && s.kept <= limits.rows_max / 2);
        similar.count() >= limits.fan_in
    })?;
    let selected = take_fitting(all.iter().filter(|s| tier(s.kept) <= full_tier), limits);
    (selected.len() > 1).then(|| merged(&selected))
}

/// Merges the smallest segments if there are more segments than the target.
fn excess_segments_step(all: &[SegmentState], limits: &PlanLimits) -> Option<Step> {
    if all.len() <= limits.segments_max {
        return None;
    }
    let selected = take_fitting(all.iter().take(limits.fan_in), limits);
    (selected.len() > 1).then(|| merged(&selected))
}

/// Rewrites the segment with the most deleted rows, if they are at least 40 % of its rows.
fn deleted_rows_step(all: &[SegmentState]) -> Option<Step> {
    let candidates = all.iter().filter(|s| deleted(s) * 5 >= u64::from(s.rows) * 2);
    candidates.max_by_key(|s| (deleted(s), Reverse(s.number))).map(|s| Step::Merge(vec![s.number]))
}

fn deleted(segment: &SegmentState) -> u64 {
    u64::from(segment.rows.saturating_sub(segment.kept))
}

/// Rewrites the smallest segment with outdated indexed fields. It keeps its graphs.
fn stale_step(all: &[SegmentState]) -> Option<Step> {
    all.iter().find(|segment| segment.is_stale).map(|segment| Step::Merge(vec![segment.number]))
}

/// Returns the first segments that fit into one, but at least one.
fn take_fitting<'a>(
    segments: impl Iterator<Item = &'a SegmentState>,
    limits: &PlanLimits,
) -> Vec<&'a SegmentState> {
    let mut selected: Vec<&SegmentState> = Vec::new();
    for segment in segments {
        if !selected.is_empty() && !fits(selected.iter().copied().chain([segment]), limits) {
            break;
        }
        selected.push(segment);
    }
    selected
}

/// Whether the segments fit into one.
fn fits<'a>(segments: impl Iterator<Item = &'a SegmentState>, limits: &PlanLimits) -> bool {
    let (rows, bytes) = segments.fold((0_u32, 0_u64), |(rows, bytes), segment| {
        (rows.saturating_add(segment.kept), bytes.saturating_add(segment.bytes))
    });
    rows <= limits.rows_max && bytes <= limits.bytes_max
}

fn merged(segments: &[&SegmentState]) -> Step {
    let mut numbers: Vec<u64> = segments.iter().map(|s| s.number).collect();
    numbers.sort_unstable();
    Step::Merge(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the next step, graphs first.
    fn next(segments: &[SegmentState], limits: &PlanLimits) -> Option<Step> {
        index(segments, limits).or_else(|| merge(segments, limits))
    }

    const LIMITS: PlanLimits = PlanLimits {
        fan_in: 4,
        segments_max: 12,
        rows_max: 1_000_000,
        bytes_max: 1 << 30,
        index_rows: 50_000,
        bulk_rows: None,
        unsearched_rows_max: None,
        rows_per_second: 5_000,
        prefers_stale: false,
    };

    /// A segment with 1,000 bytes per row.
    fn s(number: u64, kept: u32, is_unindexed: bool) -> SegmentState {
        let bytes = u64::from(kept) * 1_000;
        SegmentState { layered: 0, number, rows: kept, kept, bytes, is_unindexed, is_stale: false }
    }

    fn indexed(number: u64, kept: u32) -> SegmentState {
        s(number, kept, false)
    }

    #[test]
    fn single_new_segment_is_indexed_in_place() {
        assert_eq!(next(&[], &LIMITS), None);
        assert_eq!(next(&[s(1, 10_000, false)], &LIMITS), None);
        assert_eq!(next(&[s(1, 40_000, false), s(2, 10_000, true)], &LIMITS), Some(Step::Index(2)));
    }

    #[test]
    fn unindexed_segments_become_one_graph() {
        let unindexed: Vec<SegmentState> = (1..6).map(|n| s(n, 10_000, true)).collect();
        assert_eq!(next(&unindexed, &LIMITS), Some(Step::Merge(vec![1, 2, 3, 4, 5])));
        let tight = PlanLimits { rows_max: 25_000, ..LIMITS };
        assert_eq!(next(&unindexed, &tight), Some(Step::Merge(vec![1, 2])));
    }

    #[test]
    fn bulk_load_indexes_large_batches_once() {
        let bulk = PlanLimits { bulk_rows: Some(50_000), unsearched_rows_max: Some(3_000), ..LIMITS };
        let mut all: Vec<SegmentState> = (1..21).map(|n| s(n, 50_000, false)).collect();
        all.extend((21..25).map(|n| s(n, 10_000, true)));
        assert_eq!(next(&all, &bulk), None);
        let paused = PlanLimits { bulk_rows: None, ..bulk };
        assert_eq!(merge(&all, &paused), None, "a pause between two files starts no merge of a tier");
        all.push(s(25, 10_000, true));
        assert_eq!(next(&all, &bulk), Some(Step::Merge(vec![21, 22, 23, 24, 25])));
        let many: Vec<SegmentState> = (1..=64).map(|n| s(n, 100, true)).collect();
        assert_eq!(next(&many[1..], &bulk), None);
        assert_eq!(next(&many, &bulk), Some(Step::Merge((1..=64).collect())));
        let tiny: Vec<SegmentState> = (1..5).map(|n| s(n, 100, false)).collect();
        assert_eq!(next(&tiny, &bulk), Some(Step::Merge(vec![1, 2, 3, 4])), "too small for an index");
    }

    #[test]
    fn fourth_segment_of_a_tier_is_merged_at_once() {
        let mut all: Vec<SegmentState> = (1..4).map(|n| s(n, 10_000, false)).collect();
        all.push(s(4, 10_000, true));
        assert_eq!(next(&all, &LIMITS), Some(Step::Merge(vec![1, 2, 3, 4])));
    }

    #[test]
    fn missing_graph_does_not_wait_for_merge() {
        let mut all: Vec<SegmentState> = (1..4).map(|n| s(n, 90_000, false)).collect();
        all.push(s(4, 80_000, true));
        assert_eq!(index(&all, &LIMITS), Some(Step::Index(4)));
        assert_eq!(merge(&all, &LIMITS), None, "there are only three indexed segments");
        all[3].is_unindexed = false;
        assert_eq!((index(&all, &LIMITS), merge(&all, &LIMITS)), (None, Some(Step::Merge(vec![1, 2, 3, 4]))));
    }

    #[test]
    fn deleted_rows_and_excess_segments_are_merged() {
        let dead = SegmentState { rows: 1_000, ..s(3, 600, false) };
        assert_eq!(next(&[s(1, 50, false), dead], &LIMITS), Some(Step::Merge(vec![3])));
        let empty = SegmentState { kept: 0, ..dead };
        assert_eq!(next(&[empty], &LIMITS), Some(Step::Merge(vec![3])));
        let steps = [64, 64, 64, 256, 256, 256, 1024, 1024, 1024, 4096, 4096, 4096, 16384];
        let many: Vec<SegmentState> = steps.iter().zip(1..).map(|(rows, n)| s(n, *rows, false)).collect();
        assert_eq!(next(&many, &LIMITS), Some(Step::Merge(vec![1, 2, 3, 4])));
    }

    #[test]
    fn build_includes_small_indexed_segments() {
        let new = s(9, 10_000, true);
        assert_eq!(index(&[indexed(1, 20_001), new], &LIMITS), Some(Step::Merge(vec![1, 9])));
        assert_eq!(index(&[indexed(1, 20_002), new], &LIMITS), Some(Step::Index(9)));
        let three = [indexed(1, 25_000), indexed(2, 15_000), indexed(3, 26_000), new];
        assert_eq!(
            index(&three, &LIMITS),
            Some(Step::Merge(vec![1, 2, 9])),
            "the third makes the build too long"
        );
        let tight = PlanLimits { rows_max: 49_999, ..LIMITS };
        assert_eq!(index(&three, &tight), Some(Step::Merge(vec![2, 9])));
        assert_eq!(index(&three[..3], &LIMITS), None);
    }

    #[test]
    fn all_segments_are_merged_at_rest() {
        let pause =
            |segments: &[SegmentState]| merge_at_rest(segments, &LIMITS).map(|merge| merge.pause.as_millis());
        let import = [indexed(1, 80_000), indexed(2, 15_000), s(3, 500, false)];
        let merge = merge_at_rest(&import, &LIMITS).unwrap();
        assert_eq!(merge.step, Step::Merge(vec![1, 2, 3]));
        assert_eq!(pause(&import), Some(19_100), "95,500 rows at 5,000 per second");
        assert_eq!(pause(&[indexed(1, 3_200), indexed(2, 50)]), Some(8_000), "4 times 2 seconds");
        assert_eq!(pause(&[indexed(1, 49_999), indexed(2, 1)]), Some(640_000), "64 times 10 seconds");
        assert_eq!(pause(&[indexed(1, 80_000)]), None);
        assert_eq!(pause(&[]), None);
        assert_eq!(pause(&[indexed(1, 80_000), s(2, 5_000, true)]), None, "graphs first");
    }

    #[test]
    fn merges_at_rest_respect_limits() {
        let large = [indexed(1, 600_000), indexed(2, 500_000), indexed(3, 90_000)];
        let steps = |limits| merge_at_rest(&large, &limits).map(|merge| merge.step);
        assert_eq!(steps(PlanLimits { bytes_max: u64::MAX, ..LIMITS }), Some(Step::Merge(vec![2, 3])));
        assert_eq!(steps(PlanLimits { bytes_max: 590_000_000, ..LIMITS }), Some(Step::Merge(vec![2, 3])));
        assert_eq!(steps(PlanLimits { bytes_max: 589_999_999, ..LIMITS }), None);
        assert_eq!(merge_at_rest(&[large[0], indexed(4, 590_000)], &LIMITS), None);
    }

    #[test]
    fn stale_segments_are_rewritten_last() {
        let mut all: Vec<SegmentState> = (1..5).map(|n| s(n, 10_000 * n as u32, false)).collect();
        all[2].is_stale = true;
        all[3].is_stale = true;
        assert_eq!(next(&all[1..], &LIMITS), Some(Step::Merge(vec![3])));
        all[2] = s(5, 10_000, true);
        assert_eq!(next(&all[1..], &LIMITS), Some(Step::Merge(vec![2, 5])), "graphs first");
    }

    #[test]
    fn stale_segment_does_not_wait_for_end_of_bulk_load() {
        let bulk = PlanLimits { bulk_rows: Some(50_000), ..LIMITS };
        let stale = SegmentState { is_stale: true, ..s(1, 10_000, true) };
        assert_eq!(next(&[stale, s(2, 10_000, true)], &bulk), Some(Step::Merge(vec![1, 2])));
    }

    /// Planning ends, with few insertions per row, for segments of any size.
    #[test]
    fn planning_terminates() {
        for seed in 0..50_u64 {
            let mut all: Vec<SegmentState> = (0..seed % 40)
                .map(|n| s(n, (seed.wrapping_mul(n * 7_919 + 13) % 20_000) as u32 + 1, n % 3 == 0))
                .collect();
            let total = all.iter().map(|s| s.kept).sum::<u32>();
            let mut inserted = 0;
            let mut next_number = 1_000;
            while let Some(step) = next(&all, &LIMITS) {
                let numbers = match step {
                    Step::Merge(numbers) => numbers,
                    Step::Index(number) => vec![number],
                };
                let (sources, rest) = all.into_iter().partition(|s| numbers.contains(&s.number));
                let sources: Vec<SegmentState> = sources;
                all = rest;
                let rows = sources.iter().map(|s| s.kept).sum();
                inserted += rows;
                next_number += 1;
                all.push(s(next_number, rows, false));
                assert!(next_number < 1_200, "seed {seed} does not settle");
            }
            assert!(inserted <= total * 8, "seed {seed}: {inserted} insertions for {total} rows");
            assert!(all.len() <= 12);
        }
    }
}
