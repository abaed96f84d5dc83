//! The matrix product with AVX2 for **narrow** left rows, whose products it can add in 16 bits. That needs
//! half the instructions of the [general kernel](super::avx2).
//!
//! A **run** is 32 columns of a left row. One 16-bit sum receives the first two of each four columns, and
//! another one the rest. A row is narrow if its magnitudes are at most 64, and those of one sum at most 258
//! in total. Then no pair of products saturates, and each sum fits.
//!
//! The instruction needs unsigned tiles, so they contain each byte plus 128. A sum starts with the negated
//! effect of this offset, and may wrap around until the run is complete.

use std::arch::x86_64::*;

use super::{LINE_COLUMNS, PackedMatrix, TILE_ROWS, TileLine};
use crate::distance::vectorized::vectorized;

const RUN_LINES: usize = 8;
const RUN_COLUMNS: usize = RUN_LINES * LINE_COLUMNS;
const MAGNITUDE_MAX: f32 = 64.0;
/// Rounding adds up to 0.5 to each of the 16 magnitudes.
const TOTAL_MAX: f32 = 249.0;
/// Left rows per block. Their 16-bit sums fill 8 of the 16 registers.
const BLOCK_ROWS: usize = 4;

/// Returns the smallest unit with which these values become a narrow row.
pub(super) fn unit_min(values: &[f32]) -> f32 {
    vectorized(
        #[inline(always)]
        || {
            let totals = values.as_chunks::<RUN_COLUMNS>().0.iter().flat_map(|run| {
                let column = |first: usize| run[first..].iter().step_by(LINE_COLUMNS).map(|v| v.abs()).sum();
                let [a, b, c, d]: [f32; LINE_COLUMNS] = std::array::from_fn(column);
                [(a + b) / TOTAL_MAX, (c + d) / TOTAL_MAX]
            });
            values.iter().map(|value| value.abs() / MAGNITUDE_MAX).chain(totals).fold(0.0, f32::max)
        },
    )
}

/// Returns the two 16-bit sums with which a run starts.
#[inline]
#[target_feature(enable = "avx2")]
fn start_of(run: [i8; RUN_COLUMNS]) -> i32 {
    // SAFETY (both): the types are plain integers of the same size.
    let columns = unsafe { std::mem::transmute::<[i8; RUN_COLUMNS], __m256i>(run) };
    let offsets = _mm256_maddubs_epi16(_mm256_set1_epi8(i8::MIN), columns);
    let offsets = unsafe { std::mem::transmute::<__m256i, [[i16; 2]; RUN_LINES]>(offsets) };
    bytemuck::cast(offsets.iter().fold([0_i16; 2], |[a, b], [c, d]| [a.wrapping_sub(*c), b.wrapping_sub(*d)]))
}

#[target_feature(enable = "avx2")]
pub(super) fn multiply(matrix: &PackedMatrix, left: &[&[i8]], products: &mut [i32]) {
    let stride = matrix.stride();
    let runs = left.iter().flat_map(|row| row[..matrix.width].as_chunks().0);
    let runs: Vec<Run> = runs.map(|run| Run { lines: bytemuck::cast(*run), start: start_of(*run) }).collect();
    let left: Vec<&[Run]> = runs.chunks(matrix.width / RUN_COLUMNS).collect();
    let (blocks, rest) = left.as_chunks::<BLOCK_ROWS>();
    for (number, tile) in matrix.lines.chunks(matrix.width / LINE_COLUMNS).enumerate() {
        let mut start = number * TILE_ROWS;
        for block in blocks {
            multiply_block(tile, *block, &mut products[start..], stride);
            start += BLOCK_ROWS * stride;
        }
        for row in rest {
            multiply_block(tile, [*row], &mut products[start..], stride);
            start += stride;
        }
    }
}

struct Run {
    lines: [i32; RUN_LINES],
    start: i32,
}

#[inline]
#[target_feature(enable = "avx2")]
fn multiply_block<const ROWS: usize>(
    tile: &[TileLine],
    left: [&[Run]; ROWS],
    products: &mut [i32],
    stride: usize,
) {
    let tile = tile.as_chunks::<RUN_LINES>().0;
    assert!(left.iter().all(|row| row.len() == tile.len()));
    let mut sums = [[_mm256_setzero_si256(); 2]; ROWS];
    for (run, lines) in tile.iter().enumerate() {
        let mut short_sums = sums;
        for (short, row) in short_sums.iter_mut().zip(left) {
            *short = [_mm256_set1_epi32(row[run].start); 2];
        }
        for (position, line) in lines.iter().enumerate() {
            // SAFETY: a line is 64 aligned bytes.
            let halves = unsafe { std::ptr::from_ref(line).cast::<[__m256i; 2]>().read() };
            for (short, row) in short_sums.iter_mut().zip(left) {
                let columns = _mm256_set1_epi32(row[run].lines[position]);
                for (short, half) in short.iter_mut().zip(halves) {
                    *short = _mm256_add_epi16(*short, _mm256_maddubs_epi16(half, columns));
                }
            }
        }
        for (sum, short) in sums.as_flattened_mut().iter_mut().zip(short_sums.as_flattened()) {
            *sum = _mm256_add_epi32(*sum, _mm256_madd_epi16(*short, _mm256_set1_epi16(1)));
        }
    }
    for (i, sums) in sums.iter().enumerate() {
        let to = products[i * stride..][..TILE_ROWS].as_mut_ptr();
        // SAFETY: 16 products are 64 writable bytes.
        unsafe { to.cast::<[__m256i; 2]>().write_unaligned(*sums) };
    }
}
