//! Maps rows and queries of every type and distance to the one space in which clusters are formed.
//!
//! A vector is widened to 32-bit floats, centred and rotated. All supported distances follow from the squared
//! Euclidean distance in this space, plus one term for the row and one for the query, because
//! `-2 <q, x> = |q - x|² - |q|² - |x|²`. The Manhattan distance is the exception: the Euclidean distance only
//! selects its candidates.

use half::f16;
use half::slice::HalfFloatSliceExt as _;

use crate::rotation::Rotation;
use crate::{Distance, PackedMetric, Rows};

/// Minimum number of values in the space. A code has one bit per value, so the padding makes the codes of
/// short vectors more accurate.
const WIDTH_MIN: usize = 128;
/// Number of rows from which the centre and the query length are computed.
const SAMPLE_ROWS: usize = 511;
/// A query for the dot product is scaled to this quantile of the lengths of the rows, in percent.
const LENGTH_PERCENTILE: usize = 95;

/// How the distance follows from the Euclidean distance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Metric {
    Euclidean,
    Manhattan,
    Dot,
    /// One minus the dot product of unit vectors.
    Cosine,
}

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
    let values_per_word = match distance {
        Distance::Half(_) => 2,
        Distance::Byte(_) => 4,
        Distance::Hamming => 32,
        _ => 1,
    };
    (words * values_per_word).next_multiple_of(64).max(WIDTH_MIN)
}

pub(super) fn squared_length(values: &[f32]) -> f32 {
    -Distance::Dot.between(values, values)
}

fn metric(distance: Distance) -> Metric {
    match distance {
        Distance::Dot => Metric::Dot,
        Distance::Cosine | Distance::UnnormalizedCosine => Metric::Cosine,
        // Between vectors of zeros and ones, the squared Euclidean distance is the number of different bits.
        Distance::Euclidean | Distance::Hamming => Metric::Euclidean,
        Distance::Manhattan => Metric::Manhattan,
        Distance::Half(packed) | Distance::Byte(packed) => match packed {
            PackedMetric::Dot => Metric::Dot,
            PackedMetric::Angle => Metric::Cosine,
            PackedMetric::Euclidean => Metric::Euclidean,
            PackedMetric::Manhattan => Metric::Manhattan,
        },
    }
}

/// Writes the values of a packed vector to `values` and pads them with zeros. Returns their squared length.
fn widen(distance: Distance, words: &[f32], values: &mut [f32]) -> f32 {
    values.fill(0.0);
    match distance {
        Distance::Half(_) => {
            let halves: &[u16] = bytemuck::cast_slice(words);
            let halves: &[f16] = half::slice::HalfBitsSliceExt::reinterpret_cast(halves);
            let len = halves.len().min(values.len());
            halves[..len].convert_to_f32_slice(&mut values[..len]);
        }
        Distance::Byte(_) => {
            let bytes: &[i8] = bytemuck::cast_slice(words);
            values.iter_mut().zip(bytes).for_each(|(value, byte)| *value = f32::from(*byte));
        }
        Distance::Hamming => {
            let bytes: &[u8] = bytemuck::cast_slice(words);
            for (eight, byte) in values.as_chunks_mut::<8>().0.iter_mut().zip(bytes) {
                *eight = std::array::from_fn(|bit| f32::from(byte >> bit & 1));
            }
        }
        _ => values.iter_mut().zip(words).for_each(|(value, word)| *value = *word),
    }
    let squared = squared_length(values);
    let needs_unit_length = metric(distance) == Metric::Cosine && distance != Distance::Cosine;
    if needs_unit_length && squared.is_normal() {
        scale(values, squared.sqrt().recip());
        return 1.0;
    }
    squared
}

fn scale(values: &mut [f32], factor: f32) {
    values.iter_mut().for_each(|value| *value *= factor);
}

/// Returns the value at a percentile of the finite values, or 0 if there are none.
fn percentile(values: impl Iterator<Item = f32>, percent: usize) -> f32 {
    let mut values: Vec<f32> = values.filter(|value| value.is_finite()).collect();
    if values.is_empty() {
        return 0.0;
    }
    let position = values.len() * percent / 100;
    *values.select_nth_unstable_by(position, f32::total_cmp).1
}

impl Space {
    pub fn new(distance: Distance, centre: Vec<f32>, query_length: f32, seed: u64) -> Space {
        let rotation = Rotation::new(centre.len(), seed);
        Space { distance, centre, query_length, rotation }
    }

    /// Creates the space for these rows. The centre is the median of a sample, so that outliers do not move
    /// it.
    pub fn fit(rows: Rows<'_>, distance: Distance, seed: u64) -> Space {
        let width = width(distance, rows.dims());
        let count = rows.len().min(SAMPLE_ROWS);
        let sampled = (0..count).map(|i| i * rows.len() / count);
        sampled.clone().for_each(|row| rows.will_read(row..row + 1));
        let mut sample = vec![0.0; count * width];
        let lengths: Vec<f32> = sampled
            .zip(sample.chunks_exact_mut(width))
            .map(|(row, values)| widen(distance, rows.row(row as u32), values).sqrt())
            .collect();
        let medians =
            (0..width).map(|column| percentile(sample.iter().skip(column).step_by(width).copied(), 50));
        let query_length = percentile(lengths.into_iter(), LENGTH_PERCENTILE);
        Space::new(distance, medians.collect(), query_length, seed)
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
