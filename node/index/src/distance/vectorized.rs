//! Compiles ordinary loops for the widest instruction set of the processor.

/// Calls `work`, compiled for AVX-512 or AVX2 if the processor supports it. Only inlined code benefits, so
/// mark the closure and the functions that it calls with `#[inline(always)]`. The result is the same on every
/// processor, because the compiler neither reorders nor fuses operations on floats.
#[inline]
pub fn vectorized<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    match *x86::WIDEST {
        // SAFETY (both): `WIDEST` names an instruction set only if all its features were detected.
        x86::InstructionSet::Avx512 => return unsafe { x86::with_avx512(work) },
        x86::InstructionSet::Avx2 => return unsafe { x86::with_avx2(work) },
        x86::InstructionSet::Baseline => {}
    }
    work()
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::is_x86_feature_detected;
    use std::sync::LazyLock;

    #[derive(Clone, Copy)]
    pub(super) enum InstructionSet {
        Avx512,
        Avx2,
        Baseline,
    }

    pub(super) static WIDEST: LazyLock<InstructionSet> = LazyLock::new(|| {
        if !is_x86_feature_detected!("avx2") || !is_x86_feature_detected!("popcnt") {
            InstructionSet::Baseline
        } else if is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("avx512dq")
            && is_x86_feature_detected!("avx512vl")
        {
            InstructionSet::Avx512
        } else {
            InstructionSet::Avx2
        }
    });

    #[target_feature(enable = "avx2,popcnt,avx512f,avx512bw,avx512dq,avx512vl")]
    pub(super) fn with_avx512<R>(work: impl FnOnce() -> R) -> R {
        work()
    }

    #[target_feature(enable = "avx2,popcnt")]
    pub(super) fn with_avx2<R>(work: impl FnOnce() -> R) -> R {
        work()
    }
}
