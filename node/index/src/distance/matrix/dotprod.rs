//! The matrix product with the dot product instructions of 64-bit ARM.

use std::arch::aarch64::*;

use bytemuck::{cast, cast_ref};

use super::super::neon::bytes::sdot;
use super::super::neon::registers::load;
use super::{LINE_COLUMNS, PackedMatrix, TILE_ROWS, TileLine};

/// Left rows that are multiplied with a tile while it is in the first-level cache.
const PANEL_ROWS: usize = 64;
/// Left rows per block. Their sums fill 16 of the 32 registers.
const BLOCK_ROWS: usize = 4;

#[target_feature(enable = "dotprod")]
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
#[target_feature(enable = "dotprod")]
fn multiply_block<const ROWS: usize>(
    tile: &[TileLine],
    left: &[&[i8]; ROWS],
    products: &mut [i32],
    stride: usize,
) {
    let mut rows: [&[[i8; LINE_COLUMNS]]; ROWS] = [&[]; ROWS];
    for (row, left) in rows.iter_mut().zip(left) {
        *row = &left.as_chunks().0[..tile.len()];
    }
    let mut sums = [[vdupq_n_u32(0); 4]; ROWS];
    for (position, line) in tile.iter().enumerate() {
        for (row, sums) in rows.iter().zip(&mut sums) {
            let columns = vreinterpretq_u8_u32(vdupq_n_u32(cast(row[position])));
            for (sum, quarter) in sums.iter_mut().zip(cast_ref::<_, [[u8; 16]; 4]>(&line.0)) {
                *sum = sdot(*sum, load(quarter), columns);
            }
        }
    }
    for (i, sums) in sums.iter().enumerate() {
        let to = products[i * stride..][..TILE_ROWS].as_mut_ptr();
        // SAFETY: 16 products are 64 writable bytes.
        unsafe { to.cast::<[uint32x4_t; 4]>().write_unaligned(*sums) };
    }
}
