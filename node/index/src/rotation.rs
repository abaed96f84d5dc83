//! A fast random rotation. It distributes the information of a vector evenly over its values, so that quantization to a few
//! bits loses little for any data.
//!
//! Each of the three rounds applies random signs, and then a fast Walsh-Hadamard transform to the longest power of two of
//! values at the front, and to as many at the back (Ailon & Chazelle, 2009). The two overlapping blocks avoid padding. Long
//! blocks are transformed as eight columns, for SIMD, and then transposed; the next round mixes the columns. Every step is
//! orthogonal, so distances and dot products do not change. The seed and the dims determine the rotation, so it is not stored.

/// Number of rounds. After two, the values of a unit vector with a single non-zero value were still visibly uneven.
const ROUNDS: usize = 3;

/// A rotation of vectors with `dims` values.
#[derive(Clone, Debug)]
pub struct Rotation {
    /// One factor per round and value: a random sign.
    signs: Vec<f32>,
    dims: usize,
    block: usize,
}

impl Rotation {
    /// Creates a pseudorandom rotation of `dims` values. Equal arguments give equal rotations.
    pub fn new(dims: usize, seed: u64) -> Rotation {
        let mut state = seed;
        let signs =
            (0..ROUNDS * dims).map(|_| if next(&mut state) >> 63 == 0 { 1.0 } else { -1.0 }).collect();
        let block = if dims == 0 { 0 } else { 1 << dims.ilog2() };
        Rotation { signs, dims, block }
    }

    /// Number of values of a vector.
    pub fn dims(&self) -> usize {
        self.dims
    }

    /// Rotates a vector in place. A vector of another length is not changed.
    pub fn apply(&self, vector: &mut [f32]) {
        if vector.len() != self.dims || self.dims == 0 {
            return;
        }
        let mut buffer = vec![0.0; self.block];
        for signs in self.signs.chunks_exact(self.dims) {
            vector.iter_mut().zip(signs).for_each(|(value, sign)| *value *= sign);
            transform(&mut vector[..self.block], &mut buffer);
            if self.block < self.dims {
                let start = self.dims - self.block;
                transform(&mut vector[start..], &mut buffer);
            }
        }
    }
}

/// Values that are added in parallel.
const LANES: usize = 8;

/// Applies the orthogonal Walsh-Hadamard transform. The number of values must be a power of two.
fn transform(values: &mut [f32], buffer: &mut [f32]) {
    let rows = values.len() / LANES;
    let is_long = rows >= LANES;
    let mut half = if is_long { LANES } else { 1 };
    let scale = ((values.len() / half) as f32).sqrt().recip();
    while half < values.len() {
        for pair in values.chunks_exact_mut(2 * half) {
            let (low, high) = pair.split_at_mut(half);
            for (a, b) in low.iter_mut().zip(high) {
                (*a, *b) = (*a + *b, *a - *b);
            }
        }
        half *= 2;
    }
    if is_long {
        for (number, row) in values.as_chunks::<LANES>().0.iter().enumerate() {
            for (lane, value) in row.iter().enumerate() {
                buffer[lane * rows + number] = value * scale;
            }
        }
        values.copy_from_slice(buffer);
    } else {
        values.iter_mut().for_each(|value| *value *= scale);
    }
}

/// Returns the next number of a SplitMix64 generator.
pub(super) fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dot(a: &[f32], b: &[f32]) -> f64 {
        a.iter().zip(b).map(|(x, y)| f64::from(*x) * f64::from(*y)).sum()
    }

    #[test]
    fn rotation_preserves_products_and_spreads_values() {
        for dims in [1, 2, 3, 7, 8, 96, 384, 768, 1000] {
            let rotation = Rotation::new(dims, 7);
            let mut a: Vec<f32> = (0..dims).map(|i| (i as f32 * 0.7).sin()).collect();
            let mut b: Vec<f32> = (0..dims).map(|i| (i as f32 * 0.3).cos()).collect();
            let before = (dot(&a, &a), dot(&a, &b));
            rotation.apply(&mut a);
            rotation.apply(&mut b);
            let bound = 1e-4 * dims as f64;
            assert!(
                (dot(&a, &a) - before.0).abs() < bound && (dot(&a, &b) - before.1).abs() < bound,
                "{dims}"
            );
            let mut one = vec![0.0; dims];
            one[dims / 2] = 1.0;
            rotation.apply(&mut one);
            let max = one.iter().fold(0.0f32, |max, value| max.max(value.abs()));
            assert!(dims < 90 || max < 6.0 / (dims as f32).sqrt(), "{dims}: {max}");
        }
    }

    #[test]
    fn vectors_of_other_length_are_unchanged() {
        let mut vector = [1.0, 2.0];
        Rotation::new(3, 1).apply(&mut vector);
        Rotation::new(0, 1).apply(&mut []);
        assert_eq!(vector, [1.0, 2.0]);
    }
}
