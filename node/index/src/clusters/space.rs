//! Maps rows and queries of every type and distance to the one space in which clusters are formed.
//!
//! A vector is widened to 32-bit floats, centred and rotated. All supported distances follow from the squared
//! Euclidean distance in this space, plus one term for the row and one for the query, because
//! `-2 <q, x> = |q - x|² - |q|² - |x|²`. The Manhattan distance is the exception: the Euclidean distance only
//! selects its candidates.

use crate::rotation::Rotation;
use crate::widened::{Metric, RowSample, metric, percentile, scale, squared_length, values_per_word, widen};
use crate::{Distance, Rows};

/// Minimum number of values in the space. A code has one bit per value, so the padding makes the codes of
/// short vectors more accurate.
const WIDTH_MIN: usize = 128;
/// Number of rows from which the centre and the query length are computed.
const SAMPLE_ROWS: usize = 511;
/// A query for the dot product is scaled to this quantile of the lengths of the rows, in percent.
const LENGTH_PERCENTILE: usize = 95;

/// The space of one index.
#[derive(Debug)]
pub(super) struct Space {
    distance: Distance,
    /// Subtracted from each vector before the rotation.
    pub centre: Vec<f32>,
    /// The length to which queries for the dot product are scaled. Their length has no effect on the order of
    /// the rows, but the error of an estimate grows with the distance between the query and the rows.
    pub query_length: f32,
    rotation: Rotation,
}

/// A query in the space.
#[derive(Debug)]
pub(super) struct QueryPoint {
    pub values: Vec<f32>,
    /// The distance to a row is `factor * (squared distance in the space + term of the row) + offset`.
    pub factor: f32,
    pub offset: f32,
}

/// Returns the number of values in the space for rows of `words` words.
pub(super) fn width(distance: Distance, words: usize) -> usize {
    (words * values_per_word(distance)).next_multiple_of(64).max(WIDTH_MIN)
}

impl Space {
    pub fn new(distance: Distance, centre: Vec<f32>, query_length: f32, seed: u64) -> Space {
        let rotation = Rotation::new(centre.len(), seed);
        Space { distance, centre, query_length, rotation }
    }

    /// Creates the space for these rows. The centre is the median of a sample, so that outliers do not move
    /// it.
    pub fn fit(rows: Rows<'_>, distance: Distance, seed: u64) -> Space {
        let sample = RowSample::new(rows, distance, width(distance, rows.dims()), SAMPLE_ROWS);
        Space::new(distance, sample.centre, percentile(sample.lengths.into_iter(), LENGTH_PERCENTILE), seed)
    }

    pub fn width(&self) -> usize {
        self.centre.len()
    }

    /// Whether estimates in the space are estimates of the distance itself.
    pub fn estimates_distance(&self) -> bool {
        metric(self.distance) != Metric::Manhattan
    }

    /// Writes the point of a row to `point`, and returns the term of the row. A row with values that are not
    /// finite gets the centre as its point and NaN as its term, so that every search of its list re-ranks it.
    pub fn map_row(&self, row: &[f32], point: &mut [f32]) -> f32 {
        let squared = widen(self.distance, row, point);
        if !squared.is_finite() {
            point.fill(0.0);
            return f32::NAN;
        }
        self.centre_and_rotate(point);
        match metric(self.distance) {
            Metric::Dot | Metric::Cosine => -squared,
            Metric::Euclidean | Metric::Manhattan => 0.0,
        }
    }

    pub fn map_query(&self, query: &[f32]) -> QueryPoint {
        let mut values = vec![0.0; self.width()];
        let squared = widen(self.distance, query, &mut values);
        let (factor, offset) = match metric(self.distance) {
            Metric::Euclidean | Metric::Manhattan => (1.0, 0.0),
            Metric::Cosine => (0.5, 1.0 - 0.5 * squared),
            Metric::Dot => {
                // The square of a very short query underflows in 32 bits.
                let length = values.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt();
                let stretch = Some((f64::from(self.query_length) / length) as f32);
                let stretch = stretch.filter(|stretch| stretch.is_normal()).unwrap_or(1.0);
                scale(&mut values, stretch);
                (0.5 / stretch, -0.5 * squared_length(&values) / stretch)
            }
        };
        self.centre_and_rotate(&mut values);
        QueryPoint { values, factor, offset }
    }

    fn centre_and_rotate(&self, values: &mut [f32]) {
        values.iter_mut().zip(&self.centre).for_each(|(value, centre)| *value -= centre);
        self.rotation.apply(values);
    }
}
