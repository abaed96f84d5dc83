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
    floats: [avx512::<DOT, 16>(), avx512::<COSINE, 16>(), avx512::<L2, 16>(), avx512::<L1, 16>()],
    halves: [avx512::<DOT, 8>(), avx512::<COSINE, 8>(), avx512::<L2, 8>(), avx512::<L1, 8>()],
    bytes: [avx512_bytes::<DOT>(), avx512_bytes::<COSINE>(), avx512_bytes::<L2>(), avx512_bytes::<L1>()],
    bits: BITS,
};

static AVX2: KernelSet = KernelSet {
    name: "avx2",
    floats: [avx2::<DOT, 8>(), avx2_cosine::<8>(), avx2::<L2, 8>(), avx2::<L1, 8>()],
    halves: [avx2::<DOT, 4>(), avx2_cosine::<4>(), avx2::<L2, 4>(), avx2::<L1, 4>()],
    bytes: [avx2_bytes::<DOT>(), avx2_bytes::<COSINE>(), avx2_bytes::<L2>(), avx2_bytes::<L1>()],
    bits: BITS,
};

// SAFETY: `families` returns a family only if POPCNT was detected.
const BITS: SumKernel = SumKernel::new(|a, b| unsafe { bits::one(a, b) }, |q, r| unsafe { bits::four(q, r) });

const fn avx512<const OP: u8, const WORDS: usize>() -> SumKernel {
    // SAFETY: `families` returns `AVX512` only if AVX-512F was detected.
    SumKernel::new(
        |a, b| unsafe { floats_avx512::one::<OP, WORDS>(a, b) },
        |q, r| unsafe { floats_avx512::four::<OP, WORDS>(q, r) },
    )
}

const fn avx512_bytes<const OP: u8>() -> SumKernel {
    // SAFETY: `families` returns `AVX512` only if AVX-512F and AVX-512BW were detected.
    SumKernel::new(|a, b| unsafe { bytes::one32::<OP>(a, b) }, |q, r| unsafe { bytes::four32::<OP>(q, r) })
}

const fn avx2<const OP: u8, const WORDS: usize>() -> SumKernel {
    // SAFETY: `families` returns `AVX2` only if AVX2, FMA and F16C were detected.
    SumKernel::new(
        |a, b| unsafe { floats_avx2::one::<OP, WORDS>(a, b) },
        |q, r| unsafe { floats_avx2::four::<OP, WORDS>(q, r) },
    )
}

const fn avx2_cosine<const WORDS: usize>() -> SumKernel {
    // SAFETY: `families` returns `AVX2` only if AVX2, FMA and F16C were detected.
    SumKernel::single(|a, b| unsafe { floats_avx2::one::<COSINE, WORDS>(a, b) })
}

const fn avx2_bytes<const OP: u8>() -> SumKernel {
    // SAFETY: `families` returns `AVX2` only if AVX2 was detected.
    SumKernel::new(|a, b| unsafe { bytes::one16::<OP>(a, b) }, |q, r| unsafe { bytes::four16::<OP>(q, r) })
}

/// Returns the families that this processor supports, best first.
pub(super) fn families() -> impl Iterator<Item = &'static KernelSet> {
    let avx2 = is_x86_feature_detected!("avx2")
        && is_x86_feature_detected!("popcnt")
        && is_x86_feature_detected!("fma")
        && is_x86_feature_detected!("f16c");
    let avx512 = avx2 && is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512bw");
    [avx512.then_some(&AVX512), avx2.then_some(&AVX2)].into_iter().flatten()
}
