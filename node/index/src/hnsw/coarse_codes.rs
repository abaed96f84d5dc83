//! Detects searches whose codes were too coarse to guide them.
//!
//! The error of a code grows with the distance from the centre of all rows. In a tight cluster far from the
//! centre, it can exceed the differences between the neighbours. The beam then contains arbitrary rows of the
//! cluster, and re-ranking cannot help.

use super::coded::CodedDistance;
use crate::Neighbor;
use crate::codes::scan::SCALAR_ERROR_FACTOR;
use crate::neighbor::from_ordered;

/// Minimum number of re-ranked rows for [`ranks_are_random`].
pub(super) const CHECKED_ROWS_MIN: usize = 10;
/// Minimum number of candidates for each of these rows.
const CANDIDATES_PER_CHECKED_ROW: usize = 8;

/// Whether the errors of scalar codes are as large as the differences in the second half of the beam, and
/// rows beyond the beam may be among the `k` nearest. `found` contains rows and their distances, nearest
/// first.
pub(super) fn errors_hide_order(probe: &impl CodedDistance, found: &[(u32, u32)], k: usize) -> bool {
    let (Some(kth), Some(last)) = (found.get(k.wrapping_sub(1)), found.last()) else { return false };
    let middle = found[(found.len() - 1) / 2];
    let error = probe.error(last.0);
    let [middle_gap, kth_gap] =
        [middle, *kth].map(|(_, distance)| from_ordered(last.1) - from_ordered(distance));
    // Both are false for NaN.
    let is_ordered = middle_gap >= error / SCALAR_ERROR_FACTOR || kth_gap >= error + probe.error(kth.0);
    !is_ordered
}

/// Whether the beam is wide enough for [`ranks_are_random`].
pub(super) fn can_check_ranks(found: &[(u32, u32)], k: usize) -> bool {
    found.len() / CANDIDATES_PER_CHECKED_ROW >= k.max(CHECKED_ROWS_MIN)
}

/// Whether more than a quarter of the `nearest` rows were not in the first third of the beam. Short codes
/// always have large error bounds, so only the re-ranked rows show whether the estimates were useful.
pub(super) fn ranks_are_random(found: &[(u32, u32)], nearest: &[Neighbor]) -> bool {
    let mut front: Vec<u32> = found[..found.len() / 3].iter().map(|(row, _)| *row).collect();
    front.sort_unstable();
    4 * nearest.iter().filter(|neighbor| front.binary_search(&neighbor.row).is_err()).count() > nearest.len()
}
