//! Sums over floats with AVX2, eight values at a time. `WORDS` is the number of words that contain eight
//! values: 8, or 4 for 16-bit floats, which are widened on load.

use std::arch::x86_64::*;

use super::super::{COSINE, DOT, L1, L2, finish_floats, padded, truncate_to_shortest};

#[inline]
#[target_feature(enable = "avx2,f16c")]
fn load<const WORDS: usize>(values: &[f32; WORDS]) -> __m256 {
    const { assert!(WORDS == 8 || WORDS == 4) };
    // SAFETY: the array is 32 or 16 readable bytes, exactly the bytes that are read, and the loads need no
    // alignment.
    unsafe {
        match WORDS {
            8 => _mm256_loadu_ps(values.as_ptr()),
            _ => _mm256_cvtph_ps(_mm_loadu_si128(values.as_ptr().cast())),
        }
    }
}

/// Adds the products, squared differences or absolute differences of `x` and `y` to `sum`.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn step<const OP: u8>(sum: __m256, x: __m256, y: __m256) -> __m256 {
    match OP {
        L2 => {
            let difference = _mm256_sub_ps(x, y);
            _mm256_fmadd_ps(difference, difference, sum)
        }
        L1 => _mm256_add_ps(sum, _mm256_andnot_ps(_mm256_set1_ps(-0.0), _mm256_sub_ps(x, y))),
        _ => _mm256_fmadd_ps(x, y, sum),
    }
}

#[inline]
#[target_feature(enable = "avx2,fma")]
fn total(sums: __m256) -> f32 {
    let four = _mm_add_ps(_mm256_castps256_ps128(sums), _mm256_extractf128_ps::<1>(sums));
    let two = _mm_add_ps(four, _mm_movehl_ps(four, four));
    _mm_cvtss_f32(_mm_add_ss(two, _mm_movehdup_ps(two)))
}

#[target_feature(enable = "avx2,fma,f16c")]
pub(super) fn one<const OP: u8, const WORDS: usize>(a: &[f32], b: &[f32]) -> f32 {
    let (a, [b]) = truncate_to_shortest(a, &[b]);
    let (a, a_last) = a.as_chunks::<WORDS>();
    let (b, b_last) = b.as_chunks::<WORDS>();
    let (a, a_rest) = a.as_chunks::<4>();
    let (b, b_rest) = b.as_chunks::<4>();
    let mut sums = [[_mm256_setzero_ps(); 4]; 3];
    let mut add = |lane: usize, x: __m256, y: __m256| {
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
        totals[i] = total(_mm256_add_ps(_mm256_add_ps(a, b), _mm256_add_ps(c, d)));
    }
    finish_floats::<OP>(totals)
}

/// Not used for the cosine: its sums for four rows do not fit into the registers.
#[target_feature(enable = "avx2,fma,f16c")]
pub(super) fn four<const OP: u8, const WORDS: usize>(query: &[f32], rows: &[&[f32]; 4]) -> [f32; 4] {
    const { assert!(OP != COSINE) };
    let (query, [a, b, c, d]) = truncate_to_shortest(query, rows);
    let (query, query_last) = query.as_chunks::<WORDS>();
    let (a, a_last) = a.as_chunks::<WORDS>();
    let (b, b_last) = b.as_chunks::<WORDS>();
    let (c, c_last) = c.as_chunks::<WORDS>();
    let (d, d_last) = d.as_chunks::<WORDS>();
    let mut sums = [[_mm256_setzero_ps(); 2]; 4];
    let mut add = |lane: usize, query: &[f32; WORDS], rows: [&[f32; WORDS]; 4]| {
        let x = load(query);
        for i in 0..4 {
            sums[i][lane] = step::<OP>(sums[i][lane], x, load(rows[i]));
        }
    };
    let (query, query_rest) = query.as_chunks::<2>();
    let (a, a_rest) = a.as_chunks::<2>();
    let (b, b_rest) = b.as_chunks::<2>();
    let (c, c_rest) = c.as_chunks::<2>();
    let (d, d_rest) = d.as_chunks::<2>();
    for ((((query, a), b), c), d) in query.iter().zip(a).zip(b).zip(c).zip(d) {
        for lane in 0..2 {
            add(lane, &query[lane], [&a[lane], &b[lane], &c[lane], &d[lane]]);
        }
    }
    if let ([query], [a], [b], [c], [d]) = (query_rest, a_rest, b_rest, c_rest, d_rest) {
        add(0, query, [a, b, c, d]);
    }
    if !query_last.is_empty() {
        add(1, &padded(query_last), [&padded(a_last), &padded(b_last), &padded(c_last), &padded(d_last)]);
    }
    let mut totals = [0.0; 4];
    for i in 0..4 {
        totals[i] = total(_mm256_add_ps(sums[i][0], sums[i][1]));
    }
    totals
}
