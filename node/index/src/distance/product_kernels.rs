//! Kernels for product codes: products of a subvector with all centroids of its codebook, and the search for
//! the nearest centroid.
//!
//! The loops have fixed lengths, so that the compiler vectorises them; on x86-64 they are also compiled for
//! AVX2. No family fuses operations or changes their order, so all return identical results.

#[cfg(target_arch = "x86_64")]
use std::arch::is_x86_feature_detected;
use std::sync::LazyLock;

pub const SUBVECTOR_DIMS: usize = 8;
/// Centroids that are stored interleaved.
pub const LANES: usize = 8;
/// Maximum number of centroids of a codebook: an index must fit into a byte.
pub const CENTROIDS_MAX: usize = 256;

/// Eight interleaved centroids: for each value of the subvector, the values of all eight.
pub type CentroidBlock = [[f32; LANES]; SUBVECTOR_DIMS];

type Products = fn(&[f32; SUBVECTOR_DIMS], &[CentroidBlock], &mut [f32; CENTROIDS_MAX]);
type Nearest = fn(&[f32; SUBVECTOR_DIMS], &[CentroidBlock], &[[f32; LANES]]) -> (u8, f32);

/// The kernels of one instruction set.
pub(in super::super) struct ProductKernels {
    #[cfg_attr(not(test), allow(dead_code))]
    name: &'static str,
    /// Computes the dot products of a subvector with each centroid.
    pub products: Products,
    /// Returns the index and the score of the nearest centroid. The score is the dot product minus half the
    /// squared length of the centroid. The lowest index wins ties; if no score is a number, the index is 0.
    pub nearest: Nearest,
}

static SCALAR: ProductKernels =
    ProductKernels { name: "scalar", products: products_plain, nearest: nearest_plain };

#[cfg(target_arch = "x86_64")]
static AVX2: ProductKernels = ProductKernels {
    name: "avx2",
    // SAFETY (both): `families` returns this family only if AVX2 was detected.
    products: |values, codebook, out| unsafe { x86::products(values, codebook, out) },
    nearest: |values, codebook, halves| unsafe { x86::nearest(values, codebook, halves) },
};

/// The compiler vectorises the products well, but not the indexes of the nearest centroids.
#[cfg(target_arch = "aarch64")]
static NEON: ProductKernels = ProductKernels { name: "neon", nearest: nearest_neon, ..SCALAR };

/// The best kernels for this processor.
pub(in super::super) static PRODUCT_KERNELS: LazyLock<&'static ProductKernels> =
    LazyLock::new(|| families()[0]);

fn families() -> Vec<&'static ProductKernels> {
    let mut all: Vec<&'static ProductKernels> = Vec::new();
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        all.push(&AVX2);
    }
    #[cfg(target_arch = "aarch64")]
    all.extend([&NEON]);
    all.extend([&SCALAR]);
    all
}

#[inline(always)]
fn eight_products(values: &[f32; SUBVECTOR_DIMS], centroids: &CentroidBlock) -> [f32; LANES] {
    let mut sums = [0.0; LANES];
    for (value, lanes) in values.iter().zip(centroids) {
        for (sum, centroid_value) in sums.iter_mut().zip(lanes) {
            *sum += value * centroid_value;
        }
    }
    sums
}

#[inline(always)]
fn products_plain(
    values: &[f32; SUBVECTOR_DIMS],
    codebook: &[CentroidBlock],
    products: &mut [f32; CENTROIDS_MAX],
) {
    for (centroids, products) in codebook.iter().zip(products.as_chunks_mut::<LANES>().0) {
        *products = eight_products(values, centroids);
    }
}

#[inline(always)]
fn nearest_plain(
    values: &[f32; SUBVECTOR_DIMS],
    codebook: &[CentroidBlock],
    halves: &[[f32; LANES]],
) -> (u8, f32) {
    let mut highest = [f32::NEG_INFINITY; LANES];
    let mut indexes = [0u32; LANES];
    for (i, (centroids, halves)) in (0u32..).zip(codebook.iter().zip(halves)) {
        let products = eight_products(values, centroids);
        for lane in 0..LANES {
            let score = products[lane] - halves[lane];
            let is_higher = score > highest[lane];
            highest[lane] = if is_higher { score } else { highest[lane] };
            indexes[lane] = if is_higher { i } else { indexes[lane] };
        }
    }
    best_lane(highest, indexes)
}

#[cfg(target_arch = "aarch64")]
fn nearest_neon(
    values: &[f32; SUBVECTOR_DIMS],
    codebook: &[CentroidBlock],
    halves: &[[f32; LANES]],
) -> (u8, f32) {
    use std::arch::aarch64::*;
    use std::mem::transmute;

    use super::neon::registers::load_floats;

    // SAFETY: every aarch64 target has NEON, and two registers consist of eight values.
    unsafe {
        let mut highest = [vdupq_n_f32(f32::NEG_INFINITY); 2];
        let mut indexes = [vdupq_n_u32(0); 2];
        for (i, (centroids, halves)) in (0u32..).zip(codebook.iter().zip(halves)) {
            let products = eight_products(values, centroids);
            for (part, (products, halves)) in
                products.as_chunks().0.iter().zip(halves.as_chunks().0).enumerate()
            {
                let scores = vsubq_f32(load_floats(products), load_floats(halves));
                let is_higher = vcgtq_f32(scores, highest[part]);
                highest[part] = vbslq_f32(is_higher, scores, highest[part]);
                indexes[part] = vbslq_u32(is_higher, vdupq_n_u32(i), indexes[part]);
            }
        }
        best_lane(
            transmute::<[float32x4_t; 2], [f32; LANES]>(highest),
            transmute::<[uint32x4_t; 2], [u32; LANES]>(indexes),
        )
    }
}

/// Returns the nearest centroid, from the highest score of each lane and the index of its block.
#[inline(always)]
fn best_lane(highest: [f32; LANES], indexes: [u32; LANES]) -> (u8, f32) {
    let mut nearest = (0u32, f32::NEG_INFINITY);
    for (lane, (score, index)) in (0u32..).zip(highest.into_iter().zip(indexes)) {
        let number = index * LANES as u32 + lane;
        if score > nearest.1 || (score == nearest.1 && number < nearest.0) {
            nearest = (number, score);
        }
    }
    (nearest.0 as u8, nearest.1)
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use super::{CENTROIDS_MAX, CentroidBlock, LANES, SUBVECTOR_DIMS, nearest_plain, products_plain};

    #[target_feature(enable = "avx2")]
    pub(super) fn products(
        values: &[f32; SUBVECTOR_DIMS],
        codebook: &[CentroidBlock],
        products: &mut [f32; CENTROIDS_MAX],
    ) {
        products_plain(values, codebook, products);
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn nearest(
        values: &[f32; SUBVECTOR_DIMS],
        codebook: &[CentroidBlock],
        halves: &[[f32; LANES]],
    ) -> (u8, f32) {
        nearest_plain(values, codebook, halves)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn product_kernels_return_identical_results() {
        let mut state = 5u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 40) as f32 / (1u64 << 23) as f32 - 1.0
        };
        for blocks in 0..=32 {
            let mut random_block =
                || -> CentroidBlock { std::array::from_fn(|_| std::array::from_fn(|_| random())) };
            let codebook: Vec<CentroidBlock> = (0..blocks).map(|_| random_block()).collect();
            let centroid = |number: usize| -> [f32; SUBVECTOR_DIMS] {
                std::array::from_fn(|i| codebook[number / 8][i][number % 8])
            };
            let product = |a: &[f32; SUBVECTOR_DIMS], b: &[f32; SUBVECTOR_DIMS]| {
                a.iter().zip(b).map(|(x, y)| x * y).sum::<f32>()
            };
            let half = |number: usize| product(&centroid(number), &centroid(number)) / 2.0;
            let halves: Vec<[f32; LANES]> =
                (0..blocks).map(|number| std::array::from_fn(|lane| half(number * 8 + lane))).collect();
            let values: [f32; SUBVECTOR_DIMS] = std::array::from_fn(|_| random());
            let expected: Vec<f32> =
                (0..blocks * 8).map(|number| product(&values, &centroid(number))).collect();
            let mut nearest = (0, f32::NEG_INFINITY);
            for (number, product) in expected.iter().enumerate() {
                if product - half(number) > nearest.1 {
                    nearest = (number as u8, product - half(number));
                }
            }
            for family in families() {
                let mut products = [7.0; CENTROIDS_MAX];
                (family.products)(&values, &codebook, &mut products);
                assert_eq!(products[..blocks * 8], expected, "{} {blocks}", family.name);
                assert!(products[blocks * 8..].iter().all(|rest| *rest == 7.0));
                assert_eq!(
                    (family.nearest)(&values, &codebook, &halves),
                    nearest,
                    "{} {blocks}",
                    family.name
                );
                assert_eq!(
                    (family.nearest)(&[f32::NAN; SUBVECTOR_DIMS], &codebook, &halves).0,
                    0,
                    "{}",
                    family.name
                );
            }
        }
    }

    #[test]
    fn lowest_index_wins_ties() {
        let codebook = vec![[[0.5; LANES]; SUBVECTOR_DIMS]; 3];
        for family in families() {
            assert_eq!(
                (family.nearest)(&[1.0; SUBVECTOR_DIMS], &codebook, &[[1.0; LANES]; 3]).0,
                0,
                "{}",
                family.name
            );
        }
    }
}
