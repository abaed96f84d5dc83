//! A query for product codes. The dot products with all centroids are computed once; the distance to a row
//! then takes one table lookup per subvector.
//!
//! The table entries are bytes, so that the tables fit into the L1 cache (12 KiB with 384 dims). This
//! rounding increases the error of the codes by about 1 %.

use super::super::distance::product_kernels::{CENTROIDS_MAX, LANES, PRODUCT_KERNELS};
use super::{CentredVector, Codes, ROUNDING, RowCode, RowCodes, codebooks};

/// Maximum value of a table entry.
const ENTRY_MAX: f32 = 255.0;
/// Maximum length of the difference between a row and its code, in units. With a similarity `s` between them,
/// the length is about `sqrt(s * (1 - s))`.
const RESIDUAL_MAX: f32 = 0.5;

/// A query that is prepared for product codes.
#[derive(Debug)]
pub struct ProductQuery<'a> {
    codes: RowCodes<'a>,
    /// For each subvector: the dot product with each centroid, in steps above the lowest one.
    counts: Vec<[u8; CENTROIDS_MAX]>,
    /// Part of the distance that is the same for all rows.
    base: f32,
    /// The distance is `base + add + unit * (step * sum + lowest)`, where `sum` adds up the table entries of
    /// a row.
    step: f32,
    lowest: f32,
    /// See [`CentredVector::factor`].
    factor: f32,
    /// Standard deviation of a distance, for a row with a `unit` of 1.
    error: f32,
}

impl<'a> ProductQuery<'a> {
    /// Returns the number of bytes that a distance reads.
    pub(crate) fn code_bytes(&self) -> usize {
        self.counts.len()
    }

    pub(super) fn new(codes: &'a Codes, centred: &CentredVector) -> ProductQuery<'a> {
        let mut products = vec![[0.0f32; CENTROIDS_MAX]; codebooks::subvectors(codes.dims())];
        let mut widest_range = 0.0f32;
        let mut lowest_sum = 0.0f32;
        let groups = products.iter_mut().zip(codes.codebooks()).zip(codebooks::split(&centred.values));
        let lowest_products: Vec<f32> = groups
            .map(|((products, codebook), values)| {
                (PRODUCT_KERNELS.products)(&values, codebook, products);
                let (lowest, highest) = value_range(products);
                widest_range = widest_range.max(highest - lowest);
                lowest_sum += lowest;
                lowest
            })
            .collect();
        let step =
            if widest_range > 0.0 && widest_range.is_finite() { widest_range / ENTRY_MAX } else { 1.0 };
        let scale = step.recip();
        let mut counts = vec![[0u8; CENTROIDS_MAX]; products.len()];
        for ((counts, products), lowest) in counts.iter_mut().zip(&products).zip(lowest_products) {
            for (count, product) in counts.iter_mut().zip(products) {
                *count = ((product - lowest) * scale + ROUNDING).to_bits() as u8;
            }
        }
        ProductQuery {
            codes: codes.row_codes(),
            counts,
            base: centred.base,
            step: centred.weight * step,
            lowest: centred.weight * lowest_sum,
            factor: centred.factor,
            error: RESIDUAL_MAX * centred.length * centred.weight.abs() / (codes.dims() as f32).sqrt(),
        }
    }

    #[inline]
    pub(super) fn distance_to_code(&self, row: RowCode<'_>) -> f32 {
        let codes: &[u8] = bytemuck::cast_slice(row.bytes);
        let product = self.step * sum(&self.counts, codes) as f32 + self.lowest;
        self.factor * (self.base + row.add + row.unit * product)
    }

    /// Returns the error of the distance to a code, about one standard deviation.
    #[inline]
    pub(super) fn error_of_code(&self, row: RowCode<'_>) -> f32 {
        self.factor * (self.error * row.unit + row.rounding_error(self.base))
    }

    /// Returns the error of the distance to a row, about one standard deviation.
    #[inline]
    pub(in super::super) fn error(&self, row: u32) -> f32 {
        self.error_of_code(self.codes.row(row))
    }

    /// Returns the distance to a row, computed from its code.
    #[inline]
    pub(in super::super) fn one(&self, row: u32) -> f32 {
        self.distance_to_code(self.codes.row(row))
    }

    #[inline]
    pub(in super::super) fn four(&self, rows: [u32; 4]) -> [f32; 4] {
        rows.map(|row| self.one(row))
    }

    #[inline]
    pub(in super::super) fn prefetch(&self, row: u32) {
        self.codes.prefetch(row);
    }
}

/// Returns the sum of the table entries for a code.
#[inline]
fn sum(counts: &[[u8; CENTROIDS_MAX]], codes: &[u8]) -> u32 {
    let (eights, rest) = counts.as_chunks::<8>();
    let (code_eights, code_rest) = codes.as_chunks::<8>();
    let mut sum = 0;
    for (counts, codes) in eights.iter().zip(code_eights) {
        for (i, counts) in counts.iter().enumerate() {
            sum += u32::from(counts[usize::from(codes[i])]);
        }
    }
    rest.iter().zip(code_rest).fold(sum, |sum, (counts, code)| sum + u32::from(counts[usize::from(*code)]))
}

/// Returns the lowest and the highest value, ignoring NaN.
fn value_range(products: &[f32; CENTROIDS_MAX]) -> (f32, f32) {
    let mut lowest = [f32::INFINITY; LANES];
    let mut highest = [f32::NEG_INFINITY; LANES];
    for chunk in products.as_chunks::<LANES>().0 {
        for lane in 0..LANES {
            lowest[lane] = if chunk[lane] < lowest[lane] { chunk[lane] } else { lowest[lane] };
            highest[lane] = if chunk[lane] > highest[lane] { chunk[lane] } else { highest[lane] };
        }
    }
    let lowest = lowest.into_iter().fold(f32::INFINITY, f32::min);
    let highest = highest.into_iter().fold(f32::NEG_INFINITY, f32::max);
    if lowest <= highest { (lowest, highest) } else { (0.0, 0.0) }
}
