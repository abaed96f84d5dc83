//! Distances between rows, computed from their scalar codes. The build of a graph uses them.

use super::super::Distance;
use super::super::distance::code_kernels::CODE_KERNELS;
use super::{Codes, RowCode, RowCodes, dot};

/// A row that is compared with others.
#[derive(Clone, Copy, Debug)]
pub struct CodedRowQuery<'a> {
    codes: RowCodes<'a>,
    bytes: &'a [i8],
    /// Part of the distance that is the same for all other rows.
    base: f32,
    /// Factor of a product of codes, to be multiplied with the unit of the other row.
    scale: f32,
}

impl<'a> CodedRowQuery<'a> {
    pub(super) fn new(codes: &'a Codes, row: u32) -> CodedRowQuery<'a> {
        let (row_codes, centre) = (codes.row_codes(), &codes.centre);
        let RowCode { bytes, add, unit } = row_codes.row(row);
        let (base, weight) = match codes.header.distance {
            Distance::Euclidean => (add, -2.0),
            // This is `1 - dot(row - centre, centre)`, since `add` is `-dot(row, centre)`.
            Distance::Cosine => (1.0 + add + dot(centre, centre), -1.0),
            _ => (add + dot(centre, centre), -1.0),
        };
        CodedRowQuery { codes: row_codes, bytes, base, scale: weight * unit }
    }

    #[inline]
    fn finish(&self, row: RowCode<'_>, product: i32) -> f32 {
        self.base + row.add + self.scale * row.unit * product as f32
    }

    #[inline]
    pub(in super::super) fn one(&self, row: u32) -> f32 {
        let row = self.codes.row(row);
        self.finish(row, (CODE_KERNELS.bytes)(self.bytes, row.bytes))
    }

    #[inline]
    pub(in super::super) fn four(&self, rows: [u32; 4]) -> [f32; 4] {
        let rows = rows.map(|row| self.codes.row(row));
        let products = (CODE_KERNELS.bytes_four)(self.bytes, &rows.map(|row| row.bytes));
        std::array::from_fn(|i| self.finish(rows[i], products[i]))
    }

    #[inline]
    pub(in super::super) fn prefetch(&self, row: u32) {
        self.codes.prefetch(row);
    }
}
