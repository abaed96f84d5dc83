//! A fast random rotation. It distributes the information of a vector evenly over its values, so that
//! quantization to a few bits loses little for any data.
//!
//! Each of the three rounds applies random signs, and then a fast Walsh-Hadamard transform to the longest
//! power of two of values at the front, and to as many at the back (Ailon & Chazelle, 2009). The two
//! overlapping blocks avoid padding. Long blocks are transformed as eight columns, for SIMD, and then
//! transposed; the next round mixes the columns. Every step is orthogonal, so distances and dot products do
//! not change. The seed and the dims determine the rotation, so it is not stored.

use super::distance::hadamard::transform;
use super::distance::vectorized::vectorized;

/// Most dims that are rotated on the stack. With more, an allocation takes little of the time.
const STACK_DIMS_MAX: usize = 1024;
/// Number of rounds. After two, the values of a unit vector with a single non-zero value were still visibly
/// uneven.
const ROUNDS: usize = 3;

/// Values that start on a cache line. The transform is slower if its loads and stores cross cache lines.
#[repr(align(64))]
struct StackBuffer([f32; STACK_DIMS_MAX]);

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

    /// Rotates a vector in place. A vector of another length is not changed.
    pub fn apply(&self, vector: &mut [f32]) {
        if vector.len() != self.dims || self.dims == 0 {
            return;
        }
        if self.dims <= STACK_DIMS_MAX {
            vectorized(
                #[inline(always)]
                || {
                    let aligned = &mut StackBuffer([0.0; STACK_DIMS_MAX]).0[..self.dims];
                    aligned.copy_from_slice(vector);
                    self.apply_rounds(aligned, &mut StackBuffer([0.0; STACK_DIMS_MAX]).0[..self.block]);
                    vector.copy_from_slice(aligned);
                },
            );
        } else {
            self.apply_rounds(vector, &mut vec![0.0; self.block]);
        }
    }

    #[inline(always)]
    fn apply_rounds(&self, vector: &mut [f32], buffer: &mut [f32]) {
        for signs in self.signs.chunks_exact(self.dims) {
            vector.iter_mut().zip(signs).for_each(|(value, sign)| *value *= sign);
            transform(&mut vector[..self.block], buffer);
            if self.block < self.dims {
                let start = self.dims - self.block;
                transform(&mut vector[start..], buffer);
            }
        }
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
