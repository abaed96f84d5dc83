//! Determines the number of candidates (`ef`) for the index of a segment.
//!
//! **Recall.** Each index has measured the `ef` that it needs for a given recall. A search without options
//! uses at least the `ef` for the collection's target. If no measured `ef` reaches the target, the search
//! reads all rows, by their codes if there are any.
//!
//! **Number of candidates.** The nearest records are spread over all segments of all partitions. Each graph
//! contains only a share of them, so it needs fewer candidates than a graph of all records:
//! `ef * share ^ 0.4`, where `share` is the graph's share of all rows. Measured on 40,000 sentence embeddings
//! with 384 dimensions (2026-12), as recall@10 and distances per query:
//!
//! ```text
//! ef    one graph        4 graphs, ef        4 graphs, share     16 graphs, share
//! 64    0.970   1,033    0.987   3,893       0.967   2,584       0.976   6,205
//! 128   0.987   1,787    0.996   6,599       0.989   4,348       0.994   9,753
//! ```
//!
//! An exponent of 0.5 lowered the recall to 0.962 with 4 graphs, and to 0.958 with 16.
//!
//! **Clusters** adapt to the limit and to the other segments by themselves, so their effort depends on
//! neither.

use flotilla_index::{Clusters, calibration};
use flotilla_model::schema::Hnsw;
use flotilla_storage::SegmentView;

use super::SearchRound;

/// Exponent of a graph's share of all rows, for the number of candidates.
const SHARE_EXPONENT: f64 = 0.4;
/// The same for a measured number of candidates, if a graph contains fewer hits than the measurement.
const MEASURED_SHARE_EXPONENT: f64 = 0.2;
/// A part of the records has more than its [likely hits](likely_hits) in about 1 of 1,000 searches.
const HITS_DEVIATIONS: f64 = 3.0;
/// The factor of each step of [`PartitionSearch::extra_effort`](crate::PartitionSearch::extra_effort).
const EXTRA_EFFORT_FACTOR: f64 = 1.4;
/// Minimum number of candidates per hit in a graph with deleted or filtered rows. The calibration needs few
/// if the neighbours of each row form a cluster, but the hits are spread over several clusters if that of the
/// query is rejected.
const REJECTING_CANDIDATES_PER_HIT: usize = 3;
/// Minimum `ef` of a search that reads all rows. Clusters use their widest error bounds from this value on.
const ALL_ROWS_EF_MIN: usize = 4_096;

/// The recall that a search must reach besides its `ef`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum RecallGoal {
    /// None: the request sets `ef`.
    #[default]
    Ef,
    /// The target recall of the collection.
    Collection,
    /// As much as possible without reading all vectors from the disk: the reference for a measurement of the
    /// recall. Clusters scan all their codes, and all other segments are scanned exactly.
    Reference,
}

/// Returns how many hits to request from a random `share` of the records, 0 to 1, so that usually the last
/// one is not among the `limit` best of all records.
pub(super) fn likely_hits(limit: usize, share: f64) -> usize {
    let mean = limit as f64 * share;
    ((mean + HITS_DEVIATIONS * (mean * (1.0 - share)).sqrt() + 2.0).ceil() as usize).min(limit)
}

/// Returns the number of candidates to keep, and whether an exact scan is necessary.
pub(super) fn effort(segment: &dyn SegmentView, round: &SearchRound<'_>) -> (usize, bool) {
    let (ef, exact) = usual_effort(segment, round);
    ((ef as f64 * EXTRA_EFFORT_FACTOR.powi(round.search.extra_effort.into())) as usize, exact)
}

fn usual_effort(segment: &dyn SegmentView, round: &SearchRound<'_>) -> (usize, bool) {
    let search = round.search;
    let vector = search.column_name();
    let all_rows = (segment.rows() as usize).max(ALL_ROWS_EF_MIN);
    if search.recall_goal == RecallGoal::Reference {
        return (all_rows, round.exact || !has_exhaustive_search(segment, round));
    }
    if let Some(target) = search.target_recall {
        return match calibrated_ef(segment, round, target) {
            _ if target >= 1.0 => (all_rows, true),
            // A higher target than the collection's must not keep fewer candidates than a search without
            // options.
            Some(ef) if round.recall_min.is_some_and(|usual| target >= usual) => {
                (ef.max(requested_ef(segment, round)), round.exact)
            }
            Some(ef) => (ef, round.exact),
            None => (all_rows, round.exact || !has_exhaustive_search(segment, round)),
        };
    }
    let ef = requested_ef(segment, round);
    let Some(target) = round.recall_min.filter(|_| segment.calibration(vector).is_some()) else {
        return (ef, round.exact);
    };
    (ef.max(calibrated_ef(segment, round, target).unwrap_or(all_rows)), round.exact || target >= 1.0)
}

/// Whether a scan of all lists can replace an exact scan. It is far cheaper, and misses only rows beyond its
/// widest error bounds.
fn has_exhaustive_search(segment: &dyn SegmentView, round: &SearchRound<'_>) -> bool {
    !round.is_multi
        && segment.clusters(round.search.column_name()).is_some_and(|index| index.has_error_bounds())
}

/// Returns the number of candidates for this recall, or `None` if no measured number reaches it.
fn calibrated_ef(segment: &dyn SegmentView, round: &SearchRound<'_>, target: f32) -> Option<usize> {
    let vector = round.search.column_name();
    let measured = segment.calibration(vector)?;
    if segment.clusters(vector).is_some() {
        return Some(measured.effort(target, calibration::K)?.max(Clusters::effort_for_recall(target)));
    }
    let share = if round.is_multi { 1.0 } else { round.share_of(segment) * round.collection_share };
    let hits = round.collection_limit.max(calibration::K) as f64 * share;
    let factor = (hits / calibration::K as f64).min(1.0).powf(MEASURED_SHARE_EXPONENT);
    let ef = (measured.effort(target, hits.ceil() as usize)? as f64 * factor).ceil() as usize;
    let rejects_rows = round.filter.is_some() || segment.live() < segment.rows();
    let per_hit = if rejects_rows { REJECTING_CANDIDATES_PER_HIT } else { 0 };
    Some(ef.max(round.limit_in(segment).saturating_mul(per_hit)))
}

/// Returns the number of candidates that an index needs if an index of all rows needs the `ef` of the search.
fn requested_ef(segment: &dyn SegmentView, round: &SearchRound<'_>) -> usize {
    let ef = round.search.ef;
    let vector = round.search.column_name();
    if segment.clusters(vector).is_none() {
        let share = round.share_of(segment) * round.collection_share;
        return (ef as f64 * share.powf(SHARE_EXPONENT)).ceil() as usize;
    }
    // The default is a margin for graphs, which adapt less to hard queries.
    let has_target = round.recall_min.is_some() && segment.calibration(vector).is_some();
    if has_target && ef <= Hnsw::default().ef_search as usize { 0 } else { ef }
}
