//! The matrix product with AVX-512 VNNI, which multiplies and adds 64 pairs of bytes in one instruction.

use std::arch::x86_64::*;

use super::{LINE_COLUMNS, PackedMatrix, TILE_ROWS, TileLine, WIDTH_STEP};

/// Tiles per block. The sums of three tiles and eight left rows fill 24 of the 32 registers.
const BLOCK_TILES: usize = 3;
/// Left rows that are multiplied with a block while it is in the first-level cache.
const PANEL_ROWS: usize = 64;

#[target_feature(enable = "avx512f,avx512vnni")]
pub(super) fn multiply(matrix: &PackedMatrix, left: &[&[i8]], products: &mut [i32]) {
    let tile_len = matrix.width / LINE_COLUMNS;
    let stride = matrix.stride();
    for (left, products) in left.chunks(PANEL_ROWS).zip(products.chunks_mut(PANEL_ROWS * stride)) {
        let mut starts = [0; PANEL_ROWS];
        for (start, row) in starts.iter_mut().zip(left) {
            *start = excess(&row[..matrix.width]).wrapping_neg();
        }
        for (number, tiles) in matrix.lines.chunks(BLOCK_TILES * tile_len).enumerate() {
            let products = &mut products[number * BLOCK_TILES * TILE_ROWS..];
            match tiles.len() / tile_len {
                1 => multiply_panel::<1>(tiles, left, &starts, products, stride),
                2 => multiply_panel::<2>(tiles, left, &starts, products, stride),
                _ => multiply_panel::<BLOCK_TILES>(tiles, left, &starts, products, stride),
            }
        }
    }
}

/// Returns the amount by which the products of a left row are too large: each packed byte is raised by 128.
#[inline]
#[target_feature(enable = "avx512f,avx512vnni")]
fn excess(row: &[i8]) -> i32 {
    let offsets = _mm512_set1_epi8(i8::MIN);
    let mut sums = _mm512_setzero_si512();
    let (lines, rest) = row.as_chunks::<64>();
    for line in lines {
        // SAFETY: the array is 64 readable bytes and the load needs no alignment.
        sums = _mm512_dpbusd_epi32(sums, offsets, unsafe { _mm512_loadu_si512(line.as_ptr().cast()) });
    }
    if let Some(rest) = rest.first_chunk::<WIDTH_STEP>() {
        // SAFETY: the array is 32 readable bytes and the load needs no alignment.
        let rest = unsafe { _mm256_loadu_si256(rest.as_ptr().cast()) };
        sums = _mm512_dpbusd_epi32(sums, offsets, _mm512_zextsi256_si512(rest));
    }
    _mm512_reduce_add_epi32(sums)
}

#[target_feature(enable = "avx512f,avx512vnni")]
fn multiply_panel<const TILES: usize>(
    tiles: &[TileLine],
    left: &[&[i8]],
    starts: &[i32],
    products: &mut [i32],
    stride: usize,
) {
    let mut done = 0;
    while done < left.len() {
        let rest = &left[done..];
        let products = &mut products[done * stride..];
        done += match rest.len() {
            8.. => multiply_block::<TILES, 8>(tiles, rest, &starts[done..], products, stride),
            4.. => multiply_block::<TILES, 4>(tiles, rest, &starts[done..], products, stride),
            _ => multiply_block::<TILES, 1>(tiles, rest, &starts[done..], products, stride),
        };
    }
}

/// Multiplies the first `ROWS` left rows with the tiles, and returns `ROWS`. Each sum begins at the start of
/// its left row.
#[inline]
#[target_feature(enable = "avx512f,avx512vnni")]
fn multiply_block<const TILES: usize, const ROWS: usize>(
    tiles: &[TileLine],
    left: &[&[i8]],
    starts: &[i32],
    products: &mut [i32],
    stride: usize,
) -> usize {
    let tile_len = tiles.len() / TILES;
    let mut rows = [std::ptr::null::<i32>(); ROWS];
    let mut sums = [[_mm512_setzero_si512(); TILES]; ROWS];
    for i in 0..ROWS {
        rows[i] = left[i][..tile_len * LINE_COLUMNS].as_ptr().cast();
        sums[i] = [_mm512_set1_epi32(starts[i]); TILES];
    }
    for position in 0..tile_len {
        let mut lines = [_mm512_setzero_si512(); TILES];
        for (tile, line) in lines.iter_mut().enumerate() {
            // SAFETY: the index is below `TILES * tile_len`, and a line is 64 aligned bytes.
            *line = unsafe { _mm512_load_si512(tiles.as_ptr().add(tile * tile_len + position).cast()) };
            // The matrix of a scan comes from the main memory. This requests the next block, in its order.
            _mm_prefetch::<_MM_HINT_T1>(
                tiles.as_ptr_range().end.wrapping_add(position * TILES + tile).cast(),
            );
        }
        for (row, sums) in rows.iter().zip(&mut sums) {
            // SAFETY: each row was cut to `tile_len` groups of four bytes above.
            let columns = _mm512_set1_epi32(unsafe { row.add(position).read_unaligned() });
            for (sum, line) in sums.iter_mut().zip(&lines) {
                *sum = _mm512_dpbusd_epi32(*sum, *line, columns);
            }
        }
    }
    let products = products[..(ROWS - 1) * stride + TILES * TILE_ROWS].as_mut_ptr();
    for (i, sums) in sums.iter().enumerate() {
        for (tile, sum) in sums.iter().enumerate() {
            // SAFETY: the products were cut above to the end of the last store, which needs no alignment.
            unsafe { _mm512_storeu_si512(products.add(i * stride + tile * TILE_ROWS).cast(), *sum) };
        }
    }
    ROWS
}
