//! Distances between rows from products of their scalar codes.
//!
//! The rounding error of a code is about 0.7 % of the row's distance from the centre. It hides the order of
//! rows that are very near to each other but far from the centre, as in tight clusters. The metric detects
//! such pairs and uses their full vectors.

use super::metric::{RowMetric, VectorMetric};
use super::query_distance::QueryDistance;
use crate::codes::RowCodes;
use crate::distance::code_kernels::CODE_KERNELS;
use crate::distance::matrix::PackedMatrix;
use crate::distance::vectorized::vectorized;
use crate::neighbor::to_ordered;
use crate::{Codes, Distance};

/// Two rows are too near for their codes if their squared distance is less than this share of their squared
/// distances from the centre. At this limit, the error is about a fifth of the differences between the
/// distances of neighbours.
const SQUARED_SHARE_MIN: f32 = 0.005;
/// Left rows per matrix product on the processor. Their products stay in the first-level cache.
const LEFT_ROWS: usize = 32;

/// The terms of a row in a distance: it is `a.add + b.add + weight * a.unit * b.unit * product of codes`.
#[derive(Clone, Copy, Debug, Default)]
struct RowTerms {
    add: f32,
    unit: f32,
    /// Half of the squared length of the rounded row, less its share of the limit for near pairs. A pair is
    /// too near if the dot product exceeds the sum of both limits.
    limit: f32,
}

/// Distances between rows, computed from their scalar codes where these are accurate enough.
pub(super) struct CodeMetric<'a> {
    source: &'a Codes,
    codes: RowCodes<'a>,
    vectors: VectorMetric<'a>,
    terms: Vec<RowTerms>,
    weight: f32,
}

/// The packed codes and the terms of several rows.
pub(super) struct CodeBlock {
    rows: Vec<u32>,
    matrix: PackedMatrix,
    adds: Vec<f32>,
    units: Vec<f32>,
    limits: Vec<f32>,
}

impl<'a> CodeMetric<'a> {
    /// Creates the metric that approximates `vectors`, which is the Euclidean distance or the dot product.
    pub(super) fn new(codes: &'a Codes, vectors: VectorMetric<'a>) -> CodeMetric<'a> {
        let is_dot = vectors.distance() == Distance::Dot;
        let squared_centre = codes.squared_centre();
        let row_codes = codes.row_codes();
        let terms = (0..codes.len() as u32).map(|row| {
            let code = row_codes.row(row);
            // With the length of the rounded row instead of the exact one, errors shrink with the distance
            // between two rows.
            let square = code.unit * (CODE_KERNELS.bytes)(code.bytes, code.bytes) as f32 * code.unit;
            let add = if is_dot { code.add + squared_centre / 2.0 } else { square };
            RowTerms { add, unit: code.unit, limit: (1.0 - SQUARED_SHARE_MIN) * square / 2.0 }
        });
        CodeMetric {
            source: codes,
            codes: row_codes,
            vectors,
            terms: terms.collect(),
            weight: if is_dot { -1.0 } else { -2.0 },
        }
    }
}

impl RowTerms {
    /// Returns the distance to another row, or NaN if the codes do not determine it.
    #[inline(always)]
    fn distance(self, other: RowTerms, weight: f32, product: i32) -> f32 {
        let product = self.unit * other.unit * product as f32;
        if product <= self.limit + other.limit { self.add + other.add + weight * product } else { f32::NAN }
    }
}

impl RowMetric for CodeMetric<'_> {
    type From<'p>
        = CodedRow<'p>
    where
        Self: 'p;

    type Block = CodeBlock;

    fn from(&self, row: u32) -> CodedRow<'_> {
        CodedRow { metric: self, row, bytes: self.codes.row(row).bytes, terms: self.terms[row as usize] }
    }

    fn for_cells(&self) -> Self {
        let mut terms = self.terms.clone();
        if self.vectors.distance() == Distance::Dot {
            // The negated cosine of the centred rows.
            for terms in &mut terms {
                let unit = if terms.limit > 0.0 { terms.unit / terms.limit.sqrt() } else { 0.0 };
                *terms = RowTerms { add: 0.0, unit, limit: f32::INFINITY };
            }
        }
        CodeMetric { terms, ..*self }
    }

    fn euclidean(&self) -> Option<Self> {
        Some(CodeMetric::new(self.source, self.vectors.euclidean()?))
    }

    fn block(&self, rows: Vec<u32>) -> CodeBlock {
        let terms = rows.iter().map(|row| self.terms[*row as usize]);
        let codes = rows.iter().map(|row| self.codes.row(*row).bytes);
        CodeBlock {
            matrix: PackedMatrix::from_rows(codes, self.codes.width()),
            adds: terms.clone().map(|terms| terms.add).collect(),
            units: terms.clone().map(|terms| terms.unit).collect(),
            limits: terms.map(|terms| terms.limit).collect(),
            rows,
        }
    }

    fn compare(&self, left: &[u32], block: &CodeBlock, mut found: impl FnMut(usize, &[f32])) {
        let mut batch = 0..0;
        let mut codes = Vec::with_capacity(LEFT_ROWS);
        let mut products = Vec::new();
        let mut distances = vec![0.0; block.rows.len()];
        for (position, row) in left.iter().enumerate() {
            if position == batch.end {
                batch = position..left.len().min(position + LEFT_ROWS);
                codes.clear();
                codes.extend(left[batch.clone()].iter().map(|row| self.codes.row(*row).bytes));
                block.matrix.multiply(&codes, &mut products);
            }
            if let Some(ahead) = left.get(position + LEFT_ROWS) {
                self.codes.prefetch(*ahead);
            }
            let products = &products[(position - batch.start) * block.matrix.stride()..];
            let terms = self.terms[*row as usize];
            let has_gaps = vectorized(
                #[inline(always)]
                || block.fill_distances(terms, self.weight, products, &mut distances),
            );
            if has_gaps {
                for (distance, other) in distances.iter_mut().zip(&block.rows) {
                    if distance.is_nan() {
                        *distance = self.vectors.between(*row, *other);
                    }
                }
            }
            found(position, &distances);
        }
    }
}

impl CodeBlock {
    /// Converts the products with a row to distances. Returns whether one of them is NaN.
    #[inline(always)]
    fn fill_distances(&self, terms: RowTerms, weight: f32, products: &[i32], distances: &mut [f32]) -> bool {
        let others = self.adds.iter().zip(&self.units).zip(&self.limits);
        let mut has_gaps = false;
        for ((distance, product), ((add, unit), limit)) in distances.iter_mut().zip(products).zip(others) {
            *distance = terms.distance(RowTerms { add: *add, unit: *unit, limit: *limit }, weight, *product);
            has_gaps |= distance.is_nan();
        }
        has_gaps
    }
}

/// A row that is compared with others.
pub(super) struct CodedRow<'a> {
    metric: &'a CodeMetric<'a>,
    row: u32,
    bytes: &'a [i8],
    terms: RowTerms,
}

impl CodedRow<'_> {
    #[inline]
    fn finish(&self, other: u32, product: i32) -> u32 {
        let distance = self.terms.distance(self.metric.terms[other as usize], self.metric.weight, product);
        to_ordered(if distance.is_nan() { self.metric.vectors.between(self.row, other) } else { distance })
    }
}

impl QueryDistance for CodedRow<'_> {
    #[inline]
    fn one(&mut self, row: u32) -> u32 {
        self.finish(row, (CODE_KERNELS.bytes)(self.bytes, self.metric.codes.row(row).bytes))
    }

    #[inline]
    fn four(&mut self, rows: [u32; 4]) -> [u32; 4] {
        let products =
            (CODE_KERNELS.bytes_four)(self.bytes, &rows.map(|row| self.metric.codes.row(row).bytes));
        std::array::from_fn(|i| self.finish(rows[i], products[i]))
    }

    #[inline]
    fn prefetch_row(&self, row: u32) {
        self.metric.codes.prefetch(row);
    }
}
