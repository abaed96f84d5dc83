//! Distances between vectors, and the kernels that compute them.
//!
//! Every distance is a sum over the values (of products, squared differences, absolute differences or
//! differing bits), followed by a linear function. A [`KernelSet`] contains the sum kernels of one
//! instruction set. Most kernels exist in two variants: for one row and for four rows at once. The best
//! family that the processor supports is chosen once per process. The variant for four rows keeps the query
//! in registers and reads four rows in parallel, which hides the memory latency of a search over random rows.
//!
//! **Narrow values.** Rows of 16-bit floats, bytes and bits are packed into `f32` words and padded with zeros
//! to a whole word, and so is the query. Only the kernel interprets them; all other code sees a row as a
//! slice of words. The kernels widen 16-bit floats to 32 bits as they read them. They sum bytes and bits as
//! integers, so the result is the same on every processor.
//!
//! **Accuracy.** Kernels add in a different order than a simple loop, so results differ in the last bits. The
//! tests allow every family `|error| <= (dims + 4) * EPSILON * sum of |terms|`, the bound of a simple loop,
//! and `4 * (dims + 4) * EPSILON` for quotients of sums such as [`Distance::UnnormalizedCosine`]. Vectors of
//! different lengths are compared over the shorter length; callers check dims beforehand.
//!
//! The folder `distance/` is one of the two places where `unsafe` is allowed: loads, calls of functions that
//! need an instruction set, and prefetches, each with its reason.

pub(super) mod code_kernels;
pub(super) mod hadamard;
pub mod matrix;
#[cfg(target_arch = "aarch64")]
mod neon;
pub mod prefetch;
pub(super) mod product_kernels;
mod scalar;
pub mod vectorized;
#[cfg(target_arch = "x86_64")]
mod x86;

use std::sync::LazyLock;

/// A distance function between two vectors; a smaller distance is nearer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum Distance {
    /// Negated dot product.
    Dot,
    /// One minus the dot product of unit vectors, 0 to 2. The caller normalises the vectors.
    Cosine,
    /// Squared Euclidean distance; taking the root would not change the order.
    Euclidean,
    /// Sum of absolute differences.
    Manhattan,
    /// One minus the cosine of vectors that need not be normalised, 0 to 2. The distance to a zero vector
    /// is 1.
    UnnormalizedCosine,
    /// Distance between vectors of 16-bit floats.
    Half(PackedMetric),
    /// Distance between vectors of signed bytes.
    Byte(PackedMetric),
    /// Number of bits that differ.
    Hamming,
}

/// The distance function for narrow values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum PackedMetric {
    /// See [`Distance::Dot`].
    Dot,
    /// See [`Distance::UnnormalizedCosine`]; narrow vectors are never normalised.
    Angle,
    /// See [`Distance::Euclidean`].
    Euclidean,
    /// See [`Distance::Manhattan`].
    Manhattan,
}

/// Kernel parameter: sum of products.
const DOT: u8 = 0;
/// Kernel parameter: cosine, which needs three sums.
const COSINE: u8 = 1;
/// Kernel parameter: sum of squared differences.
const L2: u8 = 2;
/// Kernel parameter: sum of absolute differences.
const L1: u8 = 3;

impl Distance {
    /// Returns the distance between two vectors.
    pub fn between(self, a: &[f32], b: &[f32]) -> f32 {
        self.kernel().one(a, b)
    }

    /// Whether the distance follows from products of 32-bit floats. Only such distances can be estimated from
    /// quantized codes.
    pub fn supports_codes(self) -> bool {
        matches!(self, Self::Dot | Self::Cosine | Self::Euclidean)
    }

    /// Replaces a dot product by the angle, which ignores the lengths.
    pub(crate) fn by_direction(self) -> Self {
        match self {
            Self::Dot => Self::UnnormalizedCosine,
            Self::Half(PackedMetric::Dot) => Self::Half(PackedMetric::Angle),
            Self::Byte(PackedMetric::Dot) => Self::Byte(PackedMetric::Angle),
            other => other,
        }
    }

    /// Returns the functions for this distance, for use in a loop.
    pub fn kernel(self) -> Kernel {
        let family = *BEST;
        let sum = match self {
            Self::Dot | Self::Cosine => family.floats[PackedMetric::Dot as usize],
            Self::Euclidean => family.floats[PackedMetric::Euclidean as usize],
            Self::Manhattan => family.floats[PackedMetric::Manhattan as usize],
            Self::UnnormalizedCosine => family.floats[PackedMetric::Angle as usize],
            Self::Half(metric) => family.halves[metric as usize],
            Self::Byte(metric) => family.bytes[metric as usize],
            Self::Hamming => family.bits,
        };
        let (bias, scale) = match self {
            Self::Dot | Self::Half(PackedMetric::Dot) | Self::Byte(PackedMetric::Dot) => (0.0, -1.0),
            Self::Cosine
            | Self::UnnormalizedCosine
            | Self::Half(PackedMetric::Angle)
            | Self::Byte(PackedMetric::Angle) => (1.0, -1.0),
            Self::Euclidean | Self::Manhattan | Self::Half(_) | Self::Byte(_) | Self::Hamming => (0.0, 1.0),
        };
        Kernel { sum, bias, scale }
    }
}

/// The functions of one distance for the current processor.
#[derive(Clone, Copy)]
pub struct Kernel {
    sum: SumKernel,
    bias: f32,
    scale: f32,
}

impl Kernel {
    /// Returns the distance from `query` to one row.
    #[inline]
    pub fn one(&self, query: &[f32], row: &[f32]) -> f32 {
        self.bias + self.scale * (self.sum.one)(query, row)
    }

    /// Returns the distances from `query` to four rows, faster than four single calls.
    #[inline]
    pub fn four(&self, query: &[f32], rows: &[&[f32]; 4]) -> [f32; 4] {
        self.sum.four(query, rows).map(|sum| self.bias + self.scale * sum)
    }
}

type SumFn = fn(&[f32], &[f32]) -> f32;
/// Takes the rows by reference: copying four slices would cost as much time as a short row.
type SumFourFn = fn(&[f32], &[&[f32]; 4]) -> [f32; 4];

#[derive(Clone, Copy)]
struct SumKernel {
    one: SumFn,
    /// `None` if the instruction set has no kernel for four rows; `one` is used instead.
    four: Option<SumFourFn>,
}

impl SumKernel {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    const fn new(one: SumFn, four: SumFourFn) -> Self {
        Self { one, four: Some(four) }
    }

    const fn single(one: SumFn) -> Self {
        Self { one, four: None }
    }

    #[inline]
    fn four(&self, query: &[f32], rows: &[&[f32]; 4]) -> [f32; 4] {
        match self.four {
            Some(four) => four(query, rows),
            None => rows.map(|row| (self.one)(query, row)),
        }
    }
}

/// The kernels of one instruction set, indexed by [`PackedMetric`].
struct KernelSet {
    name: &'static str,
    floats: [SumKernel; 4],
    /// For 16-bit floats.
    halves: [SumKernel; 4],
    bytes: [SumKernel; 4],
    bits: SumKernel,
}

static BEST: LazyLock<&'static KernelSet> = LazyLock::new(|| families()[0]);

/// Returns the name of the instruction set in use: `avx512`, `avx2`, `neon-dotprod`, `neon` or `scalar`.
pub fn instruction_set() -> &'static str {
    BEST.name
}

/// Returns the families that this processor supports, best first. The scalar family is always included.
fn families() -> Vec<&'static KernelSet> {
    let mut all = Vec::new();
    #[cfg(target_arch = "x86_64")]
    all.extend(x86::families());
    #[cfg(target_arch = "aarch64")]
    all.extend(neon::families());
    all.extend([&scalar::FAMILY]);
    all
}

/// Cuts the query and the rows to the length of the shortest.
#[inline]
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
fn truncate_to_shortest<'a, T, const N: usize>(
    query: &'a [T],
    rows: &[&'a [T]; N],
) -> (&'a [T], [&'a [T]; N]) {
    let len = rows.iter().fold(query.len(), |len, row| len.min(row.len()));
    (&query[..len], rows.map(|row| &row[..len]))
}

/// Returns the cosine from three sums: the products of both vectors, and the squares of each.
fn cosine([both, a, b]: [f64; 3]) -> f32 {
    let lengths = (a * b).sqrt();
    if lengths == 0.0 { 0.0 } else { (both / lengths) as f32 }
}

/// Converts sums of bytes to the result. A sum of squares may need all 32 bits: it is at most 255² x 65,536.
fn finish_bytes<const OP: u8>(sums: [i32; 3]) -> f32 {
    match OP {
        DOT => sums[0] as f32,
        COSINE => cosine([f64::from(sums[0]), f64::from(sums[1] as u32), f64::from(sums[2] as u32)]),
        _ => sums[0] as u32 as f32,
    }
}

fn finish_floats<const OP: u8>(sums: [f32; 3]) -> f32 {
    if OP == COSINE { cosine(sums.map(f64::from)) } else { sums[0] }
}

/// Pads a tail with zeros, which add nothing to any sum.
#[inline]
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
fn padded<T: Copy + Default, const LANES: usize>(tail: &[T]) -> [T; LANES] {
    let mut array = [T::default(); LANES];
    array.iter_mut().zip(tail).for_each(|(to, from)| *to = *from);
    array
}

#[cfg(test)]
mod tests;
