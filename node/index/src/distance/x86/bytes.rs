//! Sums over packed signed bytes, and their cosine, which needs three sums.

use std::arch::x86_64::*;

use bytemuck::cast_slice;

use super::super::scalar::byte_sums;
use super::super::{COSINE, DOT, L2, finish_bytes, truncate_to_shortest};

/// Widens 16 bytes to 16-bit integers.
#[inline]
#[target_feature(enable = "avx2")]
fn shorts16(bytes: &[i8; 16]) -> __m256i {
    // SAFETY: the array is 16 readable bytes and the load needs no alignment.
    _mm256_cvtepi8_epi16(unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) })
}

/// Widens 32 bytes to 16-bit integers.
#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn shorts32(bytes: &[i8; 32]) -> __m512i {
    // SAFETY: the array is 32 readable bytes and the load needs no alignment.
    _mm512_cvtepi8_epi16(unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) })
}

/// Returns the terms of 16 pairs of values, added in twos.
#[inline]
#[target_feature(enable = "avx2")]
fn pairs16<const OP: u8>(x: __m256i, y: __m256i) -> __m256i {
    match OP {
        DOT | COSINE => _mm256_madd_epi16(x, y),
        L2 => {
            let difference = _mm256_sub_epi16(x, y);
            _mm256_madd_epi16(difference, difference)
        }
        _ => _mm256_madd_epi16(_mm256_abs_epi16(_mm256_sub_epi16(x, y)), _mm256_set1_epi16(1)),
    }
}

/// [`pairs16`] for 32 pairs.
#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn pairs32<const OP: u8>(x: __m512i, y: __m512i) -> __m512i {
    match OP {
        DOT | COSINE => _mm512_madd_epi16(x, y),
        L2 => {
            let difference = _mm512_sub_epi16(x, y);
            _mm512_madd_epi16(difference, difference)
        }
        _ => _mm512_madd_epi16(_mm512_abs_epi16(_mm512_sub_epi16(x, y)), _mm512_set1_epi16(1)),
    }
}

/// Adds the upper half of the sums to the lower half.
#[inline]
#[target_feature(enable = "avx512f")]
fn halve(sums: __m512i) -> __m256i {
    _mm256_add_epi32(_mm512_castsi512_si256(sums), _mm512_extracti64x4_epi64::<1>(sums))
}

/// Returns the total of each of four registers.
#[inline]
#[target_feature(enable = "avx2")]
fn totals(a: __m256i, b: __m256i, c: __m256i, d: __m256i) -> [i32; 4] {
    let both = _mm256_hadd_epi32(_mm256_hadd_epi32(a, b), _mm256_hadd_epi32(c, d));
    let both = _mm_add_epi32(_mm256_castsi256_si128(both), _mm256_extracti128_si256::<1>(both));
    let mut totals = [0; 4];
    // SAFETY: the array is 16 writable bytes and the store needs no alignment.
    unsafe { _mm_storeu_si128(totals.as_mut_ptr().cast(), both) };
    totals
}

/// Adds the remaining values at the end of the rows, and converts the sums to results. For each row, the sums
/// are: the terms, the squares of the query, and the squares of the row.
#[inline(always)]
fn finish_rows<const OP: u8, const N: usize>(
    [mut sums, mut query_squares, mut squares]: [[i32; 4]; 3],
    query: &[i8],
    rows: [&[i8]; N],
) -> [f32; N] {
    if !query.is_empty() {
        for i in 0..N {
            let rest = byte_sums::<OP>(query, rows[i]);
            sums[i] = sums[i].wrapping_add(rest[0]);
            query_squares[i] = query_squares[i].wrapping_add(rest[1]);
            squares[i] = squares[i].wrapping_add(rest[2]);
        }
    }
    let mut finished = [0.0; N];
    for i in 0..N {
        finished[i] = finish_bytes::<OP>([sums[i], query_squares[i], squares[i]]);
    }
    finished
}

#[target_feature(enable = "avx2")]
pub(super) fn one16<const OP: u8>(a: &[f32], b: &[f32]) -> f32 {
    let (a, [b]) = truncate_to_shortest(a, &[b]);
    let a = cast_slice::<_, i8>(a).as_chunks::<16>();
    let b = cast_slice::<_, i8>(b).as_chunks::<16>();
    let mut sum = _mm256_setzero_si256();
    let mut query_squares = _mm256_setzero_si256();
    let mut square = _mm256_setzero_si256();
    for (x, y) in a.0.iter().zip(b.0) {
        let x = shorts16(x);
        let y = shorts16(y);
        sum = _mm256_add_epi32(sum, pairs16::<OP>(x, y));
        if OP == COSINE {
            query_squares = _mm256_add_epi32(query_squares, pairs16::<DOT>(x, x));
            square = _mm256_add_epi32(square, pairs16::<DOT>(y, y));
        }
    }
    let [sum, query_squares, square, _] = totals(sum, query_squares, square, sum);
    let [total] = finish_rows::<OP, 1>([[sum; 4], [query_squares; 4], [square; 4]], a.1, [b.1]);
    total
}

/// [`one16`] for four rows. It widens the query once and adds up the totals in parallel.
#[target_feature(enable = "avx2")]
pub(super) fn four16<const OP: u8>(query: &[f32], rows: &[&[f32]; 4]) -> [f32; 4] {
    let (query, [a, b, c, d]) = truncate_to_shortest(query, rows);
    let (query, query_rest) = cast_slice::<_, i8>(query).as_chunks::<16>();
    let (a, a_rest) = cast_slice::<_, i8>(a).as_chunks::<16>();
    let (b, b_rest) = cast_slice::<_, i8>(b).as_chunks::<16>();
    let (c, c_rest) = cast_slice::<_, i8>(c).as_chunks::<16>();
    let (d, d_rest) = cast_slice::<_, i8>(d).as_chunks::<16>();
    let mut sums = [_mm256_setzero_si256(); 4];
    let mut squares = [_mm256_setzero_si256(); 4];
    let mut query_squares = _mm256_setzero_si256();
    for ((((query, a), b), c), d) in query.iter().zip(a).zip(b).zip(c).zip(d) {
        let x = shorts16(query);
        if OP == COSINE {
            query_squares = _mm256_add_epi32(query_squares, pairs16::<DOT>(x, x));
        }
        for (i, row) in [a, b, c, d].into_iter().enumerate() {
            let y = shorts16(row);
            sums[i] = _mm256_add_epi32(sums[i], pairs16::<OP>(x, y));
            if OP == COSINE {
                squares[i] = _mm256_add_epi32(squares[i], pairs16::<DOT>(y, y));
            }
        }
    }
    let sums = totals(sums[0], sums[1], sums[2], sums[3]);
    let squares = totals(squares[0], squares[1], squares[2], squares[3]);
    let query_squares = totals(query_squares, query_squares, query_squares, query_squares);
    finish_rows::<OP, 4>([sums, query_squares, squares], query_rest, [a_rest, b_rest, c_rest, d_rest])
}

/// [`one16`] for 32 values at a time.
#[target_feature(enable = "avx512f,avx512bw")]
pub(super) fn one32<const OP: u8>(a: &[f32], b: &[f32]) -> f32 {
    let (a, [b]) = truncate_to_shortest(a, &[b]);
    let a = cast_slice::<_, i8>(a).as_chunks::<32>();
    let b = cast_slice::<_, i8>(b).as_chunks::<32>();
    let mut sum = _mm512_setzero_si512();
    let mut query_squares = _mm512_setzero_si512();
    let mut square = _mm512_setzero_si512();
    for (x, y) in a.0.iter().zip(b.0) {
        let x = shorts32(x);
        let y = shorts32(y);
        sum = _mm512_add_epi32(sum, pairs32::<OP>(x, y));
        if OP == COSINE {
            query_squares = _mm512_add_epi32(query_squares, pairs32::<DOT>(x, x));
            square = _mm512_add_epi32(square, pairs32::<DOT>(y, y));
        }
    }
    let [sum, query_squares, square, _] = totals(halve(sum), halve(query_squares), halve(square), halve(sum));
    let [total] = finish_rows::<OP, 1>([[sum; 4], [query_squares; 4], [square; 4]], a.1, [b.1]);
    total
}

/// [`four16`] for 32 values at a time.
#[target_feature(enable = "avx512f,avx512bw")]
pub(super) fn four32<const OP: u8>(query: &[f32], rows: &[&[f32]; 4]) -> [f32; 4] {
    let (query, [a, b, c, d]) = truncate_to_shortest(query, rows);
    let (query, query_rest) = cast_slice::<_, i8>(query).as_chunks::<32>();
    let (a, a_rest) = cast_slice::<_, i8>(a).as_chunks::<32>();
    let (b, b_rest) = cast_slice::<_, i8>(b).as_chunks::<32>();
    let (c, c_rest) = cast_slice::<_, i8>(c).as_chunks::<32>();
    let (d, d_rest) = cast_slice::<_, i8>(d).as_chunks::<32>();
    let mut sums = [_mm512_setzero_si512(); 4];
    let mut squares = [_mm512_setzero_si512(); 4];
    let mut query_squares = _mm512_setzero_si512();
    for ((((query, a), b), c), d) in query.iter().zip(a).zip(b).zip(c).zip(d) {
        let x = shorts32(query);
        if OP == COSINE {
            query_squares = _mm512_add_epi32(query_squares, pairs32::<DOT>(x, x));
        }
        for (i, row) in [a, b, c, d].into_iter().enumerate() {
            let y = shorts32(row);
            sums[i] = _mm512_add_epi32(sums[i], pairs32::<OP>(x, y));
            if OP == COSINE {
                squares[i] = _mm512_add_epi32(squares[i], pairs32::<DOT>(y, y));
            }
        }
    }
    let sums = totals(halve(sums[0]), halve(sums[1]), halve(sums[2]), halve(sums[3]));
    let squares = totals(halve(squares[0]), halve(squares[1]), halve(squares[2]), halve(squares[3]));
    let query_squares = halve(query_squares);
    finish_rows::<OP, 4>(
        [sums, totals(query_squares, query_squares, query_squares, query_squares), squares],
        query_rest,
        [a_rest, b_rest, c_rest, d_rest],
    )
}
