//! Kernels for any processor. The tests use them as the reference for all others.

use bytemuck::cast_slice;

use super::{COSINE, DOT, KernelSet, L1, L2, SumKernel, finish_bytes, finish_floats};

pub(super) static FAMILY: KernelSet = KernelSet {
    name: "scalar",
    floats: [
        SumKernel::single(floats::<DOT>),
        SumKernel::single(floats::<COSINE>),
        SumKernel::single(floats::<L2>),
        SumKernel::single(floats::<L1>),
    ],
    halves: [
        SumKernel::single(halves::<DOT>),
        SumKernel::single(halves::<COSINE>),
        SumKernel::single(halves::<L2>),
        SumKernel::single(halves::<L1>),
    ],
    bytes: [
        SumKernel::single(bytes::<DOT>),
        SumKernel::single(bytes::<COSINE>),
        SumKernel::single(bytes::<L2>),
        SumKernel::single(bytes::<L1>),
    ],
    bits: SumKernel::single(bits),
};

/// Number of independent sums, so that the compiler can use the vector instructions of the baseline target.
const LANES: usize = 8;

/// Returns the terms that one pair of values adds to the sums.
#[inline]
fn terms<const OP: u8>(x: f32, y: f32) -> [f32; 3] {
    match OP {
        DOT => [x * y, 0.0, 0.0],
        COSINE => [x * y, x * x, y * y],
        L2 => [(x - y) * (x - y), 0.0, 0.0],
        _ => [(x - y).abs(), 0.0, 0.0],
    }
}

fn sums<const OP: u8, T: Copy>(a: &[T], b: &[T], widen: impl Fn(T) -> f32) -> f32 {
    let len = a.len().min(b.len());
    let (a, a_tail) = a[..len].as_chunks::<LANES>();
    let (b, b_tail) = b[..len].as_chunks::<LANES>();
    let mut sums = [[0.0; LANES]; 3];
    let mut add = |lane: usize, x: T, y: T| {
        let terms = terms::<OP>(widen(x), widen(y));
        sums[0][lane] += terms[0];
        if OP == COSINE {
            sums[1][lane] += terms[1];
            sums[2][lane] += terms[2];
        }
    };
    for (x, y) in a.iter().zip(b) {
        for lane in 0..LANES {
            add(lane, x[lane], y[lane]);
        }
    }
    a_tail.iter().zip(b_tail).enumerate().for_each(|(lane, (x, y))| add(lane, *x, *y));
    finish_floats::<OP>(sums.map(|lanes| lanes.iter().sum()))
}

fn floats<const OP: u8>(a: &[f32], b: &[f32]) -> f32 {
    sums::<OP, f32>(a, b, |x| x)
}

/// Converts a finite 16-bit float. Unlike the conversion of the `half` crate, it has no branches, so the
/// compiler vectorises it.
#[inline]
pub(super) fn from_half(half: u16) -> f32 {
    // The exponent bias is 15 in 16 bits and 127 in 32 bits: a factor of 2^112, which is exact for denormal
    // numbers too.
    let magnitude = f32::from_bits(u32::from(half & 0x7fff) << 13) * f32::from_bits(0x7780_0000);
    f32::from_bits(magnitude.to_bits() | u32::from(half & 0x8000) << 16)
}

/// Treats the words of both slices as 16-bit floats.
fn halves<const OP: u8>(a: &[f32], b: &[f32]) -> f32 {
    sums::<OP, u16>(cast_slice(a), cast_slice(b), from_half)
}

/// Treats the words of both slices as signed bytes.
fn bytes<const OP: u8>(a: &[f32], b: &[f32]) -> f32 {
    finish_bytes::<OP>(byte_sums::<OP>(cast_slice(a), cast_slice(b)))
}

/// Returns the sums for signed bytes. Sums of squares wrap; read them as unsigned.
pub(super) fn byte_sums<const OP: u8>(a: &[i8], b: &[i8]) -> [i32; 3] {
    let mut sums = [0_i32; 3];
    for (x, y) in a.iter().zip(b) {
        let x = i32::from(*x);
        let y = i32::from(*y);
        let terms = match OP {
            DOT => [x * y, 0, 0],
            COSINE => [x * y, x * x, y * y],
            L2 => [(x - y) * (x - y), 0, 0],
            _ => [(x - y).abs(), 0, 0],
        };
        for (sum, term) in sums.iter_mut().zip(terms) {
            *sum = sum.wrapping_add(term);
        }
    }
    sums
}

/// Counts the bits that differ, eight bytes at a time. Always inlined, so that callers with POPCNT compile to
/// that instruction.
#[inline(always)]
pub(super) fn bits(a: &[f32], b: &[f32]) -> f32 {
    let len = a.len().min(b.len());
    let (a, a_last) = a[..len].as_chunks::<2>();
    let (b, b_last) = b[..len].as_chunks::<2>();
    let differ: u32 = a.iter().zip(b).map(|(x, y)| (eight(x) ^ eight(y)).count_ones()).sum();
    let last = a_last.iter().zip(b_last).map(|(x, y)| (x.to_bits() ^ y.to_bits()).count_ones());
    (differ + last.sum::<u32>()) as f32
}

#[inline(always)]
pub(super) fn eight(words: &[f32; 2]) -> u64 {
    bytemuck::cast(*words)
}
