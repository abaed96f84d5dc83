//! Treats vectors of every type as 32-bit floats.

use half::f16;
use half::slice::HalfFloatSliceExt as _;

use crate::{Distance, PackedMetric, Rows};

/// A distance, without the type of its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Metric {
    Euclidean,
    Manhattan,
    Dot,
    /// One minus the dot product of unit vectors.
    Cosine,
}

pub(crate) fn metric(distance: Distance) -> Metric {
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

pub(crate) fn values_per_word(distance: Distance) -> usize {
    match distance {
        Distance::Half(_) => 2,
        Distance::Byte(_) => 4,
        Distance::Hamming => 32,
        _ => 1,
    }
}

pub(crate) fn squared_length(values: &[f32]) -> f32 {
    -Distance::Dot.between(values, values)
}

/// Whether the distance ignores the lengths of vectors that are not stored with length 1.
pub(crate) fn needs_unit_length(distance: Distance) -> bool {
    metric(distance) == Metric::Cosine && distance != Distance::Cosine
}

/// Writes the values of a packed vector to `values` and pads them with zeros. Returns their squared length.
pub(crate) fn unpack(distance: Distance, words: &[f32], values: &mut [f32]) -> f32 {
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
    squared_length(values)
}

/// Like [`unpack`], but scales the values to length 1 if the distance [needs it](needs_unit_length).
pub(crate) fn widen(distance: Distance, words: &[f32], values: &mut [f32]) -> f32 {
    let squared = unpack(distance, words, values);
    if needs_unit_length(distance) && squared.is_normal() {
        scale(values, squared.sqrt().recip());
        return 1.0;
    }
    squared
}

pub(crate) fn scale(values: &mut [f32], factor: f32) {
    values.iter_mut().for_each(|value| *value *= factor);
}

/// Returns the value at a percentile of the finite values, or 0 if there are none.
pub(crate) fn percentile(values: impl Iterator<Item = f32>, percent: usize) -> f32 {
    let mut values: Vec<f32> = values.filter(|value| value.is_finite()).collect();
    if values.is_empty() {
        return 0.0;
    }
    let position = values.len() * percent / 100;
    *values.select_nth_unstable_by(position, f32::total_cmp).1
}

/// Statistics of some [widened](widen) rows from all parts of a block.
pub(crate) struct RowSample {
    /// The median of each column, so that outliers do not move it.
    pub centre: Vec<f32>,
    pub lengths: Vec<f32>,
}

impl RowSample {
    /// Reads at most `count` rows, and pads them to `width` values.
    pub fn new(rows: Rows<'_>, distance: Distance, width: usize, count: usize) -> RowSample {
        let count = rows.len().min(count);
        let sampled = (0..count).map(|i| i * rows.len() / count);
        sampled.clone().for_each(|row| rows.will_read(row..row + 1));
        let mut sample = vec![0.0; count * width];
        let lengths: Vec<f32> = sampled
            .zip(sample.chunks_exact_mut(width))
            .map(|(row, values)| widen(distance, rows.row(row as u32), values).sqrt())
            .collect();
        let medians =
            (0..width).map(|column| percentile(sample.iter().skip(column).step_by(width).copied(), 50));
        RowSample { centre: medians.collect(), lengths }
    }
}
