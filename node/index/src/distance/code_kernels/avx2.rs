//! Kernels for quantized codes on x86-64 with AVX2.

use std::arch::x86_64::*;

use super::super::truncate_to_shortest;
use super::{
    BoundCondition, EstimateTerms, NibblePair, PLANES, SLOTS, SketchBlock, SketchEstimates, SketchTable,
    bytes_scalar,
};

#[inline]
#[target_feature(enable = "avx2")]
fn load(values: &[i8; 32]) -> __m256i {
    // SAFETY: the array is 32 readable bytes and the load needs no alignment.
    unsafe { _mm256_loadu_si256(values.as_ptr().cast()) }
}

/// Adds the products of 32 pairs. The instruction multiplies unsigned with signed bytes, so this passes the
/// magnitudes of the query and moves its signs to the row. Two products add up to at most 2 x 127 x 127,
/// which fits into 16 bits.
#[inline]
#[target_feature(enable = "avx2")]
fn step(sum: __m256i, magnitude: __m256i, query: __m256i, row: __m256i) -> __m256i {
    let pairs = _mm256_maddubs_epi16(magnitude, _mm256_sign_epi8(row, query));
    _mm256_add_epi32(sum, _mm256_madd_epi16(pairs, _mm256_set1_epi16(1)))
}

#[inline]
#[target_feature(enable = "avx2")]
fn total(sum: __m256i) -> i32 {
    let four = _mm_add_epi32(_mm256_castsi256_si128(sum), _mm256_extracti128_si256::<1>(sum));
    let two = _mm_add_epi32(four, _mm_shuffle_epi32::<0b01_00_11_10>(four));
    _mm_cvtsi128_si32(_mm_add_epi32(two, _mm_shuffle_epi32::<0b10_11_00_01>(two)))
}

#[target_feature(enable = "avx2")]
pub(super) fn bytes(query: &[i8], row: &[i8]) -> i32 {
    let len = query.len().min(row.len());
    let (query, query_rest) = query[..len].as_chunks::<32>();
    let (row, row_rest) = row[..len].as_chunks::<32>();
    let mut sum = _mm256_setzero_si256();
    for (q, row) in query.iter().zip(row) {
        let q = load(q);
        sum = step(sum, _mm256_abs_epi8(q), q, load(row));
    }
    total(sum) + bytes_scalar(query_rest, row_rest)
}

#[target_feature(enable = "avx2")]
pub(super) fn bytes_four(query: &[i8], rows: &[&[i8]; 4]) -> [i32; 4] {
    let (query, [a, b, c, d]) = truncate_to_shortest(query, rows);
    let (query, query_rest) = query.as_chunks::<32>();
    let a = a.as_chunks::<32>();
    let b = b.as_chunks::<32>();
    let c = c.as_chunks::<32>();
    let d = d.as_chunks::<32>();
    let mut sums = [_mm256_setzero_si256(); 4];
    for ((((q, a), b), c), d) in query.iter().zip(a.0).zip(b.0).zip(c.0).zip(d.0) {
        let q = load(q);
        let magnitude = _mm256_abs_epi8(q);
        for (sum, row) in sums.iter_mut().zip([a, b, c, d]) {
            *sum = step(*sum, magnitude, q, load(row));
        }
    }
    let pairs = [_mm256_hadd_epi32(sums[0], sums[1]), _mm256_hadd_epi32(sums[2], sums[3])];
    let both = _mm256_hadd_epi32(pairs[0], pairs[1]);
    let mut totals: [i32; 4] =
        bytemuck::cast(_mm_add_epi32(_mm256_castsi256_si128(both), _mm256_extracti128_si256::<1>(both)));
    // Stored codes have no rest, because they are padded.
    if !query_rest.is_empty() {
        for (total, rest) in totals.iter_mut().zip([a.1, b.1, c.1, d.1]) {
            *total += bytes_scalar(query_rest, rest);
        }
    }
    totals
}

#[inline]
#[target_feature(enable = "avx2")]
fn load_pair(pair: &NibblePair) -> __m256i {
    // SAFETY: the array is 32 readable bytes and the load needs no alignment.
    unsafe { _mm256_loadu_si256(pair.as_ptr().cast()) }
}

#[target_feature(enable = "avx2")]
pub(super) fn planes(
    planes: &[[u64; PLANES]],
    sketches: &SketchTable<'_>,
    terms: &EstimateTerms,
    rows: &[u32],
    estimates: &mut SketchEstimates,
) {
    // Constant lengths for 384 and 768 dims, so that the compiler unrolls the loops.
    match planes.as_chunks::<6>() {
        ([six], []) => {
            super::estimate_rows(48, sketches, terms, rows, estimates, |bits| planes_sum(six, bits))
        }
        ([six, other], []) => {
            super::estimate_rows(96, sketches, terms, rows, estimates, |bits| {
                match bits.split_at_checked(48) {
                    Some((bits, rest)) => planes_sum(six, bits) + planes_sum(other, rest),
                    None => 0,
                }
            });
        }
        _ => super::estimate_rows(planes.len() * 8, sketches, terms, rows, estimates, |bits| {
            planes_sum(planes, bits)
        }),
    }
}

/// Number of words whose bit counts (up to 8 per byte) fit into a byte.
const WORDS: usize = 31;

/// Returns the weighted bit count of the query's planes and a sketch. It processes the four planes of a word
/// at once and counts the bits of each half byte with a lookup table.
#[inline]
#[target_feature(enable = "avx2")]
fn planes_sum(planes: &[[u64; PLANES]], bits: &[u8]) -> u32 {
    let table = _mm256_setr_epi8(
        0, 1, 1, 2, 1, 2, 2, 3, 1, 2, 2, 3, 2, 3, 3, 4, 0, 1, 1, 2, 1, 2, 2, 3, 1, 2, 2, 3, 2, 3, 3, 4,
    );
    let low_half = _mm256_set1_epi8(15);
    let mut sums = _mm256_setzero_si256();
    for (planes, words) in planes.chunks(WORDS).zip(bits.as_chunks::<8>().0.chunks(WORDS)) {
        let mut counts = _mm256_setzero_si256();
        for (planes, word) in planes.iter().zip(words) {
            // SAFETY: the array is 32 readable bytes and the load needs no alignment.
            let planes = unsafe { _mm256_loadu_si256(planes.as_ptr().cast()) };
            let both = _mm256_and_si256(planes, _mm256_set1_epi64x(i64::from_le_bytes(*word)));
            let low = _mm256_shuffle_epi8(table, _mm256_and_si256(both, low_half));
            let high = _mm256_and_si256(_mm256_srli_epi16::<4>(both), low_half);
            counts = _mm256_add_epi8(counts, _mm256_add_epi8(low, _mm256_shuffle_epi8(table, high)));
        }
        sums = _mm256_add_epi64(sums, _mm256_sad_epu8(counts, _mm256_setzero_si256()));
    }
    let weighted = _mm256_sllv_epi64(sums, _mm256_setr_epi64x(0, 1, 2, 3));
    let two = _mm_add_epi64(_mm256_castsi256_si128(weighted), _mm256_extracti128_si256::<1>(weighted));
    _mm_cvtsi128_si32(_mm_add_epi64(two, _mm_unpackhi_epi64(two, two))) as u32
}

#[target_feature(enable = "avx2")]
pub(super) fn rows_within_bound(
    counts: &[NibblePair],
    block: &SketchBlock<'_>,
    condition: &BoundCondition,
) -> u32 {
    super::rows_within_bound(&sketches(counts, block.sketches), block, condition)
}

/// Returns the sums of 32 sketches. It adds bytes in 16-bit lanes: each lane also contains its odd byte times
/// 256, so the odd bytes are summed separately and subtracted at the end. The two halves of a register
/// contain the two groups of a pair.
#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn sketches(counts: &[NibblePair], sketches: &[NibblePair]) -> [u16; SLOTS] {
    let low_half = _mm256_set1_epi8(15);
    let mut low = _mm256_setzero_si256();
    let mut low_odd = _mm256_setzero_si256();
    let mut high = low;
    let mut high_odd = low;
    let mut add = |counts, pair| {
        let counts = load_pair(counts);
        let pair = load_pair(pair);
        let first = _mm256_shuffle_epi8(counts, _mm256_and_si256(pair, low_half));
        let second = _mm256_shuffle_epi8(counts, _mm256_and_si256(_mm256_srli_epi16::<4>(pair), low_half));
        low = _mm256_add_epi16(low, first);
        low_odd = _mm256_add_epi16(low_odd, _mm256_srli_epi16::<8>(first));
        high = _mm256_add_epi16(high, second);
        high_odd = _mm256_add_epi16(high_odd, _mm256_srli_epi16::<8>(second));
    };
    // The compiler does not unroll this loop by itself.
    let len = counts.len().min(sketches.len());
    let (counts, last_counts) = counts[..len].as_chunks::<4>();
    let (sketches, last_sketches) = sketches[..len].as_chunks::<4>();
    for (counts, pairs) in counts.iter().zip(sketches) {
        (0..4).for_each(|i| add(&counts[i], &pairs[i]));
    }
    last_counts.iter().zip(last_sketches).for_each(|(counts, pair)| add(counts, pair));
    let mut sums = [0; SLOTS];
    for (all, odd, offset) in [(low, low_odd, 0), (high, high_odd, SLOTS / 2)] {
        let even = _mm256_sub_epi16(all, _mm256_slli_epi16::<8>(odd));
        let even = add_halves(even);
        let odd = add_halves(odd);
        for (part, offset) in
            [(_mm_unpacklo_epi16(even, odd), offset), (_mm_unpackhi_epi16(even, odd), offset + 8)]
        {
            // SAFETY: `offset` is at most 24, so 8 values of 16 bits fit after it.
            unsafe { _mm_storeu_si128(sums.as_mut_ptr().add(offset).cast(), part) };
        }
    }
    sums
}

#[inline]
#[target_feature(enable = "avx2")]
fn add_halves(both: __m256i) -> __m128i {
    _mm_add_epi16(_mm256_castsi256_si128(both), _mm256_extracti128_si256::<1>(both))
}
