//! Kernels for 64-bit ARM. NEON is part of the base instruction set, so its intrinsics are always safe to
//! call. The dot product instructions for bytes are optional, and are detected at run time.

pub(super) mod bytes;
mod floats;
pub(super) mod registers;

use std::arch::is_aarch64_feature_detected;

use super::{COSINE, DOT, KernelSet, L1, L2, SumKernel, finish_bytes};

static DOTPROD: KernelSet = KernelSet {
    name: "neon-dotprod",
    bytes: [dotprod::<DOT>(), dotprod::<COSINE>(), dotprod::<L2>(), dotprod::<L1>()],
    bits: dotprod::<{ bytes::HAMMING }>(),
    ..NEON
};

static NEON: KernelSet = KernelSet {
    name: "neon",
    floats: [float::<DOT, 4>(), float::<COSINE, 4>(), float::<L2, 4>(), float::<L1, 4>()],
    halves: [float::<DOT, 2>(), float::<COSINE, 2>(), float::<L2, 2>(), float::<L1, 2>()],
    bytes: [widening::<DOT>(), widening::<COSINE>(), widening::<L2>(), widening::<L1>()],
    bits: widening::<{ bytes::HAMMING }>(),
};

const fn float<const OP: u8, const BYTES: usize>() -> SumKernel {
    kernel::<OP>(|a, b| floats::sums::<OP, BYTES, 1>(a, &[b])[0], floats::sums::<OP, BYTES, 4>)
}

const fn widening<const OP: u8>() -> SumKernel {
    kernel::<OP>(
        |a, b| bytes::widening::<OP, _, _, _>(a, &[b], finish_bytes::<OP>)[0],
        |query, rows| bytes::widening::<OP, _, _, _>(query, rows, finish_bytes::<OP>),
    )
}

const fn dotprod<const OP: u8>() -> SumKernel {
    // SAFETY: `families` returns `DOTPROD` only if the dot product instructions were detected.
    kernel::<OP>(
        |a, b| unsafe { bytes::dotprod::<OP, _, _, _>(a, &[b], finish_bytes::<OP>)[0] },
        |query, rows| unsafe { bytes::dotprod::<OP, _, _, _>(query, rows, finish_bytes::<OP>) },
    )
}

const fn kernel<const OP: u8>(one: super::SumFn, four: super::SumFourFn) -> SumKernel {
    // The sums for the cosines of four rows do not fit into the registers.
    if OP == COSINE { SumKernel::single(one) } else { SumKernel::new(one, four) }
}

/// Returns the families that this processor supports, best first.
pub(super) fn families() -> impl Iterator<Item = &'static KernelSet> {
    is_aarch64_feature_detected!("dotprod").then_some(&DOTPROD).into_iter().chain([&NEON])
}
