//! The matrix products of index builds. They are integers, so an index is the same with and without a GPU.

use flotilla_index::distance::matrix::PackedMatrix;

use crate::Hardware;
use crate::fallback::Fallback;
use crate::metric::DIMS_MAX;
use crate::pool::Purpose;

// `product.wgsl` defines the same sizes.
const TILE: usize = 16;
const HEADER_WORDS: usize = 4;
/// A dispatch has at most 65,535 workgroups in each direction.
const ROWS_MAX: usize = 65_535 * TILE;
/// Keeps a dispatch short, because drivers reset a device that is busy for seconds.
const MULTIPLICATIONS_MAX: usize = 1 << 31;

pub(crate) fn is_supported(matrix: &PackedMatrix) -> bool {
    (1..=ROWS_MAX).contains(&matrix.len()) && matrix.width() <= DIMS_MAX
}

/// Computes [`PackedMatrix::multiply`] for a supported matrix, in as many passes as the memory requires.
pub(crate) fn multiply(
    hardware: &Hardware,
    matrix: &PackedMatrix,
    left: &[&[i8]],
    products: &mut Vec<i32>,
) -> Result<(), Fallback> {
    let Hardware { driver, pool, stats, .. } = hardware;
    let row_words = matrix.width() / 4;
    let stride = matrix.stride();
    let right = matrix.unpack();
    let free_words = pool.call_words_max().saturating_sub(HEADER_WORDS + matrix.len() * row_words);
    let pass_len =
        (free_words / (row_words + 2 * stride)).min(MULTIPLICATIONS_MAX / right.len()).min(ROWS_MAX);
    if pass_len == 0 {
        return Err(Fallback::OverBudget);
    }
    products.resize(left.len() * stride, 0);
    for (left, products) in left.chunks(pass_len).zip(products.chunks_mut(pass_len * stride)) {
        let header = [row_words, left.len(), matrix.len(), stride].map(|field| field as u32);
        let mut input: Vec<i8> = bytemuck::cast_slice(&header).to_vec();
        left.iter().for_each(|row| input.extend_from_slice(&row[..matrix.width()]));
        input.extend_from_slice(&right);
        let factors = pool.acquire(Purpose::Scratch, input.len() / 4)?;
        let results = pool.acquire(Purpose::Scratch, products.len())?;
        let readback = pool.acquire(Purpose::Readback, products.len())?;
        driver.queue.write_buffer(&factors, 0, bytemuck::cast_slice(&input));
        let mut commands = driver.commands();
        let tiles = [stride / TILE, left.len().div_ceil(TILE)];
        driver.dispatch(&mut commands, &driver.product, &[&factors, &results], tiles);
        driver.download(commands, &results, &readback, bytemuck::cast_slice_mut(products))?;
        stats.lock().matrix_bytes += (input.len() + size_of_val(products)) as u64;
    }
    stats.lock().products += 1;
    Ok(())
}
