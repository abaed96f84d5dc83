//! The lookup tables of a query.

use super::space::squared_length;
use crate::codes::scalar_query::lookup_tables;
use crate::distance::code_kernels::NibblePair;
use crate::distance::vectorized::vectorized;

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
}

impl Tables {
    pub fn new(query: &[f32]) -> Tables {
        let (counts, step, lowest) = vectorized(
            #[inline(always)]
            || lookup_tables(query),
        );
        // Each of the `len / 4` entries of a sum has a variance of `step² / 12`. The factor `scale` of a
        // sketch is about 1.67 times its `error`.
        let squared_rounding = step * step * query.len() as f32 / 48.0 * 2.8;
        Tables { counts, step, lowest, length: squared_length(query).sqrt(), squared_rounding }
    }
}
