//! Vectors for the self-test and for benchmarks.

use flotilla_index::{CodeSlots, Distance, InvalidShape, PackedMetric, Rows, ScanQuery, VectorBlock};
use half::f16;

/// The distances that the kernels support.
pub const DISTANCES: [Distance; 10] = [
    Distance::Cosine,
    Distance::UnnormalizedCosine,
    Distance::Dot,
    Distance::Euclidean,
    Distance::Half(PackedMetric::Angle),
    Distance::Half(PackedMetric::Dot),
    Distance::Half(PackedMetric::Euclidean),
    Distance::Byte(PackedMetric::Angle),
    Distance::Byte(PackedMetric::Dot),
    Distance::Byte(PackedMetric::Euclidean),
];

/// Returns bytes from -127 to 127 that depend only on the seed, from Knuth's generator for MMIX.
pub fn random_bytes(count: usize, mut seed: u64) -> Vec<i8> {
    let bytes = (0..count).map(|_| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((seed >> 56) as i8).max(-127)
    });
    bytes.collect()
}

/// Returns [`random_bytes`], scaled to the range from -1 to 1.
pub fn random_values(count: usize, seed: u64) -> Vec<f32> {
    random_bytes(count, seed).into_iter().map(|byte| f32::from(byte) / 127.0).collect()
}

/// Vectors that are packed for a distance.
#[derive(Debug)]
pub struct Sample {
    words: Vec<f32>,
    row_words: usize,
    distance: Distance,
    slots: CodeSlots,
}

impl Sample {
    /// Packs rows of `dims` values, at least 1. Bytes are scaled so that the largest magnitude is 127.
    pub fn new(values: &[f32], dims: usize, distance: Distance) -> Sample {
        let scale = 127.0 / values.iter().fold(0.0, |largest, value| value.abs().max(largest));
        let row_words = match distance {
            Distance::Half(_) => dims.div_ceil(2),
            Distance::Byte(_) => dims.div_ceil(4),
            _ => dims,
        };
        let mut words = vec![0.0; values.len() / dims * row_words];
        for (packed, row) in words.chunks_exact_mut(row_words).zip(values.chunks_exact(dims)) {
            match distance {
                Distance::Half(_) => pack(packed, row, |value| f16::from_f32(value).to_bits()),
                Distance::Byte(_) => pack(packed, row, |value| (value * scale).round() as i8),
                _ => packed.copy_from_slice(row),
            }
        }
        Sample { words, row_words, distance, slots: CodeSlots::default() }
    }

    /// Packs [`random_values`].
    pub fn random(rows: usize, dims: usize, distance: Distance, seed: u64) -> Sample {
        Sample::new(&random_values(rows * dims, seed), dims, distance)
    }

    /// Returns the vectors as the rows of a scan.
    ///
    /// # Errors
    /// If the sample has more rows than a block may have.
    pub fn block(&self) -> Result<VectorBlock<'_>, InvalidShape> {
        Ok(VectorBlock {
            rows: Rows::new(&self.words, self.row_words)?,
            distance: self.distance,
            slots: &self.slots,
        })
    }

    /// Returns the vectors as queries of one block, without a filter.
    pub fn queries(&self, k: usize) -> Vec<ScanQuery<'_>> {
        self.words
            .chunks_exact(self.row_words)
            .map(|vector| ScanQuery { vector, k, accepted: vec![None] })
            .collect()
    }
}

fn pack<T: bytemuck::Pod>(words: &mut [f32], values: &[f32], convert: impl Fn(f32) -> T) {
    for (packed, value) in bytemuck::cast_slice_mut(words).iter_mut().zip(values) {
        *packed = convert(*value);
    }
}
