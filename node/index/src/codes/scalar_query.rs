//! A query for scalar codes and for blocks of sketches.

use super::super::distance::code_kernels::{BoundCondition, CODE_KERNELS, NibblePair, SLOTS, SketchBlock};
use super::super::distance::vectorized::vectorized;
use super::{CentredVector, Codes, ROUNDING, RowCode, RowCodes, quantize};

/// Standard deviation of the error of a rounded value, in steps: `1 / sqrt(12)`.
const STEP_ERROR: f32 = 0.289;
/// Number of signs in a group.
const GROUP: usize = 4;
/// Number of combinations of the signs of a group.
const CHOICES: usize = 1 << GROUP;
/// For each sign of a group: 1 for the combinations that contain it as a positive sign, and 0 for all others.
/// Multiplications by these factors replace branches, so that the compiler vectorizes the loop.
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
    /// Factor that converts the error of a sketch to the error of a distance.
    sketch_error: f32,
    /// Standard deviation of a distance from a scalar code, for a row with a `unit` of 1.
    code_error: f32,
    /// See [`CentredVector::factor`].
    factor: f32,
}

impl<'a> ScalarQuery<'a> {
    pub(super) fn new(codes: &'a Codes, centred: &CentredVector) -> ScalarQuery<'a> {
        let (counts, step, lowest) = vectorized(
            #[inline(always)]
            || lookup_tables(&centred.values),
        );
        ScalarQuery { counts, step, lowest, ..ScalarQuery::without_sketches(codes, centred) }
    }

    /// Prepares a query for scalar codes only, without the lookup tables.
    pub(super) fn without_sketches(codes: &'a Codes, centred: &CentredVector) -> ScalarQuery<'a> {
        let CentredVector { ref values, length, base, weight, factor } = *centred;
        let mut bytes = vec![0; codes.header.width()];
        let unit = quantize(values, &mut bytes);
        // The rounding of the row is multiplied with the query, and the rounding of the query with the row.
        // The largest value of a rotated row is rarely less than `sqrt(ln dims)` times their root mean
        // square, which limits the length of its code.
        let dims = values.len() as f32;
        let code_length = 127.0 * (dims / dims.ln().max(1.0)).sqrt();
        let code_error = STEP_ERROR * weight.abs() * length.hypot(unit * code_length);
        ScalarQuery {
            codes: codes.row_codes(),
            bytes,
            counts: Vec::new(),
            base,
            weight,
            unit,
            step: 0.0,
            lowest: 0.0,
            sketch_error: length * weight.abs(),
            code_error,
            factor,
        }
    }

    /// Returns a bit mask of the links in a block that may be nearer than `bound`, if their sketches are
    /// wrong by up to `error_factor` standard deviations.
    #[inline]
    pub(in super::super) fn links_within(
        &self,
        block: &SketchBlock<'_>,
        bound: f32,
        error_factor: f32,
    ) -> u32 {
        let condition = BoundCondition {
            step: self.weight * self.step,
            lowest: self.weight * self.lowest,
            doubt: -error_factor * self.sketch_error,
            bound: bound / self.factor - self.base,
        };
        (CODE_KERNELS.sketches)(&self.counts, block, &condition)
    }

    #[inline]
    fn finish(&self, row: RowCode<'_>, product: i32) -> f32 {
        self.factor * (self.base + row.add + self.weight * self.unit * product as f32 * row.unit)
    }

    /// Returns the error of the distance to a row, about one standard deviation.
    #[inline]
    pub(in super::super) fn error(&self, row: u32) -> f32 {
        let row = self.codes.row(row);
        self.factor * (self.code_error * row.unit + row.rounding_error(self.base))
    }

    /// Returns the error of the distance from the first sketch of a block, about one standard deviation.
    #[inline]
    pub(crate) fn sketch_error(&self, block: &SketchBlock<'_>) -> f32 {
        self.factor * self.sketch_error * block.error[0]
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

/// Creates the lookup tables: for each group of four values, the sum for each of the 16 combinations of
/// signs, in steps above the lowest sum of the group. Also returns the size of a step and the total of the
/// lowest sums.
#[inline(always)]
pub(crate) fn lookup_tables(query: &[f32]) -> (Vec<NibblePair>, f32, f32) {
    let (groups, rest) = query.as_chunks::<GROUP>();
    let mut last = [0.0; GROUP];
    last[..rest.len()].copy_from_slice(rest);
    let groups = groups.iter().chain([&last]);
    let mut widest = 0.0f32;
    let mut total = 0.0f32;
    for group in groups.clone() {
        let span = group.iter().map(|value| value.abs()).sum::<f32>();
        widest = widest.max(span);
        total += span;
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
