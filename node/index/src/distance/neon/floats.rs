//! Sums over floats of 32 or 16 bits.

use std::arch::aarch64::*;

use super::super::{COSINE, DOT, L2, finish_floats};
use super::registers::fold;

/// Returns the result for each row. `BYTES` is the size of a value.
pub(super) fn sums<const OP: u8, const BYTES: usize, const ROWS: usize>(
    query: &[f32],
    rows: &[&[f32]; ROWS],
) -> [f32; ROWS] {
    // SAFETY: every aarch64 target has NEON.
    unsafe {
        // Each round reads 16 values. More 16-bit floats would not fit into the registers once widened.
        let partial_sums = fold::<_, _, ROWS, BYTES>(query, rows, [vdupq_n_f32(0.0); 3], |sums, x, y| {
            if BYTES == 4 {
                return step::<OP>(sums, vreinterpretq_f32_u8(x), vreinterpretq_f32_u8(y));
            }
            let x = widen(x);
            let y = widen(y);
            step::<OP>(step::<OP>(sums, x[0], y[0]), x[1], y[1])
        });
        let mut results = [0.0; ROWS];
        for (result, parts) in results.iter_mut().zip(&partial_sums) {
            let total = |i: usize| {
                vaddvq_f32(parts[1..].iter().fold(parts[0][i], |sum, part| vaddq_f32(sum, part[i])))
            };
            *result = finish_floats::<OP>([total(0), total(1), total(2)]);
        }
        results
    }
}

#[inline]
#[target_feature(enable = "neon")]
fn step<const OP: u8>([sum, a, b]: [float32x4_t; 3], x: float32x4_t, y: float32x4_t) -> [float32x4_t; 3] {
    match OP {
        DOT => [vfmaq_f32(sum, x, y), a, b],
        COSINE => [vfmaq_f32(sum, x, y), vfmaq_f32(a, x, x), vfmaq_f32(b, y, y)],
        L2 => [vfmaq_f32(sum, vsubq_f32(x, y), vsubq_f32(x, y)), a, b],
        _ => [vaddq_f32(sum, vabdq_f32(x, y)), a, b],
    }
}

/// Converts eight 16-bit floats exactly. It needs no support for arithmetic on them.
#[inline]
#[target_feature(enable = "neon")]
fn widen(halves: uint8x16_t) -> [float32x4_t; 2] {
    let halves = vreinterpretq_f16_u8(halves);
    [vcvt_f32_f16(vget_low_f16(halves)), vcvt_high_f32_f16(halves)]
}
