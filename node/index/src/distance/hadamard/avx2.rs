//! Operations on a row of eight floats in one AVX2 register.

use std::arch::x86_64::*;
pub(super) use std::arch::x86_64::{
    __m256 as Lanes, _mm256_add_ps as add, _mm256_mul_ps as mul, _mm256_set1_ps as splat,
    _mm256_sub_ps as sub,
};

#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn load(row: &[f32; 8]) -> __m256 {
    // SAFETY: the array is 8 readable floats and the load needs no alignment.
    unsafe { _mm256_loadu_ps(row.as_ptr()) }
}

#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn store(row: &mut [f32; 8], values: __m256) {
    // SAFETY: the array is 8 writable floats and the store needs no alignment.
    unsafe { _mm256_storeu_ps(row.as_mut_ptr(), values) }
}

#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn transpose(mut rows: [__m256; 8]) -> [__m256; 8] {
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
