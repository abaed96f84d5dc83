//! Distances between rows, for the build of a graph: from one row to others, and from many rows to a block of
//! rows.

use super::query_distance::{Probe, QueryDistance};
use crate::distance::Kernel;
use crate::{Distance, PackedMetric, Rows};

/// Maximum relative difference between the squared norms of normalised vectors, which is the rounding of
/// 32-bit floats.
///
/// If the norms differ more, links by Euclidean distance can reduce the recall: with differences up to 0.1 %
/// and 60 % almost equal rows, from 1.00 to 0.97 (4,000 x 32, 2026-12).
const SQUARED_NORM_TOLERANCE: f32 = 2e-5;

/// The distances between rows.
pub(super) trait RowMetric: Sync + Sized {
    /// The type of a query that is a row.
    type From<'a>: QueryDistance
    where
        Self: 'a;

    /// Rows that are prepared for [`RowMetric::compare`].
    type Block: Send + Sync;

    /// Creates a query from a row.
    fn from(&self, row: u32) -> Self::From<'_>;

    /// Returns the metric that divides the rows into cells. It differs for the dot product, by which all rows
    /// would be nearest to the same few long rows: cells then contain rows of similar direction.
    fn for_cells(&self) -> Self;

    /// Returns the Euclidean distance if this metric is a dot product.
    fn euclidean(&self) -> Option<Self>;

    fn block(&self, rows: Vec<u32>) -> Self::Block;

    /// Calls `found` with the position of each of the `left` rows and its distances to the rows of the block.
    fn compare(&self, left: &[u32], block: &Self::Block, found: impl FnMut(usize, &[f32]));
}

/// Distances between the full vectors.
#[derive(Clone, Copy)]
pub(super) struct VectorMetric<'a> {
    rows: Rows<'a>,
    distance: Distance,
    kernel: Kernel,
}

impl<'a> VectorMetric<'a> {
    /// Returns the metric that determines the links for searches by `distance`. Between rows of equal norm,
    /// the Euclidean distance has the same order as the dot product. It is also exact between almost equal
    /// vectors, where rounding errors of the dot product would hide which one is nearer.
    pub(super) fn for_links(rows: Rows<'a>, distance: Distance) -> VectorMetric<'a> {
        let distance = match distance {
            Distance::Cosine => Distance::Euclidean,
            Distance::Dot if has_equal_norms(rows) => Distance::Euclidean,
            _ => distance,
        };
        VectorMetric { rows, distance, kernel: distance.kernel() }
    }

    pub(super) fn distance(&self) -> Distance {
        self.distance
    }

    #[inline]
    pub(super) fn between(&self, a: u32, b: u32) -> f32 {
        self.kernel.one(self.rows.row(a), self.rows.row(b))
    }
}

/// Whether all rows have the same norm, except for zero vectors.
fn has_equal_norms(rows: Rows<'_>) -> bool {
    let squares = (0..rows.len() as u32).map(|row| -Distance::Dot.between(rows.row(row), rows.row(row)));
    let mut squares = squares.filter(|square| *square != 0.0);
    squares
        .next()
        .is_none_or(|first| squares.all(|square| (square - first).abs() <= SQUARED_NORM_TOLERANCE * first))
}

impl RowMetric for VectorMetric<'_> {
    type From<'p>
        = Probe<'p>
    where
        Self: 'p;

    type Block = Vec<u32>;

    fn from(&self, row: u32) -> Probe<'_> {
        Probe::new(self.rows, self.distance, self.rows.row(row))
    }

    fn for_cells(&self) -> Self {
        let distance = self.distance.by_direction();
        VectorMetric { rows: self.rows, distance, kernel: distance.kernel() }
    }

    fn euclidean(&self) -> Option<Self> {
        let distance = match self.distance {
            Distance::Dot => Distance::Euclidean,
            Distance::Half(PackedMetric::Dot) => Distance::Half(PackedMetric::Euclidean),
            Distance::Byte(PackedMetric::Dot) => Distance::Byte(PackedMetric::Euclidean),
            _ => return None,
        };
        Some(VectorMetric { rows: self.rows, distance, kernel: distance.kernel() })
    }

    fn block(&self, rows: Vec<u32>) -> Vec<u32> {
        rows
    }

    fn compare(&self, left: &[u32], block: &Vec<u32>, mut found: impl FnMut(usize, &[f32])) {
        let vectors: Vec<&[f32]> = block.iter().map(|row| self.rows.row(*row)).collect();
        let (fours, rest) = vectors.as_chunks::<4>();
        let mut distances = Vec::with_capacity(block.len());
        for (position, row) in left.iter().enumerate() {
            let vector = self.rows.row(*row);
            distances.clear();
            for four in fours {
                distances.extend(self.kernel.four(vector, four));
            }
            distances.extend(rest.iter().map(|other| self.kernel.one(vector, other)));
            found(position, &distances);
        }
    }
}
