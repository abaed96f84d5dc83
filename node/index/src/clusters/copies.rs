//! Second lists for rows near a border (SOAR: Sun, Simcha, Dopson, Guo and Kumar, NeurIPS 2023).
//!
//! A search reaches a row late if the query lies in the direction of the row's residual, because the centroid
//! is then much further than the row. So a *copy* of the sketch is in a list with a residual of another
//! direction. The lists become longer, but a search needs far fewer of them.
//!
//! **Invariants.**
//! * Each row with a copy also has its own slot. A reader may therefore ignore the copies.
//! * The link of a copy has the bit [`COPY`].
//! * The copies of a list follow its own rows.

use super::points::Means;
use super::tree::NearestLists;
use crate::{Distance, MAX_ROWS};

/// Marks the link of a copy.
pub(super) const COPY: u32 = 1 << 31;
const _: () = assert!(MAX_ROWS < COPY as usize, "no row number has the mark");

/// The weight of the part of the second residual that is parallel to the first one. 1 to 3 are about equal.
const PARALLEL_WEIGHT: f32 = 2.0;

/// Returns the list for the copy of a point, unless its own list has the lowest loss. `residual` is the point
/// minus the centroid of that list.
pub(super) fn second_list(
    point: &[f32],
    residual: &[f32],
    lists: NearestLists,
    means: &Means,
) -> Option<u32> {
    let product = |values: &[f32]| -Distance::Dot.between(values, residual);
    let squared_length = product(residual);
    let point_product = product(point);
    let mut lowest_loss = (1.0 + PARALLEL_WEIGHT) * squared_length;
    let mut best = None;
    for list in lists.into_iter().filter(|list| *list != lists[0]) {
        let centroid = means.mean(list as usize);
        let parallel = (point_product - product(centroid)).powi(2) / squared_length;
        let loss = Distance::Euclidean.between(point, centroid) + PARALLEL_WEIGHT * parallel;
        // The loss is NaN for a point at its centroid, and for one with infinite values.
        if loss < lowest_loss {
            lowest_loss = loss;
            best = Some(list);
        }
    }
    best
}
