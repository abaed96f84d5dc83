//! Kernels for x86-64: AVX-512, and AVX2 with FMA and F16C.
//!
//! The kernels are safe functions that need an instruction set. The entries of a [`KernelSet`] call them
//! through `unsafe`, and `families` returns a family only if the processor supports its instruction set.

mod bits;
mod bytes;
mod floats_avx2;
mod floats_avx512;

use std::arch::is_x86_feature_detected;

use super::{COSINE, DOT, KernelSet, L1, L2, SumKernel};

static AVX512: KernelSet = KernelSet {
    name: "avx512",
    // SAFETY (all): `families` returns this family only if AVX-512F, AVX-512BW and POPCNT were detected.
    floats: [
        SumKernel::new(
            |a, b| unsafe { floats_avx512::one::<DOT, 16>(a, b) },
            |q, r| unsafe { floats_avx512::four::<DOT, 16>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { floats_avx512::one::<COSINE, 16>(a, b) },
            |q, r| unsafe { floats_avx512::four::<COSINE, 16>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { floats_avx512::one::<L2, 16>(a, b) },
            |q, r| unsafe { floats_avx512::four::<L2, 16>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { floats_avx512::one::<L1, 16>(a, b) },
            |q, r| unsafe { floats_avx512::four::<L1, 16>(q, r) },
        ),
    ],
    halves: [
        SumKernel::new(
            |a, b| unsafe { floats_avx512::one::<DOT, 8>(a, b) },
            |q, r| unsafe { floats_avx512::four::<DOT, 8>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { floats_avx512::one::<COSINE, 8>(a, b) },
            |q, r| unsafe { floats_avx512::four::<COSINE, 8>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { floats_avx512::one::<L2, 8>(a, b) },
            |q, r| unsafe { floats_avx512::four::<L2, 8>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { floats_avx512::one::<L1, 8>(a, b) },
            |q, r| unsafe { floats_avx512::four::<L1, 8>(q, r) },
        ),
    ],
    bytes: [
        SumKernel::new(
            |a, b| unsafe { bytes::one32::<DOT>(a, b) },
            |q, r| unsafe { bytes::four32::<DOT>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { bytes::one32::<COSINE>(a, b) },
            |q, r| unsafe { bytes::four32::<COSINE>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { bytes::one32::<L2>(a, b) },
            |q, r| unsafe { bytes::four32::<L2>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { bytes::one32::<L1>(a, b) },
            |q, r| unsafe { bytes::four32::<L1>(q, r) },
        ),
    ],
    bits: SumKernel::new(|a, b| unsafe { bits::one(a, b) }, |q, r| unsafe { bits::four(q, r) }),
};

static AVX2: KernelSet = KernelSet {
    name: "avx2",
    // SAFETY (all): `families` returns this family only if AVX2, FMA, F16C and POPCNT were detected.
    floats: [
        SumKernel::new(
            |a, b| unsafe { floats_avx2::one::<DOT, 8>(a, b) },
            |q, r| unsafe { floats_avx2::four::<DOT, 8>(q, r) },
        ),
        SumKernel::single(|a, b| unsafe { floats_avx2::one::<COSINE, 8>(a, b) }),
        SumKernel::new(
            |a, b| unsafe { floats_avx2::one::<L2, 8>(a, b) },
            |q, r| unsafe { floats_avx2::four::<L2, 8>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { floats_avx2::one::<L1, 8>(a, b) },
            |q, r| unsafe { floats_avx2::four::<L1, 8>(q, r) },
        ),
    ],
    halves: [
        SumKernel::new(
            |a, b| unsafe { floats_avx2::one::<DOT, 4>(a, b) },
            |q, r| unsafe { floats_avx2::four::<DOT, 4>(q, r) },
        ),
        SumKernel::single(|a, b| unsafe { floats_avx2::one::<COSINE, 4>(a, b) }),
        SumKernel::new(
            |a, b| unsafe { floats_avx2::one::<L2, 4>(a, b) },
            |q, r| unsafe { floats_avx2::four::<L2, 4>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { floats_avx2::one::<L1, 4>(a, b) },
            |q, r| unsafe { floats_avx2::four::<L1, 4>(q, r) },
        ),
    ],
    bytes: [
        SumKernel::new(
            |a, b| unsafe { bytes::one16::<DOT>(a, b) },
            |q, r| unsafe { bytes::four16::<DOT>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { bytes::one16::<COSINE>(a, b) },
            |q, r| unsafe { bytes::four16::<COSINE>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { bytes::one16::<L2>(a, b) },
            |q, r| unsafe { bytes::four16::<L2>(q, r) },
        ),
        SumKernel::new(
            |a, b| unsafe { bytes::one16::<L1>(a, b) },
            |q, r| unsafe { bytes::four16::<L1>(q, r) },
        ),
    ],
    bits: SumKernel::new(|a, b| unsafe { bits::one(a, b) }, |q, r| unsafe { bits::four(q, r) }),
};

/// Returns the families that this processor supports, best first.
pub(super) fn families() -> impl Iterator<Item = &'static KernelSet> {
    let avx2 = is_x86_feature_detected!("avx2")
        && is_x86_feature_detected!("popcnt")
        && is_x86_feature_detected!("fma")
        && is_x86_feature_detected!("f16c");
    let avx512 = avx2 && is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512bw");
    [avx512.then_some(&AVX512), avx2.then_some(&AVX2)].into_iter().flatten()
}
