//! The distances of the kernels, and the bound of their rounding errors.
//!
//! In any order, a sum of `n` rounded terms has an error of about `n * u` times the sum of their magnitudes
//! at most (Higham, "Accuracy and Stability of Numerical Algorithms", 3.1). `u` is `EPSILON` for a device
//! that truncates, and half of it for the processor. So both differ by less than `2 * (n + 8) * EPSILON`
//! times that sum. The excess covers terms of higher order, the operations around the sum, and the error of
//! the norms.
//!
//! | distance | sum of the magnitudes, at most |
//! |---|---|
//! | dot product | the product of the norms (Cauchy-Schwarz) |
//! | Euclidean | the distance itself, because no term is negative |
//! | angle | 1 for the product, and 1 for the two roots of the squared norms |
//!
//! An absolute term covers subnormal values that a device flushes to zero. [`Metric::norm`] rejects vectors
//! that could cause an overflow or a NaN.

use flotilla_index::{Distance, PackedMetric, VectorBlock};

/// Maximum number of dimensions. It limits an invocation to 17,000 loop rounds; Mesa ends loops after 65,535.
pub(crate) const DIMS_MAX: usize = 8_192;
/// Squared norms up to this value keep all sums finite.
const SQUARE_MAX: f32 = 1e30;
/// Lower squared norms may be inaccurate, because their terms underflow.
const SQUARE_MIN: f32 = 1e-20;

/// The type of the values of a vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Float,
    Half,
    Byte,
}

impl Format {
    pub const ALL: [Format; 3] = [Format::Float, Format::Half, Format::Byte];

    pub fn values_per_word(self) -> usize {
        1 << self as usize
    }

    pub fn dot_product(self) -> Distance {
        match self {
            Format::Float => Distance::Dot,
            Format::Half => Distance::Half(PackedMetric::Dot),
            Format::Byte => Distance::Byte(PackedMetric::Dot),
        }
    }
}

/// A distance that the kernels support.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Metric {
    pub format: Format,
    pub function: PackedMetric,
    /// The constant in the processor's distance, which the kernels omit.
    bias: f64,
    dims: usize,
}

impl Metric {
    /// Returns `None` if no kernel supports the block.
    pub fn of(block: VectorBlock<'_>) -> Option<Metric> {
        let (format, function) = match block.distance {
            Distance::Dot | Distance::Cosine => (Format::Float, PackedMetric::Dot),
            Distance::Euclidean => (Format::Float, PackedMetric::Euclidean),
            Distance::UnnormalizedCosine => (Format::Float, PackedMetric::Angle),
            Distance::Half(function) => (Format::Half, function),
            Distance::Byte(function) => (Format::Byte, function),
            Distance::Manhattan | Distance::Hamming => return None,
        };
        let bias = f64::from(block.distance == Distance::Cosine || function == PackedMetric::Angle);
        let dims = block.rows.dims() * format.values_per_word();
        let is_supported = function != PackedMetric::Manhattan && dims <= DIMS_MAX && !block.rows.is_empty();
        is_supported.then_some(Metric { format, function, bias, dims })
    }

    /// Returns the length of a vector, at least 1e-10, or `None` if the error bound is not valid for it.
    pub fn norm(&self, vector: &[f32]) -> Option<f32> {
        let square = -self.format.dot_product().between(vector, vector);
        // The squares of narrow values cannot underflow.
        let is_inaccurate_divisor = self.function == PackedMetric::Angle
            && self.format == Format::Float
            && square < SQUARE_MIN
            && vector.iter().any(|value| *value != 0.0);
        let has_dims = vector.len() * self.format.values_per_word() == self.dims;
        (has_dims && square <= SQUARE_MAX && !is_inaccurate_divisor).then(|| square.max(SQUARE_MIN).sqrt())
    }

    /// Returns the range of the processor's distance for a row with this `value` on the device. Both ends
    /// increase with the value.
    pub fn distance_range(&self, value: f32, query_norm: f32, row_norm_max: f32) -> std::ops::Range<f64> {
        let operations = (self.dims + 8) as f64;
        let magnitudes = match self.function {
            PackedMetric::Dot => f64::from(query_norm) * f64::from(row_norm_max) + self.bias,
            PackedMetric::Angle => 2.0,
            PackedMetric::Euclidean | PackedMetric::Manhattan => f64::from(value),
        };
        let flushed = 8.0 * f64::from(f32::MIN_POSITIVE) * f64::from(1.0 + query_norm + row_norm_max);
        let error = operations * (2.0 * f64::from(f32::EPSILON) * magnitudes + flushed);
        let distance = self.bias + f64::from(value);
        distance - error..distance + error
    }
}
