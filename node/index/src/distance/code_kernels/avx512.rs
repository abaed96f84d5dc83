//! Kernels for quantized codes on x86-64 with AVX-512. They are twice as wide as those for AVX2, multiply
//! bytes with one instruction (VNNI), count set bits with another (VPOPCNTDQ), and load the ends of rows with
//! masks.

use std::arch::x86_64::*;

use super::super::truncate_to_shortest;
use super::{
    BoundCondition, EstimateTerms, NibblePair, PLANES, SLOTS, SketchBlock, SketchEstimates, SketchTable,
};

/// Loads up to 64 bytes and pads them with zeros.
#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn load(values: &[i8]) -> __m512i {
    match values.first_chunk::<64>() {
        // SAFETY: the array is 64 readable bytes and the load needs no alignment.
        Some(values) => unsafe { _mm512_loadu_si512(values.as_ptr().cast()) },
        None => {
            let mask = (1u64 << values.len()) - 1;
            // SAFETY: the mask excludes all bytes after the slice, which is shorter than 64 bytes.
            unsafe { _mm512_maskz_loadu_epi8(mask, values.as_ptr()) }
        }
    }
}

/// Offset that makes the bytes of a row unsigned.
const UNSIGNED_OFFSET: i32 = 128;

/// Adds the products of 64 pairs. The instruction multiplies unsigned with signed bytes, so this adds 128 to
/// each byte of the row. The caller subtracts the excess, 128 times the sum of the query's bytes. Sums may
/// wrap; the final result is correct if it fits.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn step(sum: __m512i, query: __m512i, row: __m512i) -> __m512i {
    let raised = _mm512_xor_si512(row, _mm512_set1_epi8(-128));
    _mm512_dpbusd_epi32(sum, raised, query)
}

/// Adds the bytes of the query.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn add_up(sum: __m512i, query: __m512i) -> __m512i {
    _mm512_dpbusd_epi32(sum, _mm512_set1_epi8(1), query)
}

/// Reduces 16 sums to four.
#[inline]
#[target_feature(enable = "avx512f")]
fn fold(sums: __m512i) -> __m128i {
    let eight = _mm256_add_epi32(_mm512_castsi512_si256(sums), _mm512_extracti64x4_epi64::<1>(sums));
    _mm_add_epi32(_mm256_castsi256_si128(eight), _mm256_extracti128_si256::<1>(eight))
}

#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
pub(super) fn bytes(query: &[i8], row: &[i8]) -> i32 {
    let len = query.len().min(row.len());
    let mut sum = _mm512_setzero_si512();
    let mut all = _mm512_setzero_si512();
    for (query, row) in query[..len].chunks(64).zip(row[..len].chunks(64)) {
        let query = load(query);
        sum = step(sum, query, load(row));
        all = add_up(all, query);
    }
    let excess = _mm512_mullo_epi32(all, _mm512_set1_epi32(UNSIGNED_OFFSET));
    _mm512_reduce_add_epi32(_mm512_sub_epi32(sum, excess))
}

#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
pub(super) fn bytes_four(query: &[i8], rows: &[&[i8]; 4]) -> [i32; 4] {
    // Do not pass closures with vector registers to library functions such as `map`: those are compiled
    // without AVX-512, so they cannot inline the closure.
    let (query, [a, b, c, d]) = truncate_to_shortest(query, rows);
    let (query, rest) = query.as_chunks::<64>();
    let a = a.as_chunks::<64>();
    let b = b.as_chunks::<64>();
    let c = c.as_chunks::<64>();
    let d = d.as_chunks::<64>();
    let mut sums = [_mm512_setzero_si512(); 4];
    let mut all = _mm512_setzero_si512();
    for ((((query, a), b), c), d) in query.iter().zip(a.0).zip(b.0).zip(c.0).zip(d.0) {
        let query = load(query);
        all = add_up(all, query);
        for (sum, row) in sums.iter_mut().zip([a, b, c, d]) {
            *sum = step(*sum, query, load(row));
        }
    }
    if !rest.is_empty() {
        let query = load(rest);
        all = add_up(all, query);
        for (sum, row) in sums.iter_mut().zip([a.1, b.1, c.1, d.1]) {
            *sum = step(*sum, query, load(row));
        }
    }
    // Transposes, so that the totals of the four rows are added in parallel.
    let [a, b, c, d] = sums;
    let ab = _mm_hadd_epi32(fold(a), fold(b));
    let cd = _mm_hadd_epi32(fold(c), fold(d));
    let all = fold(all);
    let all = _mm_hadd_epi32(all, all);
    let excess = _mm_mullo_epi32(_mm_hadd_epi32(all, all), _mm_set1_epi32(UNSIGNED_OFFSET));
    let totals = _mm_sub_epi32(_mm_hadd_epi32(ab, cd), excess);
    let mut four = [0; 4];
    // SAFETY: the array is 16 writable bytes and the store needs no alignment.
    unsafe { _mm_storeu_si128(four.as_mut_ptr().cast(), totals) };
    four
}

#[target_feature(enable = "avx2,avx512f,avx512vpopcntdq")]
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

/// Returns the weighted bit count of the query's planes and a sketch, two words at a time.
#[inline]
#[target_feature(enable = "avx512f,avx512vpopcntdq")]
fn planes_sum(planes: &[[u64; PLANES]], bits: &[u8]) -> u32 {
    let spread = _mm512_setr_epi64(0, 0, 0, 0, 1, 1, 1, 1);
    let mut counts = _mm512_setzero_si512();
    let (pairs, last) = planes.as_chunks::<2>();
    let (words, last_word) = bits.as_chunks::<16>();
    for (planes, words) in pairs.iter().zip(words) {
        // SAFETY: the arrays are 64 and 16 readable bytes and the loads need no alignment.
        let (planes, words) =
            unsafe { (_mm512_loadu_si512(planes.as_ptr().cast()), _mm_loadu_si128(words.as_ptr().cast())) };
        let words = _mm512_permutexvar_epi64(spread, _mm512_castsi128_si512(words));
        counts = _mm512_add_epi64(counts, _mm512_popcnt_epi64(_mm512_and_si512(planes, words)));
    }
    if let ([planes], Some(word)) = (last, last_word.first_chunk::<8>()) {
        // SAFETY: the array is 32 readable bytes and the load needs no alignment.
        let planes = unsafe { _mm256_loadu_si256(planes.as_ptr().cast()) };
        let both = _mm256_and_si256(planes, _mm256_set1_epi64x(i64::from_le_bytes(*word)));
        counts = _mm512_add_epi64(counts, _mm512_popcnt_epi64(_mm512_zextsi256_si512(both)));
    }
    let weighted = _mm512_sllv_epi64(counts, _mm512_setr_epi64(0, 1, 2, 3, 0, 1, 2, 3));
    _mm512_reduce_add_epi64(weighted) as u32
}

const HALF: usize = SLOTS / 2;

/// Returns the mask of 16 rows that satisfy the condition of [`BoundCondition`]. The order of operations is
/// the same in every family.
#[inline]
#[target_feature(enable = "avx512f")]
fn half_within_bound(sums: __m256i, half: usize, block: &SketchBlock<'_>, condition: &BoundCondition) -> u16 {
    let links = if half == 0 { &block.links[..HALF] } else { &block.links[HALF..] };
    // SAFETY: both parts are 16 readable integers and the load needs no alignment.
    let links = unsafe { _mm512_loadu_si512(links.as_ptr().cast()) };
    let sums = _mm512_cvtepi32_ps(_mm512_cvtepu16_epi32(sums));
    let signed =
        _mm512_add_ps(_mm512_mul_ps(_mm512_set1_ps(condition.step), sums), _mm512_set1_ps(condition.lowest));
    let distances =
        _mm512_add_ps(load_half(block.add, half), _mm512_mul_ps(load_half(block.scale, half), signed));
    let errors = _mm512_mul_ps(_mm512_set1_ps(condition.doubt), load_half(block.error, half));
    let lower_bounds = _mm512_add_ps(distances, errors);
    let within = _mm512_cmp_ps_mask::<_CMP_LE_OQ>(lower_bounds, _mm512_set1_ps(condition.bound));
    let is_nan = _mm512_cmp_ps_mask::<_CMP_UNORD_Q>(lower_bounds, lower_bounds);
    (within | is_nan) & _mm512_cmpneq_epi32_mask(links, _mm512_set1_epi32(-1))
}

#[inline]
#[target_feature(enable = "avx512f")]
fn load_half(all: &[f32; SLOTS], half: usize) -> __m512 {
    let [first, second] = [&all[..HALF], &all[HALF..]];
    let part = if half == 0 { first } else { second };
    // SAFETY: both parts are 16 readable floats and the load needs no alignment.
    unsafe { _mm512_loadu_ps(part.as_ptr()) }
}

#[target_feature(enable = "avx512f,avx512bw,avx512vl")]
pub(super) fn rows_within_bound(
    counts: &[NibblePair],
    block: &SketchBlock<'_>,
    condition: &BoundCondition,
) -> u32 {
    let [first, second] = sums(counts, block.sketches);
    let first = half_within_bound(first, 0, block, condition);
    let second = half_within_bound(second, 1, block, condition);
    u32::from(second) << 16 | u32::from(first)
}

/// Loads a pair and pads it with zeros.
#[inline]
#[target_feature(enable = "avx512f")]
fn load_pair(pair: &NibblePair) -> __m512i {
    // SAFETY: the array is 32 readable bytes and the load needs no alignment.
    _mm512_zextsi256_si512(unsafe { _mm256_loadu_si256(pair.as_ptr().cast()) })
}

#[inline]
#[target_feature(enable = "avx512f")]
fn load_pairs(pairs: &[NibblePair; 2]) -> __m512i {
    // SAFETY: the array is 64 readable bytes and the load needs no alignment.
    unsafe { _mm512_loadu_si512(pairs.as_ptr().cast()) }
}

/// Returns the sums of the first 16 sketches and of the other 16. It adds bytes in 16-bit lanes: each lane
/// also contains its odd byte times 256, so the odd bytes are summed separately and subtracted at the end.
/// The four quarters of a register contain the groups of two pairs.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vl")]
fn sums(counts: &[NibblePair], sketches: &[NibblePair]) -> [__m256i; 2] {
    let low_half = _mm512_set1_epi8(15);
    let mut low = _mm512_setzero_si512();
    let mut low_odd = _mm512_setzero_si512();
    let mut high = low;
    let mut high_odd = low;
    let mut add = |counts: __m512i, pairs: __m512i| {
        let first = _mm512_shuffle_epi8(counts, _mm512_and_si512(pairs, low_half));
        let second = _mm512_shuffle_epi8(counts, _mm512_and_si512(_mm512_srli_epi16::<4>(pairs), low_half));
        low = _mm512_add_epi16(low, first);
        low_odd = _mm512_add_epi16(low_odd, _mm512_srli_epi16::<8>(first));
        high = _mm512_add_epi16(high, second);
        high_odd = _mm512_add_epi16(high_odd, _mm512_srli_epi16::<8>(second));
    };
    let len = counts.len().min(sketches.len());
    let (counts, last) = counts[..len].as_chunks::<2>();
    let (sketches, last_sketches) = sketches[..len].as_chunks::<2>();
    for (counts, pairs) in counts.iter().zip(sketches) {
        add(load_pairs(counts), load_pairs(pairs));
    }
    if let ([counts], [pair]) = (last, last_sketches) {
        add(load_pair(counts), load_pair(pair));
    }
    [sums_of_both(low, low_odd), sums_of_both(high, high_odd)]
}

/// Combines the sums of even and odd bytes, and adds up the four quarters.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vl")]
fn sums_of_both(all: __m512i, odd: __m512i) -> __m256i {
    let even = _mm512_sub_epi16(all, _mm512_slli_epi16::<8>(odd));
    let even = add_quarters(even);
    let odd = add_quarters(odd);
    _mm256_set_m128i(_mm_unpackhi_epi16(even, odd), _mm_unpacklo_epi16(even, odd))
}

#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vl")]
fn add_quarters(sums: __m512i) -> __m128i {
    let two = _mm256_add_epi16(_mm512_castsi512_si256(sums), _mm512_extracti64x4_epi64::<1>(sums));
    _mm_add_epi16(_mm256_castsi256_si128(two), _mm256_extracti128_si256::<1>(two))
}

/// Returns the sums as one array.
#[target_feature(enable = "avx512f,avx512bw,avx512vl")]
pub(super) fn sketches(counts: &[NibblePair], sketches: &[NibblePair]) -> [u16; SLOTS] {
    let mut all = [0; SLOTS];
    for (part, sums) in all.as_chunks_mut::<{ SLOTS / 2 }>().0.iter_mut().zip(sums(counts, sketches)) {
        // SAFETY: the part is 32 writable bytes and the store needs no alignment.
        unsafe { _mm256_storeu_si256(part.as_mut_ptr().cast(), sums) };
    }
    all
}
