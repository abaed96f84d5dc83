//! Converts the rows and queries of one block to [`ByteVectors`], with proven bounds of each distance.
//!
//! **Centring.** Embeddings often share a large mean, which would use up the range of a byte. With the centre
//! `m` of the block, `x' = x - m` and `q' = q - m`, each distance has one term for the query, one for the
//! row, and one product:
//!
//! | distance | query | row | product |
//! |---|---|---|---|
//! | dot product | `-q·m` | 0 | `-q·x'`, because the length of `q` is arbitrary |
//! | cosine | `1 - q·m` | `-m·x'` | `-q'·x'` |
//! | Euclidean | `q'·q'` | `x'·x'` | `-2 q'·x'` |
//!
//! **Quantization.** Let `x' = s c + e` and `q' = t d + f`, with the bytes `c` and `d`. Then
//! `q'·x' - s t (d·c) = q'·e + f·(s c)`, and its magnitude is at most `|q'| |e| + |f| (|x'| + |e|)`
//! (Cauchy-Schwarz). The lengths of `e` and `f` are measured for each vector, so the bound holds for any
//! data.
//!
//! **Rounding.** In any order, a sum of `n` rounded terms has an error of at most `γ = n * EPSILON / 2` times
//! the sum of their magnitudes (Higham, "Accuracy and Stability of Numerical Algorithms", 3.1). The bounds
//! allow for `ρ = 8γ`, with 16 further terms for the operations around the sums.
//!
//! * For the dot product and the cosine, all magnitudes are below `(|q| + |m|) (|m| + |x'|)`. The exact
//!   distance with its lengths needs `3γ`, the two terms `γ`, and matrix units that truncate `2γ`.
//! * For the Euclidean distance `D`, these errors are below `4γ (|q'| + |x'|)²`, and so below
//!   `ρ (3 |q'|² + 2 D)`.
//!
//! [`LENGTH_MIN`] covers values that underflow. A vector that could cause an overflow has no bound.

use std::ops::RangeInclusive;

use crate::byte_vectors::{BoundTerms, ByteVectors, Finalist, quantize_coarsely};
use crate::distance::vectorized::vectorized;
use crate::widened::{self, Metric, RowSample, squared_length};
use crate::{Distance, Rows};

/// Squared lengths up to this value keep all sums finite.
pub(crate) const SQUARE_MAX: f32 = 1e30;
/// Lower squared lengths may be inaccurate, because their terms underflow.
const SQUARE_MIN: f32 = 1e-20;
/// Is added to each length. Its square exceeds all that a sum loses if a device flushes small values to zero.
pub(crate) const LENGTH_MIN: f32 = 1e-14;
/// The median of this number of rows lengthens the centred rows by about 1 %.
const SAMPLE_ROWS: usize = 63;

/// Returns the smallest unit that a kernel accepts for these values.
type UnitMin = fn(&[f32]) -> f32;

/// Returns `ρ`: see the module.
pub(crate) fn rounding_error(width: usize) -> f32 {
    4.0 * (width + 16) as f32 * f32::EPSILON
}

/// See the module.
#[derive(Debug)]
pub struct Quantizer {
    distance: Distance,
    centre: Vec<f32>,
    centre_length: f32,
}

/// Converts the bounds of a scan to bounds of the exact distances of one query.
#[derive(Clone, Copy, Debug)]
pub struct QueryBounds {
    base: f32,
    absolute_error: f32,
    relative_error: f32,
}

impl Quantizer {
    /// Returns the width of the bytes for these rows, or `None` if no product gives their distance.
    pub fn width_for(rows: Rows<'_>, distance: Distance) -> Option<usize> {
        let values = rows.dims() * widened::values_per_word(distance);
        // Counting bits is faster than multiplying them.
        let is_product = widened::metric(distance) != Metric::Manhattan && distance != Distance::Hamming;
        (is_product && values <= ByteVectors::WIDTH_MAX)
            .then(|| values.next_multiple_of(ByteVectors::WIDTH_STEP))
    }

    /// Reads a sample of the rows. `width` is the result of [`Quantizer::width_for`].
    pub(crate) fn new(rows: Rows<'_>, distance: Distance, width: usize) -> Quantizer {
        let mut centre = RowSample::new(rows, distance, width, SAMPLE_ROWS).centre;
        if squared_length(&centre) > SQUARE_MAX {
            centre.fill(0.0);
        }
        Quantizer { distance, centre_length: length(&centre), centre }
    }

    /// Number of bytes per vector.
    pub fn width(&self) -> usize {
        self.centre.len()
    }

    /// Returns the bytes of these rows.
    pub(crate) fn rows<'a>(&self, rows: impl ExactSizeIterator<Item = &'a [f32]>) -> ByteVectors {
        let mut vectors = ByteVectors::with_capacity(rows.len(), self.width());
        let mut values = vec![0.0; self.width()];
        for row in rows {
            if self.widen(row, &mut values).is_none() {
                push_unbounded(&mut vectors);
                continue;
            }
            self.subtract_centre(&mut values);
            let base = match widened::metric(self.distance) {
                Metric::Cosine => Distance::Dot.between(&self.centre, &values),
                Metric::Euclidean => squared_length(&values),
                Metric::Dot | Metric::Manhattan => 0.0,
            };
            let terms = append_bytes(&mut values, |_| 0.0, &mut vectors.bytes);
            vectors.terms.push(BoundTerms { length: terms.length + terms.error, base, ..terms });
        }
        vectors
    }

    /// Returns the bytes of these queries, and the bounds of each. A query without bounds needs a scan of the
    /// full vectors.
    pub fn queries<'a>(
        &self,
        queries: impl ExactSizeIterator<Item = &'a [f32]>,
    ) -> (ByteVectors, Vec<Option<QueryBounds>>) {
        self.coarse_queries(queries, |_| 0.0)
    }

    /// Like [`Quantizer::queries`], with a minimum for the unit of each query.
    pub(crate) fn coarse_queries<'a>(
        &self,
        queries: impl ExactSizeIterator<Item = &'a [f32]>,
        unit_min: UnitMin,
    ) -> (ByteVectors, Vec<Option<QueryBounds>>) {
        let mut vectors = ByteVectors::with_capacity(queries.len(), self.width());
        let mut values = vec![0.0; self.width()];
        let bounds = queries.map(|query| {
            let Some(query_length) = self.widen(query, &mut values) else {
                push_unbounded(&mut vectors);
                return None;
            };
            Some(self.push_query(&mut values, query_length, unit_min, &mut vectors))
        });
        let bounds = bounds.collect();
        (vectors, bounds)
    }

    fn push_query(
        &self,
        values: &mut [f32],
        query_length: f32,
        unit_min: UnitMin,
        vectors: &mut ByteVectors,
    ) -> QueryBounds {
        let rounding = rounding_error(self.width());
        let metric = widened::metric(self.distance);
        if metric == Metric::Euclidean {
            self.subtract_centre(values);
            let base = squared_length(values);
            widened::scale(values, 2.0);
            let terms = append_bytes(values, unit_min, &mut vectors.bytes);
            vectors.terms.push(terms);
            return QueryBounds {
                base,
                absolute_error: 4.0 * rounding * base,
                relative_error: 3.0 * rounding,
            };
        }
        let mut base = Distance::Dot.between(values, &self.centre);
        let mut magnitude = query_length;
        let mut absolute_error = 0.0;
        if metric == Metric::Cosine {
            self.subtract_centre(values);
            base += 1.0;
            magnitude += self.centre_length;
            absolute_error = 8.0 * f32::EPSILON;
        }
        absolute_error += rounding * magnitude * self.centre_length;
        let terms = append_bytes(values, unit_min, &mut vectors.bytes);
        vectors.terms.push(BoundTerms { error: terms.error + rounding * magnitude, ..terms });
        QueryBounds { base, absolute_error, relative_error: 0.0 }
    }

    /// Writes the values of a packed vector. Returns their length, or `None` if the bounds do not hold.
    fn widen(&self, words: &[f32], values: &mut [f32]) -> Option<f32> {
        let squared = Some(widened::unpack(self.distance, words, values)).filter(|sum| *sum <= SQUARE_MAX)?;
        if !widened::needs_unit_length(self.distance) {
            return Some(squared.sqrt() + LENGTH_MIN);
        }
        if squared < SQUARE_MIN {
            return values.iter().all(|value| *value == 0.0).then_some(LENGTH_MIN);
        }
        widened::scale(values, squared.sqrt().recip());
        Some(1.0)
    }

    fn subtract_centre(&self, values: &mut [f32]) {
        vectorized(
            #[inline(always)]
            || values.iter_mut().zip(&self.centre).for_each(|(value, centre)| *value -= centre),
        );
    }
}

fn length(values: &[f32]) -> f32 {
    squared_length(values).sqrt() + LENGTH_MIN
}

fn push_unbounded(vectors: &mut ByteVectors) {
    vectors.bytes.resize(vectors.bytes.len() + vectors.width, 0);
    vectors.terms.push(BoundTerms::UNBOUNDED);
}

/// Appends the bytes of `values`, and returns their terms without a base. Overwrites the values.
fn append_bytes(values: &mut [f32], unit_min: UnitMin, bytes: &mut Vec<i8>) -> BoundTerms {
    let whole_length = length(values);
    let start = bytes.len();
    let unit = quantize_coarsely(values, unit_min(values), bytes);
    vectorized(
        #[inline(always)]
        || values.iter_mut().zip(&bytes[start..]).for_each(|(value, byte)| *value -= unit * f32::from(*byte)),
    );
    BoundTerms { unit, length: whole_length, error: length(values), base: 0.0 }
}

impl QueryBounds {
    /// Returns the lowest distance that a row with this [lower bound](BoundTerms::lower_bound) can have. It
    /// increases with its argument.
    #[inline]
    pub fn distance_min(&self, lower_bound: f32) -> f32 {
        let distance = self.base + lower_bound;
        distance - self.absolute_error - self.relative_error * distance.abs()
    }

    /// Returns the range of the exact distance of a row.
    #[inline]
    pub fn distances(&self, row: &Finalist) -> RangeInclusive<f32> {
        if row.lower_bound < BoundTerms::UNBOUNDED.base / 2.0 {
            return f32::NEG_INFINITY..=f32::INFINITY;
        }
        let upper = self.base + row.lower_bound + 2.0 * row.error;
        self.distance_min(row.lower_bound)..=upper + self.absolute_error + self.relative_error * upper.abs()
    }

    /// Returns a value that the lower bound of each row up to this distance does not exceed.
    #[inline]
    pub(crate) fn lower_bound_max(&self, distance: f32) -> f32 {
        let sum = distance + 2.0 * self.absolute_error;
        if sum.is_finite() { sum + 2.0 * self.relative_error * sum.abs() - self.base } else { sum }
    }
}

#[cfg(test)]
mod tests {
    use half::f16;

    use super::*;
    use crate::PackedMetric;
    use crate::rotation::next;

    /// Returns packed rows with values around `centre`. Every seventh row has one large value.
    fn rows(distance: Distance, dims: usize, [centre, spread]: [f32; 2], seed: &mut u64) -> Vec<f32> {
        let values = (0..40 * dims).map(|at| {
            let noise = (next(seed) % 2_001) as f32 / 1_000.0 - 1.0;
            centre + spread * noise * if at % (7 * dims) == 1 { 30.0 } else { 1.0 }
        });
        let bytes: Vec<u8> = match distance {
            Distance::Half(_) => values.flat_map(|value| f16::from_f32(value).to_le_bytes()).collect(),
            Distance::Byte(_) => values.map(|value| (value * 100.0) as i8 as u8).collect(),
            _ => return values.collect(),
        };
        bytes.as_chunks().0.iter().map(|word| f32::from_le_bytes(*word)).collect()
    }

    /// Checks the range of each pair of a query and a row, and returns the width of the widest one.
    fn widest_range(distance: Distance, dims: usize, scales: [[f32; 2]; 2], seed: &mut u64) -> f32 {
        let [data, queries] = scales.map(|scale| rows(distance, dims, scale, seed));
        let words = data.len() / 40;
        let block = Rows::new(&data, words).unwrap();
        let quantizer = Quantizer::new(block, distance, Quantizer::width_for(block, distance).unwrap());
        let codes = quantizer.rows(data.chunks(words));
        let (query_codes, bounds) = quantizer.queries(queries.chunks(words).take(8));
        let mut widest = 0.0_f32;
        for (query, bounds) in bounds.iter().enumerate() {
            let Some(bounds) = bounds else { continue };
            for (row, terms) in codes.terms.iter().enumerate() {
                let pairs = query_codes.vector(query).iter().zip(codes.vector(row));
                let product = pairs.map(|(a, b)| i32::from(*a) * i32::from(*b)).sum();
                let own = query_codes.terms[query];
                let lower_bound = own.lower_bound(terms, product);
                let range = bounds.distances(&Finalist { row: 0, lower_bound, error: own.error_with(terms) });
                let exact = distance.between(&queries[query * words..][..words], block.row(row as u32));
                let is_within = range.contains(&exact) && lower_bound <= bounds.lower_bound_max(exact);
                assert!(
                    is_within || *terms == BoundTerms::UNBOUNDED,
                    "{distance:?} {scales:?} {exact} {range:?}"
                );
                widest = widest.max(range.end() - range.start());
            }
        }
        widest
    }

    #[test]
    fn bounds_hold_at_every_scale() {
        let packed = [PackedMetric::Dot, PackedMetric::Angle, PackedMetric::Euclidean];
        let distances = [Distance::Dot, Distance::Cosine, Distance::UnnormalizedCosine, Distance::Euclidean];
        let scales = [
            [0.0, 1.0],
            [0.0, 0.0],
            [1.0, 1e-7],
            [1e3, 1.0],
            [0.0, 1e-12],
            [1e-20, 1e-23],
            [0.0, 1e12],
            [1e19, 1.0],
        ];
        let mut seed = 1;
        for distance in
            distances.into_iter().chain(packed.map(Distance::Half)).chain(packed.map(Distance::Byte))
        {
            for (rows, queries) in scales.into_iter().flat_map(|rows| scales.map(|queries| (rows, queries))) {
                widest_range(distance, 4, [rows, queries], &mut seed);
                widest_range(distance, 132, [rows, queries], &mut seed);
            }
        }
    }

    #[test]
    fn common_mean_does_not_widen_the_bounds() {
        let [centred, shifted] =
            [0.0, 1e4].map(|centre| widest_range(Distance::Euclidean, 128, [[centre, 1.0]; 2], &mut 1));
        assert!(centred > 0.0 && shifted < 1.1 * centred, "{centred} {shifted}");
    }
}
