//! A query for the sketches of single rows. Scans of scattered rows use it.
//!
//! The values of the query are rounded to 16 levels and stored as four bit planes. The dot product with the
//! signs of a row then takes four AND operations and bit counts per word, as in RaBitQ. The rounding
//! increases the error of the estimate by a few percent.

use super::super::distance::code_kernels::{BATCH_MAX, CODE_KERNELS, EstimateTerms, PLANES, SketchEstimates};
use super::{CentredVector, Codes};

/// A query that is prepared for the sketches of single rows.
#[derive(Debug)]
pub struct SketchQuery<'a> {
    codes: &'a Codes,
    /// For each word of a sketch: the four bit planes of the query, lowest bit first.
    planes: Vec<[u64; PLANES]>,
    terms: EstimateTerms,
    /// See [`CentredVector::factor`].
    factor: f32,
}

impl<'a> SketchQuery<'a> {
    pub(super) fn new(codes: &'a Codes, centred: &CentredVector) -> SketchQuery<'a> {
        let lowest = centred.values.iter().copied().fold(f32::INFINITY, f32::min);
        let highest = centred.values.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        let levels = ((1 << PLANES) - 1) as f32;
        let step = if highest > lowest && (highest - lowest).is_finite() {
            (highest - lowest) / levels
        } else {
            0.0
        };
        let scale = if step > 0.0 { step.recip() } else { 0.0 };
        let lowest = if lowest.is_finite() { lowest } else { 0.0 };
        let mut planes = vec![[0u64; PLANES]; centred.values.len().div_ceil(64)];
        for (planes, values) in planes.iter_mut().zip(centred.values.chunks(64)) {
            for (i, value) in values.iter().enumerate() {
                let level = ((value - lowest) * scale + 0.5).clamp(0.0, levels) as u64;
                for (number, plane) in planes.iter_mut().enumerate() {
                    *plane |= (level >> number & 1) << i;
                }
            }
        }
        // The sum over all signs adds or subtracts each value. That is twice the sum of the values whose bit
        // is set, minus the sum of all values.
        let terms = EstimateTerms {
            base: centred.base,
            weight: centred.weight,
            step: 2.0 * step,
            lowest: 2.0 * lowest,
            all: centred.values.iter().sum(),
            error_factor: (centred.length * centred.weight).abs(),
        };
        SketchQuery { codes, planes, terms, factor: centred.factor }
    }

    /// Calls `found` with each of these rows, its estimated distance, and the error of the estimate (about
    /// one standard deviation).
    #[inline]
    pub(in super::super) fn for_each(&self, rows: &[u32], mut found: impl FnMut(u32, f32, f32)) {
        let sketches = self.codes.sketches();
        for rows in rows.chunks(BATCH_MAX) {
            let mut estimates = SketchEstimates::NONE;
            (CODE_KERNELS.planes)(&self.planes, &sketches, &self.terms, rows, &mut estimates);
            for (row, (distance, error)) in rows.iter().zip(estimates.distances.iter().zip(&estimates.errors))
            {
                found(*row, self.factor * distance, self.factor * error);
            }
        }
    }
}
