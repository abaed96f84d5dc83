//! Operations on a row of eight floats in two NEON registers.

use std::arch::aarch64::*;
use std::mem::transmute;

pub(super) type Lanes = [float32x4_t; 2];

#[inline(always)]
pub(super) fn load(row: &[f32; 8]) -> Lanes {
    // SAFETY: both types consist of 8 floats.
    unsafe { transmute::<[f32; 8], Lanes>(*row) }
}

#[inline(always)]
pub(super) fn store(row: &mut [f32; 8], values: Lanes) {
    // SAFETY: both types consist of 8 floats.
    *row = unsafe { transmute::<Lanes, [f32; 8]>(values) };
}

#[inline(always)]
pub(super) fn splat(value: f32) -> Lanes {
    load(&[value; 8])
}

#[inline(always)]
pub(super) fn add(a: Lanes, b: Lanes) -> Lanes {
    // SAFETY: every aarch64 target has NEON.
    unsafe { [vaddq_f32(a[0], b[0]), vaddq_f32(a[1], b[1])] }
}

#[inline(always)]
pub(super) fn sub(a: Lanes, b: Lanes) -> Lanes {
    // SAFETY: every aarch64 target has NEON.
    unsafe { [vsubq_f32(a[0], b[0]), vsubq_f32(a[1], b[1])] }
}

#[inline(always)]
pub(super) fn mul(a: Lanes, b: Lanes) -> Lanes {
    // SAFETY: every aarch64 target has NEON.
    unsafe { [vmulq_f32(a[0], b[0]), vmulq_f32(a[1], b[1])] }
}

#[inline(always)]
pub(super) fn transpose(mut rows: [Lanes; 8]) -> [Lanes; 8] {
    // Each round interleaves the first 32 values with the others. This rotates the index by one bit.
    for _ in 0..3 {
        let before = rows;
        for (i, row) in rows.iter_mut().enumerate() {
            let a = before[i / 2][i % 2];
            let b = before[i / 2 + 4][i % 2];
            // SAFETY: every aarch64 target has NEON.
            *row = unsafe { [vzip1q_f32(a, b), vzip2q_f32(a, b)] };
        }
    }
    rows
}
