//! The matrix product with AVX2.

use std::arch::x86_64::*;

use super::{LINE_COLUMNS, PackedMatrix, TILE_ROWS, TileLine};

/// Left rows that are multiplied with a tile while it is in the first-level cache.
const PANEL_ROWS: usize = 64;
/// Left rows per block. Their sums fill 8 of the 16 registers.
const BLOCK_ROWS: usize = 4;

#[target_feature(enable = "avx2")]
pub(super) fn multiply(matrix: &PackedMatrix, left: &[&[i8]], products: &mut [i32]) {
    let stride = matrix.stride();
    for (left, products) in left.chunks(PANEL_ROWS).zip(products.chunks_mut(PANEL_ROWS * stride)) {
        let (blocks, rest) = left.as_chunks::<BLOCK_ROWS>();
        for (number, tile) in matrix.lines.chunks(matrix.width / LINE_COLUMNS).enumerate() {
            let mut start = number * TILE_ROWS;
            for block in blocks {
                multiply_block(tile, block, &mut products[start..], stride);
                start += BLOCK_ROWS * stride;
            }
            for row in rest {
                multiply_block(tile, &[*row], &mut products[start..], stride);
                start += stride;
            }
        }
    }
}

#[inline]
#[target_feature(enable = "avx2")]
fn multiply_block<const ROWS: usize>(
    tile: &[TileLine],
    left: &[&[i8]; ROWS],
    products: &mut [i32],
    stride: usize,
) {
    let mut rows = [std::ptr::null::<i32>(); ROWS];
    for (row, left) in rows.iter_mut().zip(left) {
        *row = left[..tile.len() * LINE_COLUMNS].as_ptr().cast();
    }
    let ones = _mm256_set1_epi16(1);
    let mut sums = [[_mm256_setzero_si256(); 2]; ROWS];
    for (position, line) in tile.iter().enumerate() {
        // SAFETY: a line is 64 aligned bytes.
        let halves = unsafe { std::ptr::from_ref(line).cast::<[__m256i; 2]>().read() };
        for (row, sums) in rows.iter().zip(&mut sums) {
            // SAFETY: each row was cut to four bytes per line above.
            let columns = _mm256_set1_epi32(unsafe { row.add(position).read_unaligned() });
            let magnitudes = _mm256_abs_epi8(columns);
            for (sum, half) in sums.iter_mut().zip(halves) {
                // The instruction multiplies unsigned with signed bytes, so the signs of the left row move to
                // the tile.
                let pairs = _mm256_maddubs_epi16(magnitudes, _mm256_sign_epi8(half, columns));
                *sum = _mm256_add_epi32(*sum, _mm256_madd_epi16(pairs, ones));
            }
        }
    }
    for (i, sums) in sums.iter().enumerate() {
        let to = products[i * stride..][..TILE_ROWS].as_mut_ptr();
        // SAFETY: 16 products are 64 writable bytes.
        unsafe { to.cast::<[__m256i; 2]>().write_unaligned(*sums) };
    }
}
