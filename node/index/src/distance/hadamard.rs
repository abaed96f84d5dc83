//! The Walsh-Hadamard transform of a [`Rotation`](crate::rotation::Rotation).
//!
//! Long blocks are transformed as eight columns, and then transposed. Every instruction set adds the same
//! numbers in the same order. The results are identical, which index files rely on.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "aarch64")]
mod neon;

/// Values that are added in parallel.
const LANES: usize = 8;

/// Applies the orthogonal transform. The number of values must be a power of two, and `buffer` must have the
/// same length.
pub(crate) fn transform(values: &mut [f32], buffer: &mut [f32]) {
    #[cfg(target_arch = "x86_64")]
    if values.len() >= LANES * LANES && std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: AVX2 was detected.
        return unsafe { simd::transform(values, buffer) };
    }
    #[cfg(target_arch = "aarch64")]
    if values.len() >= LANES * LANES {
        return simd::transform(values, buffer);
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

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod simd {
    use super::LANES;
    #[cfg(target_arch = "x86_64")]
    use super::avx2::{Lanes, add, load, mul, splat, store, sub, transpose};
    #[cfg(target_arch = "aarch64")]
    use super::neon::{Lanes, add, load, mul, splat, store, sub, transpose};

    type Row = [f32; LANES];

    /// Needs at least 64 values.
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "avx2"))]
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
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "avx2"))]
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
        let scale = splat((buffer.len() as f32).sqrt().recip());
        let squares = buffer.as_chunks::<LANES>().0;
        for (number, square) in squares.iter().enumerate() {
            for (lane, column) in transpose(gather(square, 1)).into_iter().enumerate() {
                store(&mut values[lane * squares.len() + number], mul(column, scale));
            }
        }
    }

    /// Transforms each group of `N` rows that are `step` rows apart, and returns `N`.
    #[inline]
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "avx2"))]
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
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "avx2"))]
    fn gather<const N: usize>(rows: &[Row], step: usize) -> [Lanes; N] {
        let mut registers = [splat(0.0); N];
        for (i, register) in registers.iter_mut().enumerate() {
            *register = load(&rows[i * step]);
        }
        registers
    }

    #[inline]
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "avx2"))]
    fn butterflies<const N: usize>(mut rows: [Lanes; N]) -> [Lanes; N] {
        for stage in 0..N.ilog2() {
            let half = 1 << stage;
            let before = rows;
            for (i, row) in rows.iter_mut().enumerate() {
                *row = if i & half == 0 {
                    add(before[i], before[i ^ half])
                } else {
                    sub(before[i ^ half], before[i])
                };
            }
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
            let mut fast: Vec<f32> = (0..len + 8).map(|i| (i as f32 * 0.7).sin()).collect();
            let mut portable = fast.clone();
            for shift in 0..8 {
                transform(&mut fast[shift..][..len], &mut vec![0.0; shift + len][shift..]);
                transform_portable(&mut portable[shift..][..len], &mut vec![0.0; len]);
                assert_eq!(fast, portable, "{len} {shift}");
            }
        }
    }
}
