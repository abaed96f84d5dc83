//! The sketch of a row: one bit per value, and the factors that convert it to a distance estimate.
//!
//! ```text
//! sketch     a bit per value, set if the value is positive, padded with zeros to a multiple of 8 bytes
//!            add, scale, error   f32 each, as for links (see [`link_sketches`](super::link_sketches))
//!            ones     u32   number of set bits
//!            zeros up to the next multiple of 16
//! ```
//!
//! With 384 dims, a sketch has 64 bytes, one cache line.

use crate::distance::vectorized::vectorized;

/// Length of the factors after the bits.
const FACTORS: usize = 16;
/// Error of a sum of signed values because the query is rounded to 16 levels, for a query of length 1. It
/// only matters for rows that are almost equal to the vector of their signs.
const QUERY_ERROR: f32 = 0.15;

/// The factors that convert a sum of signs to a distance estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Factors {
    /// Part of the distance that is the same for all queries.
    pub add: f32,
    /// Factor that converts a sum of signs to a dot product.
    pub scale: f32,
    /// Error of that dot product for a query of length 1.
    pub error: f32,
}

/// A sketch, read in place.
#[derive(Clone, Copy, Debug)]
pub struct Sketch<'a> {
    /// The bits, lowest first, in words of 8 bytes.
    pub bits: &'a [u8],
    /// The conversion factors.
    pub factors: Factors,
    /// Number of set bits.
    pub ones: u32,
}

/// Returns the length of the bits in bytes.
pub fn bits_len(dims: usize) -> usize {
    dims.div_ceil(64) * 8
}

/// Returns the length of a sketch in bytes.
pub fn len(dims: usize) -> usize {
    (bits_len(dims) + FACTORS).next_multiple_of(16)
}

/// Writes the sketch of a centred and rotated row. `length` is the length of the row.
pub fn write(row: &[f32], length: f32, add: f32, to: &mut [u8]) {
    let Some((bits, rest)) = to.split_at_mut_checked(bits_len(row.len())) else { return };
    let (ones, magnitude) = vectorized(
        #[inline(always)]
        || write_signs(row, bits),
    );
    let dims = row.len() as f32;
    // Cosine between the row and the vector of its signs.
    let similarity = magnitude / (length * dims.sqrt());
    let (scale, error) = if similarity > 0.0 && similarity.is_finite() {
        let error = ((1.0 - similarity * similarity).max(0.0)
            / (similarity * similarity * (dims - 1.0).max(1.0)))
        .sqrt();
        let scale = length / (similarity * dims.sqrt());
        let query_error = QUERY_ERROR / (similarity * dims.sqrt());
        (scale, length * (error * error + query_error * query_error).sqrt())
    } else {
        (0.0, 0.0)
    };
    let words = [add.to_bits(), scale.to_bits(), error.to_bits(), ones];
    rest.as_chunks_mut().0.iter_mut().zip(words).for_each(|(to, word)| *to = word.to_le_bytes());
}

/// Writes the signs of the values. Returns the number of set bits and the sum of the magnitudes.
#[inline(always)]
fn write_signs(row: &[f32], bits: &mut [u8]) -> (u32, f32) {
    let (words, rest) = row.as_chunks::<32>();
    let mut last = [0.0; 32];
    last[..rest.len()].copy_from_slice(rest);
    let mut ones = 0;
    let mut magnitudes = [0.0f32; 32];
    for (number, to) in bits.as_chunks_mut::<4>().0.iter_mut().take(row.len().div_ceil(32)).enumerate() {
        let values = words.get(number).unwrap_or(&last);
        let mut word = 0u32;
        for (i, value) in values.iter().enumerate() {
            word |= u32::from(*value > 0.0) << i;
        }
        for (magnitude, value) in magnitudes.iter_mut().zip(values) {
            *magnitude += value.abs();
        }
        *to = word.to_le_bytes();
        ones += word.count_ones();
    }
    (ones, magnitudes.iter().sum())
}

/// Reads a sketch of `dims` values. Without bytes, the distance is infinite.
#[inline]
pub fn read(bytes: &[u8], dims: usize) -> Sketch<'_> {
    let parts = bytes.split_at_checked(bits_len(dims)).and_then(|(bits, rest)| {
        let [add, scale, error, ones] = *rest.as_chunks::<4>().0.first_chunk::<4>()?;
        let [add, scale, error] = [add, scale, error].map(f32::from_le_bytes);
        Some(Sketch { bits, factors: Factors { add, scale, error }, ones: u32::from_le_bytes(ones) })
    });
    let far = Factors { add: f32::INFINITY, scale: 0.0, error: 0.0 };
    parts.unwrap_or(Sketch { bits: &[], factors: far, ones: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sketch_round_trips() {
        let row: Vec<f32> = (0..70).map(|i| if i % 3 == 0 { 1.0 } else { -0.5 }).collect();
        let length = row.iter().map(|value| value * value).sum::<f32>().sqrt();
        let mut bytes = vec![0; len(70)];
        assert_eq!((bits_len(70), bytes.len()), (16, 32));
        write(&row, length, 0.25, &mut bytes);
        let sketch = read(&bytes, 70);
        assert_eq!((sketch.ones, sketch.factors.add), (24, 0.25));
        assert!((0..70).all(|i| sketch.bits[i / 8] >> (i % 8) & 1 == u8::from(i % 3 == 0)));
        // The estimated dot product of a row with itself is its squared length.
        let own = sketch.factors.scale * row.iter().map(|value| value.abs()).sum::<f32>();
        assert!((own - length * length).abs() < 1e-3, "{own}");
    }

    #[test]
    fn missing_and_zero_sketches() {
        assert_eq!(read(&[], 70).factors.add, f32::INFINITY);
        let mut bytes = vec![0; len(8)];
        write(&[0.0; 8], 0.0, 0.5, &mut bytes);
        assert_eq!(read(&bytes, 8).factors, Factors { add: 0.5, scale: 0.0, error: 0.0 });
    }
}
