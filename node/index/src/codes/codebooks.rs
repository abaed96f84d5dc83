//! Codebooks for product quantization (Jégou, Douze & Schmid, TPAMI 2011): up to 256 centroids for each
//! subvector of eight values. A row is stored as the number of the nearest centroid for each of its
//! subvectors.
//!
//! The accuracy depends on how evenly the information is distributed over the subvectors. OPQ (Ge, He, Ke &
//! Sun, CVPR 2013) trains a rotation for that. Here, the random rotation of the rows has the same effect
//! without training. A code represents the direction of a row; its length is part of the row's `unit`.
//!
//! ```text
//! codebook of a subvector     ceil(centroids / 8) blocks of eight interleaved centroids (8 x 8 f32); missing
//!                             centroids are zeros
//! ```
//!
//! The last subvector is padded with zeros. The centroids are trained with k-means on a sample of the rows.
//! The random numbers depend only on the seed and the subvector, so the result is the same with any number of
//! threads.

mod train;

use super::super::distance::product_kernels::{
    CENTROIDS_MAX, CentroidBlock, LANES, PRODUCT_KERNELS, SUBVECTOR_DIMS,
};
use super::super::{BuildInput, Cancelled, Duplicates};
use super::parallel::{RowParts, in_parallel};
use super::{CentredVector, FACTORS};

/// Lower limit of the similarity between a row and its code. Without it, a very small similarity would
/// amplify the error of the code.
const SIMILARITY_MIN: f32 = 0.25;

/// Returns the number of subvectors, which is the length of a row's code in bytes.
pub fn subvectors(dims: usize) -> usize {
    dims.div_ceil(SUBVECTOR_DIMS)
}

/// Returns the number of blocks of eight centroids in a codebook that is trained on `rows` rows.
pub fn centroid_blocks(rows: usize) -> usize {
    rows.min(CENTROIDS_MAX).div_ceil(LANES)
}

/// Returns the length of all codebooks in bytes.
pub fn len(dims: usize, rows: usize) -> usize {
    subvectors(dims) * centroid_blocks(rows) * size_of::<CentroidBlock>()
}

/// Splits a vector into subvectors.
pub fn split(values: &[f32]) -> impl Iterator<Item = [f32; SUBVECTOR_DIMS]> {
    values
        .chunks(SUBVECTOR_DIMS)
        .map(|group| std::array::from_fn(|i| group.get(i).copied().unwrap_or_default()))
}

/// Returns the codebook of each subvector, read in place. `blocks` is the number of blocks per codebook.
pub fn read(bytes: &[u8], blocks: usize) -> impl Iterator<Item = &[CentroidBlock]> {
    // Fails only if the bytes are not aligned.
    let values: &[f32] = bytemuck::try_cast_slice(bytes).unwrap_or_default();
    values.as_chunks::<LANES>().0.as_chunks::<SUBVECTOR_DIMS>().0.chunks(blocks.max(1))
}

/// Codebooks for the encoding of rows.
pub(super) struct Codebooks {
    centroids: Vec<CentroidBlock>,
    /// Half of the squared length of each centroid; infinite for missing centroids.
    halves: Vec<[f32; LANES]>,
    blocks: usize,
}

impl Codebooks {
    /// Trains the codebooks on a sample of the distinct rows. `centred_row` returns a
    /// centred and rotated row.
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub(super) fn train(
        input: BuildInput<'_>,
        duplicates: Duplicates<'_>,
        centred_row: impl Fn(u32) -> CentredVector + Sync,
        seed: u64,
    ) -> Result<Codebooks, Cancelled> {
        let rows = input.rows.len();
        let groups = subvectors(input.rows.dims());
        let blocks = centroid_blocks(rows);
        let distinct: Vec<u32> = (0..rows as u32).filter(|row| duplicates.is_first(*row)).collect();
        let sampled_rows = train::sample_rows(distinct.len(), seed);
        let mut sample = vec![[0.0f32; SUBVECTOR_DIMS]; sampled_rows.len() * groups];
        let parts =
            RowParts::new(bytemuck::cast_slice_mut(&mut sample), groups * size_of::<[f32; SUBVECTOR_DIMS]>());
        in_parallel(input, sampled_rows.len(), parts, RowParts::default(), &|i, to, _, _| {
            let centred = centred_row(distinct[sampled_rows[i as usize] as usize]);
            let to: &mut [[f32; SUBVECTOR_DIMS]] = bytemuck::cast_slice_mut(to);
            to.iter_mut().zip(split(&centred.direction())).for_each(|(to, group)| *to = group);
        })?;
        let mut centroids = vec![[[0.0; LANES]; SUBVECTOR_DIMS]; groups * blocks];
        let mut halves = vec![[f32::INFINITY; LANES]; groups * blocks];
        let parts =
            RowParts::new(bytemuck::cast_slice_mut(&mut centroids), blocks * size_of::<CentroidBlock>());
        let half_parts =
            RowParts::new(bytemuck::cast_slice_mut(&mut halves), blocks * size_of::<[f32; LANES]>());
        in_parallel(input, groups, parts, half_parts, &|group, codebook, halves, _| {
            let points = sample.iter().skip(group as usize).step_by(groups).copied().collect::<Vec<_>>();
            let codebook = bytemuck::cast_slice_mut(codebook);
            let halves = bytemuck::cast_slice_mut(halves);
            let seed = seed ^ u64::from(group);
            train::train_codebook(&points, rows.min(CENTROIDS_MAX), seed, codebook, halves);
        })?;
        Ok(Codebooks { centroids, halves, blocks })
    }

    /// Returns the codebooks as stored in a file.
    pub(super) fn bytes(&self) -> &[u8] {
        bytemuck::cast_slice(&self.centroids)
    }

    /// Writes the product code of a row, followed by `add` and `unit`. The unit is chosen so that the dot
    /// product of the row with its own code is its squared length.
    pub(super) fn write(&self, centred: &CentredVector, add: f32, to: &mut [u8]) {
        let Some((code, factors)) = to.split_last_chunk_mut::<FACTORS>() else { return };
        let direction = centred.direction();
        let codebooks = self.centroids.chunks(self.blocks.max(1)).zip(self.halves.chunks(self.blocks.max(1)));
        let mut similarity = 0.0;
        for ((to, values), (codebook, halves)) in code.iter_mut().zip(split(&direction)).zip(codebooks) {
            let (number, score) = (PRODUCT_KERNELS.nearest)(&values, codebook, halves);
            let half = halves
                .get(usize::from(number) / LANES)
                .map_or(0.0, |lanes| lanes[usize::from(number) % LANES]);
            *to = number;
            similarity += score + half;
        }
        let unit = centred.length / similarity.max(SIMILARITY_MIN);
        let unit = if unit.is_finite() { unit } else { 0.0 };
        factors[..4].copy_from_slice(&add.to_le_bytes());
        factors[4..].copy_from_slice(&unit.to_le_bytes());
    }
}
