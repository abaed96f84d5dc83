//! The Walsh-Hadamard transform of a [`Rotation`](crate::rotation::Rotation).
//!
//! Long blocks are transformed as eight columns, and then transposed. Every instruction set adds the same
//! numbers in the same order. The results are identical, which index files rely on.

/// Values that are added in parallel.
const LANES: usize = 8;

/// Applies the orthogonal transform. The number of values must be a power of two, and `buffer` must have the
/// same length.
pub(crate) fn transform(values: &mut [f32], buffer: &mut [f32]) {
    #[cfg(target_arch = "x86_64")]
    if values.len() >= LANES * LANES && std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: AVX2 was detected.
        return unsafe { avx2::transform(values, buffer) };
    }
    transform_portable(values, buffer);
}

fn transform_portable(values: &mut [f32], buffer: &mut [f32]) {
    let rows = values.len() / LANES;
    let is_long = rows >= LANES;
    let mut half = if is_long { LANES } else { 1 };
    let scale = ((values.len() / half) as f32).sqrt().recip();
    while half < values.len() {
        for pair in values.chunks_exact_mut(2 * half) {
            let (low, high) = pair.split_at_mut(half);
            for (a, b) in low.iter_mut().zip(high) {
                (*a, *b) = (*a + *b, *a - *b);
            }
        }
        half *= 2;
    }
    if is_long {
        for (number, row) in values.as_chunks::<LANES>().0.iter().enumerate() {
            for (lane, value) in row.iter().enumerate() {
                buffer[lane * rows + number] = value * scale;
            }
        }
        values.copy_from_slice(buffer);
    } else {
        values.iter_mut().for_each(|value| *value *= scale);
    }
}

#[cfg(target_arch = "x86_64")]
mod avx2 {
    use std::arch::x86_64::*;

    use super::LANES;

    type Row = [f32; LANES];

    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(row: &Row) -> __m256 {
        // SAFETY: the array is 8 readable floats and the load needs no alignment.
        unsafe { _mm256_loadu_ps(row.as_ptr()) }
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn store(row: &mut Row, values: __m256) {
        // SAFETY: the array is 8 writable floats and the store needs no alignment.
        unsafe { _mm256_storeu_ps(row.as_mut_ptr(), values) }
    }

    /// Needs at least 64 values.
    #[target_feature(enable = "avx2")]
    pub(super) fn transform(values: &mut [f32], buffer: &mut [f32]) {
        // Constant lengths remove the bounds checks for the most common dims.
        match values.len() {
            256 => transform_rows::<32>(values, buffer),
            512 => transform_rows::<64>(values, buffer),
            1024 => transform_rows::<128>(values, buffer),
            _ => transform_rows::<0>(values, buffer),
        }
    }

    /// Up to three stages of the transform run in registers. `ROWS` is the number of rows, or 0 for any
    /// number.
    #[target_feature(enable = "avx2")]
    fn transform_rows<const ROWS: usize>(values: &mut [f32], buffer: &mut [f32]) {
        let values = values.as_chunks_mut::<LANES>().0;
        let values = if ROWS == 0 { values } else { &mut values[..ROWS] };
        let buffer = &mut buffer.as_chunks_mut::<LANES>().0[..values.len()];
        for (from, to) in values.as_chunks::<8>().0.iter().zip(buffer.as_chunks_mut::<8>().0) {
            for (to, row) in to.iter_mut().zip(butterflies(gather::<8>(from, 1))) {
                store(to, row);
            }
        }
        let mut step = 8;
        while step < buffer.len() {
            step *= match buffer.len() / step {
                2 => stages::<2>(buffer, step),
                4 => stages::<4>(buffer, step),
                _ => stages::<8>(buffer, step),
            };
        }
        let scale = _mm256_set1_ps((buffer.len() as f32).sqrt().recip());
        let squares = buffer.as_chunks::<LANES>().0;
        for (number, square) in squares.iter().enumerate() {
            for (lane, column) in transpose(gather(square, 1)).into_iter().enumerate() {
                store(&mut values[lane * squares.len() + number], _mm256_mul_ps(column, scale));
            }
        }
    }

    /// Transforms each group of `N` rows that are `step` rows apart, and returns `N`.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn stages<const N: usize>(rows: &mut [Row], step: usize) -> usize {
        for block in rows.chunks_exact_mut(N * step) {
            for first in 0..step {
                for (i, row) in butterflies(gather::<N>(&block[first..], step)).into_iter().enumerate() {
                    store(&mut block[first + i * step], row);
                }
            }
        }
        N
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn gather<const N: usize>(rows: &[Row], step: usize) -> [__m256; N] {
        let mut registers = [_mm256_setzero_ps(); N];
        for (i, register) in registers.iter_mut().enumerate() {
            *register = load(&rows[i * step]);
        }
        registers
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn butterflies<const N: usize>(mut rows: [__m256; N]) -> [__m256; N] {
        for stage in 0..N.ilog2() {
            let half = 1 << stage;
            let before = rows;
            for (i, row) in rows.iter_mut().enumerate() {
                *row = if i & half == 0 {
                    _mm256_add_ps(before[i], before[i ^ half])
                } else {
                    _mm256_sub_ps(before[i ^ half], before[i])
                };
            }
        }
        rows
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn transpose(mut rows: [__m256; 8]) -> [__m256; 8] {
        // Two rounds transpose the four squares of 4 x 4 values. The last step exchanges two of the squares.
        for _ in 0..2 {
            let before = rows;
            for first in [0, 4] {
                for i in 0..2 {
                    rows[first + 2 * i] = _mm256_unpacklo_ps(before[first + i], before[first + i + 2]);
                    rows[first + 2 * i + 1] = _mm256_unpackhi_ps(before[first + i], before[first + i + 2]);
                }
            }
        }
        let before = rows;
        for i in 0..4 {
            rows[i] = _mm256_permute2f128_ps::<0x20>(before[i], before[i + 4]);
            rows[i + 4] = _mm256_permute2f128_ps::<0x31>(before[i], before[i + 4]);
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_does_not_depend_on_instruction_set() {
        for len in (0..14).map(|power| 1 << power) {
            let mut fast: Vec<f32> = (0..len).map(|i| (i as f32 * 0.7).sin()).collect();
            let mut portable = fast.clone();
            transform(&mut fast, &mut vec![0.0; len]);
            transform_portable(&mut portable, &mut vec![0.0; len]);
            assert_eq!(fast, portable, "{len}");
        }
    }
}
