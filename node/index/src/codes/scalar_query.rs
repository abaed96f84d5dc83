//! A query for scalar codes and for blocks of sketches.

use super::super::distance::code_kernels::{BoundCondition, CODE_KERNELS, NibblePair, SLOTS, SketchBlock};
use super::{CentredVector, Codes, ROUNDING, RowCode, RowCodes, nearest, unit};

/// Factor of the error bound of sketches in a graph search. With 1.9, as in the paper, the error of one row in 30 exceeds its
/// bound. A graph search tolerates such misses, because most rows have several links. Measured on 100,000 x 384 at `ef` 48
/// (2026-11): recall 0.9518 with 0.3, 0.9522 with 0.5, and 0.9524 with 1.0, which reads 351 instead of 308 scalar codes.
const ERROR_FACTOR: f32 = 0.5;
/// Number of signs in a group.
const GROUP: usize = 4;
/// Number of combinations of the signs of a group.
const CHOICES: usize = 1 << GROUP;
/// For each sign of a group: 1 for the combinations that contain it as a positive sign, and 0 for all others. Multiplications by
/// these factors replace branches, so that the compiler vectorizes the loop.
const SIGN_FACTORS: [[f32; CHOICES]; GROUP] = [
    [0.0, 1.0, 0.0, 1.0, 0.0, 1.0, 0.0, 1.0, 0.0, 1.0, 0.0, 1.0, 0.0, 1.0, 0.0, 1.0],
    [0.0, 0.0, 1.0, 1.0, 0.0, 0.0, 1.0, 1.0, 0.0, 0.0, 1.0, 1.0, 0.0, 0.0, 1.0, 1.0],
    [0.0, 0.0, 0.0, 0.0, 1.0, 1.0, 1.0, 1.0, 0.0, 0.0, 0.0, 0.0, 1.0, 1.0, 1.0, 1.0],
    [0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0],
];

/// A query that is prepared for scalar codes and for blocks of sketches.
#[derive(Debug)]
pub struct ScalarQuery<'a> {
    codes: RowCodes<'a>,
    bytes: Vec<i8>,
    /// Lookup tables: for each group of four signs, the contribution of each of its 16 values.
    counts: Vec<NibblePair>,
    /// Part of the distance that is the same for all rows.
    base: f32,
    /// Factor of the dot product in the distance.
    weight: f32,
    unit: f32,
    /// `step` times a sum of table entries, plus `lowest`, is the sum of the signed values.
    step: f32,
    lowest: f32,
    /// Factor of a row's error; negative, so that an estimate plus its error is a lower bound.
    error_factor: f32,
}

impl<'a> ScalarQuery<'a> {
    pub(super) fn new(codes: &'a Codes, centred: &CentredVector) -> ScalarQuery<'a> {
        let (counts, step, lowest) = lookup_tables(&centred.values);
        ScalarQuery { counts, step, lowest, ..ScalarQuery::without_sketches(codes, centred) }
    }

    /// Sets the factor of the error bound of sketches.
    pub(super) fn with_error_factor(mut self, error_factor: f32) -> ScalarQuery<'a> {
        self.error_factor *= error_factor / ERROR_FACTOR;
        self
    }

    /// Prepares a query for scalar codes only, without the lookup tables.
    pub(super) fn without_sketches(codes: &'a Codes, centred: &CentredVector) -> ScalarQuery<'a> {
        let CentredVector { ref values, length, base, weight } = *centred;
        let unit = unit(values);
        let scale = if unit > 0.0 { unit.recip() } else { 0.0 };
        let mut bytes: Vec<i8> = values.iter().map(|value| nearest(value * scale)).collect();
        bytes.resize(codes.header.width(), 0);
        let error_factor = ERROR_FACTOR * length * weight;
        ScalarQuery {
            codes: codes.row_codes(),
            bytes,
            counts: Vec::new(),
            base,
            weight,
            unit,
            step: 0.0,
            lowest: 0.0,
            error_factor,
        }
    }

    /// Returns a bit mask of the links in a block that may be nearer than `bound`.
    #[inline]
    pub(in super::super) fn links_within(&self, block: &SketchBlock<'_>, bound: f32) -> u32 {
        let condition = BoundCondition {
            step: self.weight * self.step,
            lowest: self.weight * self.lowest,
            doubt: self.error_factor,
            bound: bound - self.base,
        };
        (CODE_KERNELS.sketches)(&self.counts, block, &condition)
    }

    #[inline]
    fn finish(&self, row: RowCode<'_>, product: i32) -> f32 {
        self.base + row.add + self.weight * self.unit * row.unit * product as f32
    }

    #[inline]
    pub(in super::super) fn prefetch(&self, row: u32) {
        self.codes.prefetch(row);
    }

    #[inline]
    pub(in super::super) fn one(&self, row: u32) -> f32 {
        let row = self.codes.row(row);
        self.finish(row, (CODE_KERNELS.bytes)(&self.bytes, row.bytes))
    }

    #[inline]
    pub(in super::super) fn four(&self, rows: [u32; 4]) -> [f32; 4] {
        let rows = rows.map(|row| self.codes.row(row));
        let products = (CODE_KERNELS.bytes_four)(&self.bytes, &rows.map(|row| row.bytes));
        std::array::from_fn(|i| self.finish(rows[i], products[i]))
    }
}

/// Creates the lookup tables: for each group of four values, the sum for each of the 16 combinations of signs, in steps above
/// the lowest sum of the group. Also returns the size of a step and the total of the lowest sums.
fn lookup_tables(query: &[f32]) -> (Vec<NibblePair>, f32, f32) {
    let (groups, rest) = query.as_chunks::<GROUP>();
    let mut last = [0.0; GROUP];
    last[..rest.len()].copy_from_slice(rest);
    let groups = groups.iter().chain([&last]);
    let (mut widest, mut total) = (0.0f32, 0.0f32);
    for group in groups.clone() {
        let span = group.iter().map(|value| value.abs()).sum::<f32>();
        (widest, total) = (widest.max(span), total + span);
    }
    // The limit ensures that the sum over all groups fits into 16 bits.
    let entry_max = (65_535 / query.len().div_ceil(GROUP).max(1)).clamp(1, 255) as f32;
    let step = if widest > 0.0 && widest.is_finite() { 2.0 * widest / entry_max } else { 1.0 };
    let scale = step.recip();
    let mut counts = vec![[0u8; SLOTS]; query.len().div_ceil(2 * GROUP)];
    let tables = counts.as_flattened_mut().as_chunks_mut::<CHOICES>().0;
    for (table, group) in tables.iter_mut().zip(groups) {
        // Relative to the lowest sum, each positive sign adds twice its value.
        let doubled = group.map(|value| 2.0 * value * scale);
        let mut sums = [-doubled.iter().map(|value| value.min(0.0)).sum::<f32>(); CHOICES];
        for (value, factors) in doubled.iter().zip(&SIGN_FACTORS) {
            sums.iter_mut().zip(factors).for_each(|(sum, factor)| *sum += value * factor);
        }
        for (count, sum) in table.iter_mut().zip(sums) {
            *count = (sum + ROUNDING).to_bits() as u8;
        }
    }
    (counts, step, -total)
}
