//! The loop that reads a query and its rows into registers of 16 bytes.

use std::arch::aarch64::*;

use bytemuck::{Pod, cast_slice};

use super::super::{padded, truncate_to_shortest};

#[inline(always)]
pub fn load(bytes: &[u8; 16]) -> uint8x16_t {
    // SAFETY: the array is 16 readable bytes and the load needs no alignment.
    unsafe { vld1q_u8(bytes.as_ptr()) }
}

#[inline(always)]
pub fn load_floats(values: &[f32; 4]) -> float32x4_t {
    // SAFETY: the array is 4 readable floats and the load needs no alignment.
    unsafe { vld1q_f32(values.as_ptr()) }
}

/// Calls `step(sum, query, row)` for each register of each row, over the length of the shortest. Returns
/// `PARTS` partial sums per row, because independent sums hide the latency of the instructions.
#[inline(always)]
pub fn fold<T: Pod, S: Copy, const ROWS: usize, const PARTS: usize>(
    query: &[T],
    rows: &[&[T]; ROWS],
    zero: S,
    step: impl Fn(S, uint8x16_t, uint8x16_t) -> S,
) -> [[S; PARTS]; ROWS] {
    let (query, rows) = truncate_to_shortest(query, rows);
    let (blocks, singles, tail) = split::<T, PARTS>(query);
    let mut sums = [[zero; PARTS]; ROWS];
    // First the tail: padding calls `memcpy`, and the compiler would save all sums around the call.
    if !tail.is_empty() {
        for (sums, row) in sums.iter_mut().zip(&rows) {
            sums[PARTS - 1] = step(zero, load(&padded(tail)), load(&padded(split::<T, PARTS>(row).2)));
        }
    }
    for (i, block) in blocks.iter().enumerate() {
        for (sums, row) in sums.iter_mut().zip(&rows) {
            for (part, sum) in sums.iter_mut().enumerate() {
                *sum = step(*sum, load(&block[part]), load(&split::<T, PARTS>(row).0[i][part]));
            }
        }
    }
    for (i, single) in singles.iter().enumerate() {
        for (sums, row) in sums.iter_mut().zip(&rows) {
            sums[0] = step(sums[0], load(single), load(&split::<T, PARTS>(row).1[i]));
        }
    }
    sums
}

type RegisterBytes = [u8; 16];

/// Returns blocks of `PARTS` registers, the remaining registers, and the remaining bytes.
#[inline(always)]
fn split<T: Pod, const PARTS: usize>(values: &[T]) -> (&[[RegisterBytes; PARTS]], &[RegisterBytes], &[u8]) {
    let (registers, tail) = cast_slice::<T, u8>(values).as_chunks();
    let (blocks, singles) = registers.as_chunks();
    (blocks, singles, tail)
}
