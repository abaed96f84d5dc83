//! The lookup tables of a query.

use crate::codes::scalar_query::lookup_tables;
use crate::distance::code_kernels::NibblePair;
use crate::distance::vectorized::vectorized;
use crate::widened::squared_length;

/// Number of values in a [`Prefix`]. The error of its estimate hardly depends on the number of the others.
const PREFIX_VALUES: usize = 256;
/// The factor `scale` of a sketch is about 1.67 times its `error`. This is the square.
const SQUARED_SCALE: f32 = 2.8;

/// The lookup tables of a query for blocks of sketches.
pub(super) struct Tables {
    pub counts: Vec<NibblePair>,
    /// `step` times a sum of table entries, plus `lowest`, is the sum of the query's values with the signs of
    /// a sketch.
    pub step: f32,
    pub lowest: f32,
    /// Length of the query.
    pub length: f32,
    /// Squared length of a query for which the error of a sketch is as large as the rounding error of the
    /// tables.
    pub squared_rounding: f32,
    /// `None` if the query is so short that a prefix saves too few bytes.
    pub prefix: Option<Prefix>,
}

/// Predicts the sum over all signs of a sketch from its first signs. After the random rotation, these are a
/// sample of all (ADSampling: Gao and Long, SIGMOD 2023).
#[derive(Clone, Copy)]
pub(super) struct Prefix {
    /// Like the fields of [`Tables`], for a sum over the first [`Prefix::PAIRS`] tables.
    pub step: f32,
    pub lowest: f32,
    /// Like [`Tables::squared_rounding`], with the error of the prediction.
    pub squared_error: f32,
}

impl Prefix {
    pub const PAIRS: usize = PREFIX_VALUES / 8;
}

impl Tables {
    pub fn new(query: &[f32]) -> Tables {
        let (counts, step, lowest) = vectorized(
            #[inline(always)]
            || lookup_tables(query),
        );
        // Each of the `len / 4` entries of a sum has a variance of `step² / 12`.
        let squared_rounding = step * step * query.len() as f32 / 48.0 * SQUARED_SCALE;
        let squared = squared_length(query);
        let prefix = (query.len() >= 2 * PREFIX_VALUES).then(|| {
            let values = &query[..PREFIX_VALUES];
            // If the values are zero, all predictions are NaN, which excludes no row.
            let gain = squared / squared_length(values);
            Prefix {
                step: gain * step,
                lowest: -gain * values.iter().map(|value| value.abs()).sum::<f32>(),
                squared_error: gain * squared_rounding + SQUARED_SCALE * (gain - 1.0) * squared,
            }
        });
        Tables { counts, step, lowest, length: squared.sqrt(), squared_rounding, prefix }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_vectors::SeededRandom;

    #[test]
    fn prefix_predicts_the_sum_with_the_stated_error() {
        let mut random = SeededRandom::new(1);
        let query: Vec<f32> = (0..1_536).map(|_| random.signed()).collect();
        let tables = Tables::new(&query);
        let prefix = tables.prefix.unwrap();
        let mut squared_errors = 0.0;
        for _ in 0..1_000 {
            // The better of two random choices of signs resembles a neighbour.
            let groups = tables.counts.as_flattened().as_chunks::<16>().0;
            let mut pick = |table: &[u8; 16]| table[random.next() as usize % 16];
            let entries: Vec<f32> = groups.iter().map(|table| pick(table).max(pick(table)).into()).collect();
            let sum = tables.step * entries.iter().sum::<f32>() + tables.lowest;
            let predicted = prefix.step * entries[..2 * Prefix::PAIRS].iter().sum::<f32>() + prefix.lowest;
            squared_errors += SQUARED_SCALE * (sum - predicted).powi(2) / 1_000.0;
        }
        assert!((0.5..1.0).contains(&(squared_errors / prefix.squared_error)), "{squared_errors}");
        assert!(Tables::new(&query[..384]).prefix.is_none());
    }
}
