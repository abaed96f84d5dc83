//! Sums over floats with AVX-512, 16 values at a time. `WORDS` is the number of words that contain 16 values:
//! 16, or 8 for 16-bit floats, which are widened on load.

use std::arch::x86_64::*;

use super::super::{COSINE, DOT, L1, L2, finish_floats, padded, truncate_to_shortest};

#[inline]
#[target_feature(enable = "avx512f")]
fn load<const WORDS: usize>(values: &[f32; WORDS]) -> __m512 {
    const { assert!(WORDS == 16 || WORDS == 8) };
    // SAFETY: the array is 64 or 32 readable bytes, exactly the bytes that are read, and the loads need no
    // alignment.
    unsafe {
        match WORDS {
            16 => _mm512_loadu_ps(values.as_ptr()),
            _ => _mm512_cvtph_ps(_mm256_loadu_si256(values.as_ptr().cast())),
        }
    }
}

/// Adds the products, squared differences or absolute differences of `x` and `y` to `sum`.
#[inline]
#[target_feature(enable = "avx512f")]
fn step<const OP: u8>(sum: __m512, x: __m512, y: __m512) -> __m512 {
    match OP {
        L2 => {
            let difference = _mm512_sub_ps(x, y);
            _mm512_fmadd_ps(difference, difference, sum)
        }
        L1 => _mm512_add_ps(sum, _mm512_abs_ps(_mm512_sub_ps(x, y))),
        _ => _mm512_fmadd_ps(x, y, sum),
    }
}

#[target_feature(enable = "avx512f")]
pub(super) fn one<const OP: u8, const WORDS: usize>(a: &[f32], b: &[f32]) -> f32 {
    let (a, [b]) = truncate_to_shortest(a, &[b]);
    let (a, a_last) = a.as_chunks::<WORDS>();
    let (b, b_last) = b.as_chunks::<WORDS>();
    let (a, a_rest) = a.as_chunks::<4>();
    let (b, b_rest) = b.as_chunks::<4>();
    let mut sums = [[_mm512_setzero_ps(); 4]; 3];
    let mut add = |lane: usize, x: __m512, y: __m512| {
        sums[0][lane] = step::<OP>(sums[0][lane], x, y);
        if OP == COSINE {
            sums[1][lane] = step::<DOT>(sums[1][lane], x, x);
            sums[2][lane] = step::<DOT>(sums[2][lane], y, y);
        }
    };
    for (x, y) in a.iter().zip(b) {
        for lane in 0..4 {
            add(lane, load(&x[lane]), load(&y[lane]));
        }
    }
    for (x, y) in a_rest.iter().zip(b_rest) {
        add(0, load(x), load(y));
    }
    if !a_last.is_empty() {
        add(1, load::<WORDS>(&padded(a_last)), load::<WORDS>(&padded(b_last)));
    }
    let mut totals = [0.0; 3];
    for i in 0..3 {
        let [a, b, c, d] = sums[i];
        totals[i] = _mm512_reduce_add_ps(_mm512_add_ps(_mm512_add_ps(a, b), _mm512_add_ps(c, d)));
    }
    finish_floats::<OP>(totals)
}

/// For the cosine, it sums the squares of the query only once.
#[target_feature(enable = "avx512f")]
pub(super) fn four<const OP: u8, const WORDS: usize>(query: &[f32], rows: &[&[f32]; 4]) -> [f32; 4] {
    let (query, [a, b, c, d]) = truncate_to_shortest(query, rows);
    let (query, query_last) = query.as_chunks::<WORDS>();
    let (a, a_last) = a.as_chunks::<WORDS>();
    let (b, b_last) = b.as_chunks::<WORDS>();
    let (c, c_last) = c.as_chunks::<WORDS>();
    let (d, d_last) = d.as_chunks::<WORDS>();
    let mut sums = [_mm512_setzero_ps(); 4];
    let mut squares = [_mm512_setzero_ps(); 4];
    let mut query_squares = _mm512_setzero_ps();
    let mut add = |query: &[f32; WORDS], rows: [&[f32; WORDS]; 4]| {
        let x = load(query);
        if OP == COSINE {
            query_squares = step::<DOT>(query_squares, x, x);
        }
        for i in 0..4 {
            let y = load(rows[i]);
            sums[i] = step::<OP>(sums[i], x, y);
            if OP == COSINE {
                squares[i] = step::<DOT>(squares[i], y, y);
            }
        }
    };
    for ((((query, a), b), c), d) in query.iter().zip(a).zip(b).zip(c).zip(d) {
        add(query, [a, b, c, d]);
    }
    if !query_last.is_empty() {
        add(&padded(query_last), [&padded(a_last), &padded(b_last), &padded(c_last), &padded(d_last)]);
    }
    let query_squares = if OP == COSINE { _mm512_reduce_add_ps(query_squares) } else { 0.0 };
    let mut totals = [0.0; 4];
    for i in 0..4 {
        let square = if OP == COSINE { _mm512_reduce_add_ps(squares[i]) } else { 0.0 };
        totals[i] = finish_floats::<OP>([_mm512_reduce_add_ps(sums[i]), query_squares, square]);
    }
    totals
}
