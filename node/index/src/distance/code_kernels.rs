//! Kernels for quantized codes: products of signed bytes, and distance estimates from one-bit sketches, for
//! 32 interleaved sketches at once or for single ones.
//!
//! All sums are integers, so every family returns identical results.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "aarch64")]
mod neon;

#[cfg(target_arch = "x86_64")]
use std::arch::is_x86_feature_detected;
use std::sync::LazyLock;

/// Rows whose sketches are interleaved in a block.
pub const SLOTS: usize = 32;

/// Two groups of four bits for 32 sketches. The first 16 bytes contain the first group: byte `i` stores
/// sketch `i` in its low half and sketch `16 + i` in its high half. The other 16 bytes contain the second
/// group.
///
/// Also used for lookup tables: for each of the two groups, the contribution of each of its 16 values.
pub type NibblePair = [u8; SLOTS];

/// Bit planes of a quantized query: each of its values has 4 bits.
pub const PLANES: usize = 4;

type Bytes = fn(&[i8], &[i8]) -> i32;
type BytesFour = fn(&[i8], &[&[i8]; 4]) -> [i32; 4];
type Sketches = fn(&[NibblePair], &SketchBlock<'_>, &BoundCondition) -> u32;
type SketchSums = fn(&[NibblePair], &[NibblePair]) -> [u16; SLOTS];
type Planes = fn(&[[u64; PLANES]], &SketchTable<'_>, &EstimateTerms, &[u32], &mut SketchEstimates);

/// The sketches of all rows, one after the other. Each contains its bits in words of eight bytes, then `add`,
/// `scale` and `error` (`f32` each), then the number of set bits (`u32`).
#[derive(Clone, Copy, Debug)]
pub struct SketchTable<'a> {
    pub bytes: &'a [u8],
    /// Bytes from one sketch to the next.
    pub stride: usize,
}

/// The query's part of a distance estimate. The distance is `base + add + weight * scale * (step * sum +
/// lowest * ones - all)`, and its error is `error_factor * error`. `add`, `scale`, `error` and `ones` belong
/// to the row.
#[derive(Clone, Copy, Debug)]
pub struct EstimateTerms {
    /// Part of the distance that is the same for all rows.
    pub base: f32,
    /// Factor of the dot product in the distance.
    pub weight: f32,
    /// Twice the step between two levels of the quantized query.
    pub step: f32,
    /// Twice the value of the lowest level.
    pub lowest: f32,
    /// Sum of all values of the query.
    pub all: f32,
    /// Factor of a row's error.
    pub error_factor: f32,
}

/// Maximum number of rows in one call.
pub const BATCH_MAX: usize = 64;

/// The distance estimates of up to [`BATCH_MAX`] rows. A row without a sketch has an infinite distance.
#[derive(Clone, Copy, Debug)]
pub struct SketchEstimates {
    pub distances: [f32; BATCH_MAX],
    pub errors: [f32; BATCH_MAX],
}

impl SketchEstimates {
    /// Estimates for no rows.
    pub const NONE: SketchEstimates =
        SketchEstimates { distances: [f32::INFINITY; BATCH_MAX], errors: [0.0; BATCH_MAX] };
}

/// The interleaved sketches of 32 rows.
#[derive(Clone, Copy, Debug)]
pub struct SketchBlock<'a> {
    /// The bits.
    pub sketches: &'a [NibblePair],
    /// Per row: part of the distance that is the same for all queries.
    pub add: &'a [f32; SLOTS],
    /// Per row: factor that converts a sum of signs to a dot product.
    pub scale: &'a [f32; SLOTS],
    /// Per row: error of that dot product for a query of length 1.
    pub error: &'a [f32; SLOTS],
    /// Row numbers; `u32::MAX` marks an empty slot.
    pub links: &'a [u32; SLOTS],
}

/// The condition for the rows of a block: `add + scale * (step * sum + lowest) + doubt * error <= bound`.
/// Rows for which the left side is NaN pass too.
#[derive(Clone, Copy, Debug)]
pub struct BoundCondition {
    /// Factor of a sum.
    pub step: f32,
    /// Contribution of a sum of zero.
    pub lowest: f32,
    /// Factor of a row's error.
    pub doubt: f32,
    /// Upper bound of the distance.
    pub bound: f32,
}

/// The kernels of one instruction set.
pub(in super::super) struct CodeKernels {
    #[cfg_attr(not(test), allow(dead_code))]
    name: &'static str,
    /// Returns the dot product of a query and a row over the length of the shorter. Values must be -127
    /// to 127.
    pub bytes: Bytes,
    /// Returns the dot products of a query and four rows.
    pub bytes_four: BytesFour,
    /// Returns a bit mask of the rows of a block that satisfy the condition. Input is a lookup table for each
    /// group of bits; the maximum sum over all groups is 65,535.
    pub sketches: Sketches,
    /// Returns the sum of the lookup tables for each row of a block.
    pub sketch_sums: SketchSums,
    /// Estimates the distances of at most [`BATCH_MAX`] rows from their sketches. Input is the query as bit
    /// planes, with values from 0 to 15.
    pub planes: Planes,
}

static SCALAR: CodeKernels = CodeKernels {
    name: "scalar",
    bytes: bytes_scalar,
    bytes_four: bytes_four_scalar,
    sketches: rows_within_bound_scalar,
    sketch_sums: sketches_scalar,
    planes: planes_scalar,
};

#[cfg(target_arch = "x86_64")]
static AVX2: CodeKernels = CodeKernels {
    name: "avx2",
    // SAFETY (all): `families` returns this family only if AVX2 was detected.
    bytes: |a, b| unsafe { avx2::bytes(a, b) },
    bytes_four: |query, rows| unsafe { avx2::bytes_four(query, rows) },
    sketches: |counts, block, condition| unsafe { avx2::rows_within_bound(counts, block, condition) },
    sketch_sums: |counts, sketches| unsafe { avx2::sketches(counts, sketches) },
    planes: |planes, sketches, terms, rows, estimates| unsafe {
        avx2::planes(planes, sketches, terms, rows, estimates)
    },
};

#[cfg(target_arch = "x86_64")]
static AVX512: CodeKernels = CodeKernels {
    name: "avx512",
    // SAFETY (all): `families` returns this family only if all required features were detected. `AVX512_BW`
    // shares `sketches` and `sketch_sums`, so these may use only AVX-512 F, BW and VL.
    bytes: |a, b| unsafe { avx512::bytes(a, b) },
    bytes_four: |query, rows| unsafe { avx512::bytes_four(query, rows) },
    sketches: |counts, block, condition| unsafe { avx512::rows_within_bound(counts, block, condition) },
    sketch_sums: |counts, sketches| unsafe { avx512::sketches(counts, sketches) },
    planes: |planes, sketches, terms, rows, estimates| unsafe {
        avx512::planes(planes, sketches, terms, rows, estimates)
    },
};

/// For Skylake and Cascade Lake, which have only the instructions that the kernels for blocks need.
#[cfg(target_arch = "x86_64")]
static AVX512_BW: CodeKernels =
    CodeKernels { name: "avx512bw", sketches: AVX512.sketches, sketch_sums: AVX512.sketch_sums, ..AVX2 };

/// The best kernels for this processor.
pub(in super::super) static CODE_KERNELS: LazyLock<&'static CodeKernels> = LazyLock::new(|| families()[0]);

fn families() -> Vec<&'static CodeKernels> {
    let mut all: Vec<&'static CodeKernels> = Vec::new();
    #[cfg(target_arch = "x86_64")]
    {
        let avx2 = is_x86_feature_detected!("avx2");
        let has_wide_bytes = is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("avx512vl");
        let avx512 = has_wide_bytes
            && is_x86_feature_detected!("avx512vnni")
            && is_x86_feature_detected!("avx512vpopcntdq");
        all.extend((avx2 && avx512).then_some(&AVX512));
        all.extend((avx2 && has_wide_bytes).then_some(&AVX512_BW));
        all.extend(avx2.then_some(&AVX2));
    }
    #[cfg(target_arch = "aarch64")]
    {
        all.extend(std::arch::is_aarch64_feature_detected!("dotprod").then_some(&neon::DOTPROD));
        all.push(&neon::NEON);
    }
    all.extend([&SCALAR]);
    all
}

fn bytes_scalar(a: &[i8], b: &[i8]) -> i32 {
    a.iter().zip(b).map(|(x, y)| i32::from(*x) * i32::from(*y)).sum()
}

fn bytes_four_scalar(query: &[i8], rows: &[&[i8]; 4]) -> [i32; 4] {
    rows.map(|row| bytes_scalar(query, row))
}

fn planes_scalar(
    planes: &[[u64; PLANES]],
    sketches: &SketchTable<'_>,
    terms: &EstimateTerms,
    rows: &[u32],
    estimates: &mut SketchEstimates,
) {
    estimate_rows(planes.len() * 8, sketches, terms, rows, estimates, |bits| {
        let mut sums = [0u32; PLANES];
        for (planes, word) in planes.iter().zip(bits.as_chunks::<8>().0) {
            let word = u64::from_le_bytes(*word);
            sums.iter_mut().zip(planes).for_each(|(sum, plane)| *sum += (word & plane).count_ones());
        }
        sums.iter().rev().fold(0, |all, sum| 2 * all + sum)
    });
}

/// Estimates distances from sketches; `sum` is the part that differs between families.
#[inline(always)]
fn estimate_rows(
    len: usize,
    sketches: &SketchTable<'_>,
    terms: &EstimateTerms,
    rows: &[u32],
    estimates: &mut SketchEstimates,
    sum: impl Fn(&[u8]) -> u32,
) {
    // Separate arrays, so that the compiler vectorises the second loop.
    let mut signed = [0.0f32; BATCH_MAX];
    let mut scales = [0.0f32; BATCH_MAX];
    let mut ones = [0.0f32; BATCH_MAX];
    *estimates = SketchEstimates::NONE;
    for (i, row) in rows.iter().take(BATCH_MAX).enumerate() {
        let start = *row as usize * sketches.stride;
        let record = sketches.bytes.get(start..start + sketches.stride).unwrap_or_default();
        let Some((bits, rest)) = record.split_at_checked(len) else { continue };
        let Some([add, scale, error, count]) = rest.as_chunks::<4>().0.first_chunk::<4>() else { continue };
        // Both integers are small (at most 15 x dims), and signed ones convert faster.
        signed[i] = sum(bits) as i32 as f32;
        ones[i] = u32::from_le_bytes(*count) as i32 as f32;
        scales[i] = f32::from_le_bytes(*scale);
        estimates.distances[i] = f32::from_le_bytes(*add);
        estimates.errors[i] = f32::from_le_bytes(*error);
    }
    for i in 0..BATCH_MAX {
        let product = terms.step * signed[i] + terms.lowest * ones[i] - terms.all;
        estimates.distances[i] += terms.base + terms.weight * scales[i] * product;
        estimates.errors[i] *= terms.error_factor;
    }
}

fn rows_within_bound_scalar(
    counts: &[NibblePair],
    block: &SketchBlock<'_>,
    condition: &BoundCondition,
) -> u32 {
    rows_within_bound(&sketches_scalar(counts, block.sketches), block, condition)
}

#[inline(always)]
fn rows_within_bound(sums: &[u16; SLOTS], block: &SketchBlock<'_>, condition: &BoundCondition) -> u32 {
    let mut mask = 0;
    for (slot, sum) in sums.iter().enumerate() {
        let signed = condition.step * f32::from(*sum) + condition.lowest;
        let lower_bound = block.add[slot] + block.scale[slot] * signed + condition.doubt * block.error[slot];
        let passes = lower_bound <= condition.bound || lower_bound.is_nan();
        mask |= u32::from(passes && block.links[slot] != u32::MAX) << slot;
    }
    mask
}

fn sketches_scalar(counts: &[NibblePair], sketches: &[NibblePair]) -> [u16; SLOTS] {
    let mut sums = [0u16; SLOTS];
    for (counts, pair) in counts.iter().zip(sketches) {
        for half in [0, SLOTS / 2] {
            for slot in 0..SLOTS / 2 {
                let both = usize::from(pair[half + slot]);
                for (slot, value) in [(slot, both & 15), (slot + SLOTS / 2, both >> 4)] {
                    sums[slot] = sums[slot].wrapping_add(u16::from(counts[half + value]));
                }
            }
        }
    }
    sums
}

#[cfg(test)]
mod tests;
