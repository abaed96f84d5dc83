//! Hamming distance: counts the bits that differ.

use super::super::{scalar, truncate_to_shortest};

/// Counts the differing bits of one row, eight bytes at a time.
#[target_feature(enable = "popcnt")]
pub(super) fn one(a: &[f32], b: &[f32]) -> f32 {
    scalar::bits(a, b)
}

/// Counts the differing bits of four rows, with an independent counter for each.
#[target_feature(enable = "popcnt")]
pub(super) fn four(query: &[f32], rows: &[&[f32]; 4]) -> [f32; 4] {
    let (query, [a, b, c, d]) = truncate_to_shortest(query, rows);
    let (query, query_last) = query.as_chunks::<2>();
    let a = a.as_chunks::<2>();
    let b = b.as_chunks::<2>();
    let c = c.as_chunks::<2>();
    let d = d.as_chunks::<2>();
    let mut differ = [0; 4];
    for ((((query, a), b), c), d) in query.iter().zip(a.0).zip(b.0).zip(c.0).zip(d.0) {
        for (differ, row) in differ.iter_mut().zip([a, b, c, d]) {
            *differ += (scalar::eight(query) ^ scalar::eight(row)).count_ones();
        }
    }
    for (differ, last) in differ.iter_mut().zip([a.1, b.1, c.1, d.1]) {
        for (x, y) in query_last.iter().zip(last) {
            *differ += (x.to_bits() ^ y.to_bits()).count_ones();
        }
    }
    // One instruction converts signed integers, and the counts are far below 2^31.
    differ.map(|bits| bits as i32 as f32)
}
