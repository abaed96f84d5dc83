//! Sums over signed bytes and over bits, with and without the dot product instructions.

use std::arch::aarch64::*;

use bytemuck::Pod;

use super::super::{COSINE, DOT, L1, L2};
use super::registers::fold;

/// Kernel parameter: number of bits that differ.
pub const HAMMING: u8 = 4;

/// Treats the values as bytes, and calls `finish` with the three sums of each row. Sums of squares wrap;
/// read them as unsigned.
#[target_feature(enable = "dotprod")]
pub fn dotprod<const OP: u8, const ROWS: usize, T: Pod, R: Pod>(
    query: &[T],
    rows: &[&[T]; ROWS],
    finish: impl Fn([i32; 3]) -> R,
) -> [R; ROWS] {
    let partial_sums = fold(query, rows, [vdupq_n_u32(0); 3], |[sum, a, b], x, y| match OP {
        DOT => [sdot(sum, x, y), a, b],
        COSINE => [sdot(sum, x, y), sdot(a, x, x), sdot(b, y, y)],
        L2 => [vdotq_u32(sum, differences::<OP>(x, y), differences::<OP>(x, y)), a, b],
        _ => [vdotq_u32(sum, differences::<OP>(x, y), vdupq_n_u8(1)), a, b],
    });
    totals(&partial_sums, finish)
}

/// Like [`dotprod`], for every processor.
pub fn widening<const OP: u8, const ROWS: usize, T: Pod, R: Pod>(
    query: &[T],
    rows: &[&[T]; ROWS],
    finish: impl Fn([i32; 3]) -> R,
) -> [R; ROWS] {
    // SAFETY: every aarch64 target has NEON.
    let partial_sums = unsafe {
        fold(query, rows, [vdupq_n_u32(0); 3], |[sum, a, b], x, y| match OP {
            DOT => [add_products(sum, x, y), a, b],
            COSINE => [add_products(sum, x, y), add_products(a, x, x), add_products(b, y, y)],
            L2 => [add_squares(sum, differences::<OP>(x, y)), a, b],
            _ => [vpadalq_u16(sum, vpaddlq_u8(differences::<OP>(x, y))), a, b],
        })
    };
    totals(&partial_sums, finish)
}

#[inline(always)]
fn totals<const ROWS: usize, R: Pod>(
    partial_sums: &[[[uint32x4_t; 3]; 4]; ROWS],
    finish: impl Fn([i32; 3]) -> R,
) -> [R; ROWS] {
    let mut results = [R::zeroed(); ROWS];
    for (result, [a, b, c, d]) in results.iter_mut().zip(partial_sums) {
        // SAFETY: every aarch64 target has NEON.
        let total = |i: usize| unsafe { vaddvq_u32(vaddq_u32(vaddq_u32(a[i], b[i]), vaddq_u32(c[i], d[i]))) };
        *result = finish([total(0) as i32, total(1) as i32, total(2) as i32]);
    }
    results
}

/// Returns the absolute differences of signed bytes (0 to 255), or the numbers of bits that differ.
#[inline]
#[target_feature(enable = "neon")]
fn differences<const OP: u8>(x: uint8x16_t, y: uint8x16_t) -> uint8x16_t {
    match OP {
        L1 | L2 => vreinterpretq_u8_s8(vabdq_s8(vreinterpretq_s8_u8(x), vreinterpretq_s8_u8(y))),
        _ => vcntq_u8(veorq_u8(x, y)),
    }
}

#[inline]
#[target_feature(enable = "neon")]
fn add_products(sum: uint32x4_t, x: uint8x16_t, y: uint8x16_t) -> uint32x4_t {
    let x = vreinterpretq_s8_u8(x);
    let y = vreinterpretq_s8_u8(y);
    // Each half is widened separately, because two products of -128 and -128 exceed 16 bits.
    let sum = vpadalq_s16(vreinterpretq_s32_u32(sum), vmull_s8(vget_low_s8(x), vget_low_s8(y)));
    vreinterpretq_u32_s32(vpadalq_s16(sum, vmull_high_s8(x, y)))
}

#[inline]
#[target_feature(enable = "neon")]
fn add_squares(sum: uint32x4_t, x: uint8x16_t) -> uint32x4_t {
    vpadalq_u16(vpadalq_u16(sum, vmull_u8(vget_low_u8(x), vget_low_u8(x))), vmull_high_u8(x, x))
}

/// Adds the products of four signed bytes to each lane.
#[inline]
#[target_feature(enable = "dotprod")]
pub fn sdot(sum: uint32x4_t, x: uint8x16_t, y: uint8x16_t) -> uint32x4_t {
    let (x, y) = (vreinterpretq_s8_u8(x), vreinterpretq_s8_u8(y));
    vreinterpretq_u32_s32(vdotq_s32(vreinterpretq_s32_u32(sum), x, y))
}
