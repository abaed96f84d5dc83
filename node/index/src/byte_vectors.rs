//! Vectors with one byte per value. The integer product of two of them gives a lower bound of a distance.
//!
//! Both devices compute the same bound from the same bytes. The [`Quantizer`](crate::Quantizer) proves it.

use crate::distance::vectorized::vectorized;

/// Adding this to a small number leaves the nearest integer in the lowest bits.
const ROUNDING: f32 = (3 << 22) as f32;

/// The numbers that a bound needs besides the bytes of a vector.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct BoundTerms {
    /// A value is about its byte times this number.
    pub unit: f32,
    /// At least the length of the vector.
    pub length: f32,
    /// At least the length of the difference between the vector and its bytes.
    pub error: f32,
    /// The part of the distance that depends only on this vector.
    pub base: f32,
}

impl BoundTerms {
    /// The terms of a row without a bound. Its lower bound is below that of every other row.
    pub const UNBOUNDED: BoundTerms = BoundTerms { unit: 0.0, length: 0.0, error: 0.0, base: -3e38 };

    /// Returns the maximum error of the estimate for this query and a row.
    #[inline(always)]
    pub fn error_with(&self, row: &BoundTerms) -> f32 {
        self.length * row.error + self.error * row.length
    }

    /// Returns the lower bound for this query and a row, from the product of their bytes. It omits the base
    /// of the query.
    #[inline(always)]
    pub fn lower_bound(&self, row: &BoundTerms, product: i32) -> f32 {
        row.base - self.unit * row.unit * product as f32 - self.error_with(row)
    }
}

/// A row that a scan could not exclude.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Finalist {
    /// Number of the row.
    pub row: u32,
    /// See [`BoundTerms::lower_bound`].
    pub lower_bound: f32,
    /// See [`BoundTerms::error_with`].
    pub error: f32,
}

/// The accepted rows with the lowest bounds for one query.
#[derive(Clone, Debug, PartialEq)]
pub struct Finalists {
    /// In any order.
    pub rows: Vec<Finalist>,
    /// No other accepted row has a lower bound below this value. `None` if there is no other one.
    pub threshold: Option<f32>,
}

/// Vectors of equal width, each with its terms.
#[derive(Clone, Debug)]
pub struct ByteVectors {
    /// Values per vector, a multiple of [`ByteVectors::WIDTH_STEP`].
    pub width: usize,
    /// From -127 to 127, one vector after the other.
    pub bytes: Vec<i8>,
    /// By vector.
    pub terms: Vec<BoundTerms>,
}

impl ByteVectors {
    /// The kernels of both devices read this number of values in one step, or a divisor of it.
    pub const WIDTH_STEP: usize = 64;
    /// Maximum width. It limits the loops of a GPU, and the work between two checkpoints.
    pub const WIDTH_MAX: usize = 8_192;

    /// Creates an empty list with room for `count` vectors.
    pub fn with_capacity(count: usize, width: usize) -> ByteVectors {
        ByteVectors { width, bytes: Vec::with_capacity(count * width), terms: Vec::with_capacity(count) }
    }

    /// Number of vectors.
    pub fn len(&self) -> usize {
        self.terms.len()
    }

    /// True if there are no vectors.
    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// Returns the bytes of a vector.
    pub fn vector(&self, number: usize) -> &[i8] {
        &self.bytes[number * self.width..][..self.width]
    }

    /// Appends a vector with [`ByteVectors::width`] values.
    pub fn push(&mut self, bytes: &[i8], terms: BoundTerms) {
        debug_assert_eq!(bytes.len(), self.width);
        self.bytes.extend_from_slice(bytes);
        self.terms.push(terms);
    }
}

/// Appends the finite `values` as multiples of a unit, and returns that unit. Values near the smallest float
/// become zeros.
pub(crate) fn quantize(values: &[f32], bytes: &mut Vec<i8>) -> f32 {
    quantize_coarsely(values, 0.0, bytes)
}

/// Like [`quantize`], with a unit of at least `unit_min`.
pub(crate) fn quantize_coarsely(values: &[f32], unit_min: f32, bytes: &mut Vec<i8>) -> f32 {
    vectorized(
        #[inline(always)]
        || {
            // The magnitudes of floats have the order of their bits, and the compiler vectorizes the maximum
            // of integers.
            let largest = values.iter().fold(0, |largest, value| largest.max(value.to_bits() & !(1 << 31)));
            let unit = Some(unit_min.max(f32::from_bits(largest) / 127.0)).filter(|unit| unit.is_normal());
            let scale = unit.map_or(0.0, f32::recip);
            let start = bytes.len();
            bytes.resize(start + values.len(), 0);
            for (byte, value) in bytes[start..].iter_mut().zip(values) {
                *byte = (value * scale + ROUNDING).to_bits() as i8;
            }
            unit.unwrap_or(0.0)
        },
    )
}
