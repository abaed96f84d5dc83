//! Kernels for quantized codes on 64-bit ARM.

use std::arch::aarch64::*;

use bytemuck::{cast, cast_ref};

use super::super::DOT;
use super::super::neon::bytes::{dotprod, widening};
use super::super::neon::registers::{load, load_floats};
use super::{BoundCondition, CodeKernels, NibblePair, PLANES, SLOTS, SketchBlock, estimate_rows};

pub(super) static DOTPROD: CodeKernels = CodeKernels {
    name: "neon-dotprod",
    // SAFETY (both): `families` returns this family only if the dot product instructions were detected.
    bytes: |a, b| unsafe { dotprod::<DOT, _, _, _>(a, &[b], |sums| sums[0])[0] },
    bytes_four: |query, rows| unsafe { dotprod::<DOT, _, _, _>(query, rows, |sums| sums[0]) },
    ..NEON
};

pub(super) static NEON: CodeKernels = CodeKernels {
    name: "neon",
    bytes: |a, b| widening::<DOT, _, _, _>(a, &[b], |sums| sums[0])[0],
    bytes_four: |query, rows| widening::<DOT, _, _, _>(query, rows, |sums| sums[0]),
    // SAFETY (all): every aarch64 target has NEON.
    sketches: |counts, block, condition| unsafe {
        rows_within_bound(&sketch_sums(counts, block.sketches), block, condition)
    },
    sketch_sums: |counts, sketches| unsafe { sketch_sums(counts, sketches) },
    planes: |planes, sketches, terms, rows, estimates| unsafe {
        estimate_rows(planes.len() * 8, sketches, terms, rows, estimates, |bits| planes_sum(planes, bits));
    },
};

/// Tests four rows at once, with the same operations as [`super::rows_within_bound`].
#[inline]
#[target_feature(enable = "neon")]
fn rows_within_bound(sums: &[u16; SLOTS], block: &SketchBlock<'_>, condition: &BoundCondition) -> u32 {
    let mut rejected = vdupq_n_u32(0);
    let mut bits = vreinterpretq_u32_u8(load(cast_ref(&[1_u32, 2, 4, 8])));
    for (i, sums) in sums.as_chunks::<4>().0.iter().enumerate() {
        let four = |values: &[f32; SLOTS]| load_floats(&values.as_chunks().0[i]);
        let sums = vcvtq_f32_u32(vmovl_u16(vcreate_u16(cast(*sums))));
        let signed = vaddq_f32(vmulq_n_f32(sums, condition.step), vdupq_n_f32(condition.lowest));
        let estimate = vaddq_f32(four(block.add), vmulq_f32(four(block.scale), signed));
        let lower_bound = vaddq_f32(estimate, vmulq_n_f32(four(block.error), condition.doubt));
        let is_number = vceqq_f32(lower_bound, lower_bound);
        let is_far = vbicq_u32(is_number, vcleq_f32(lower_bound, vdupq_n_f32(condition.bound)));
        let is_empty = vceqq_u32(vreinterpretq_u32_f32(four(cast_ref(block.links))), vdupq_n_u32(u32::MAX));
        rejected = vbslq_u32(bits, vorrq_u32(is_far, is_empty), rejected);
        bits = vshlq_n_u32::<4>(bits);
    }
    !vaddvq_u32(rejected)
}

/// Returns the weighted bit count of the query's planes and a sketch. A register contains two planes.
#[inline]
#[target_feature(enable = "neon")]
fn planes_sum(planes: &[[u64; PLANES]], bits: &[u8]) -> u32 {
    debug_assert!(planes.len() < 4_096, "each word adds up to 16 to a count of 16 bits");
    let mut counts = [vdupq_n_u16(0); 2];
    for (planes, word) in planes.iter().zip(bits.as_chunks::<8>().0) {
        let word = vreinterpretq_u8_u64(vdupq_n_u64(u64::from_le_bytes(*word)));
        for (count, pair) in counts.iter_mut().zip(cast_ref::<_, [[u8; 16]; 2]>(planes)) {
            *count = vpadalq_u8(*count, vcntq_u8(vandq_u8(load(pair), word)));
        }
    }
    // The low half sums planes 0 and 2. The high half sums planes 1 and 3, which have twice the weight.
    let sums = vpadalq_u16(vshlq_n_u32::<2>(vpaddlq_u16(counts[1])), counts[0]);
    vaddv_u32(vmla_n_u32(vget_low_u32(sums), vget_high_u32(sums), 2))
}

/// Returns the sums of 32 sketches. One table lookup serves one group of bits of 16 sketches.
#[inline]
#[target_feature(enable = "neon")]
fn sketch_sums(counts: &[NibblePair], sketches: &[NibblePair]) -> [u16; SLOTS] {
    let mut sums = [vdupq_n_u16(0); 4];
    for (counts, pair) in counts.iter().zip(sketches) {
        for (table, group) in counts.as_chunks().0.iter().zip(pair.as_chunks().0) {
            let first = vqtbl1q_u8(load(table), vandq_u8(load(group), vdupq_n_u8(15)));
            let second = vqtbl1q_u8(load(table), vshrq_n_u8::<4>(load(group)));
            sums = [
                vaddw_u8(sums[0], vget_low_u8(first)),
                vaddw_high_u8(sums[1], first),
                vaddw_u8(sums[2], vget_low_u8(second)),
                vaddw_high_u8(sums[3], second),
            ];
        }
    }
    // SAFETY: both types consist of 32 integers of 16 bits.
    unsafe { std::mem::transmute::<[uint16x8_t; 4], [u16; SLOTS]>(sums) }
}
