//! The codes of selected rows in one contiguous block: sketches, or product codes if there are no sketches.
//!
//! For a filter that is used repeatedly, the codes of its rows are copied once. A scan then reads contiguous
//! memory, which takes a fraction of the time of scattered sketches. See the benchmark results for 8,901 of
//! 100,000 x 384 (2026-11).

use bytes::BytesMut;
use flotilla_meter as meter;

use super::super::distance::code_kernels::SketchBlock;
use super::link_sketches::{self, LinkSketches};
use super::{CodeKind, Codes, RowCode, part};
use crate::file_format::aligned_zeros;
use crate::metered;

/// The copied codes of selected rows. With 384 dims, it takes 64 bytes per row, or 60 bytes with product
/// codes.
#[derive(Default)]
pub struct PackedCodes {
    /// Blocks of sketches; empty with product codes.
    blocks: BytesMut,
    /// Product codes of `stride` bytes each, and their rows; empty with sketches.
    codes: Vec<u8>,
    stride: usize,
    coded_rows: Vec<u32>,
    dims: usize,
    rows: usize,
}

impl PackedCodes {
    /// Copies the codes of these rows; it ignores rows without a code.
    pub fn new(codes: &Codes, rows: impl Iterator<Item = u32>) -> PackedCodes {
        let rows: Vec<u32> = rows.filter(|row| (*row as usize) < codes.len()).collect();
        let dims = codes.dims();
        let empty = PackedCodes { dims, rows: rows.len(), ..PackedCodes::default() };
        if codes.kind() == CodeKind::Product {
            let stride = codes.layout.row;
            let each: Vec<&[u8]> = metered::each(20, &rows)
                .map(|row| codes.row_bytes(codes.layout.rows, *row, stride))
                .collect();
            return PackedCodes { codes: each.concat(), stride, coded_rows: rows, ..empty };
        }
        let mut blocks =
            aligned_zeros(link_sketches::blocks(rows.len()) * link_sketches::block_words(dims) * 4);
        let sketches = codes.sketches();
        let sketch_of = |row| {
            meter::charge(sketches.stride);
            part(sketches.bytes, row, sketches.stride)
        };
        link_sketches::write_blocks(rows.into_iter(), dims, sketch_of, &mut blocks);
        PackedCodes { blocks, ..empty }
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.rows
    }

    /// True if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// Approximate size in bytes.
    pub fn bytes(&self) -> usize {
        self.blocks.len() + self.codes.len() + size_of_val(&self.coded_rows[..])
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = SketchBlock<'_>> {
        LinkSketches::new(&self.blocks, self.dims, link_sketches::blocks(self.rows)).blocks_of(0)
    }

    /// Returns the rows with their product codes.
    pub(super) fn rows(&self) -> impl Iterator<Item = (u32, RowCode<'_>)> {
        self.coded_rows.iter().copied().zip(self.codes.chunks_exact(self.stride.max(1)).map(RowCode::read))
    }
}

impl std::fmt::Debug for PackedCodes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PackedCodes").field("rows", &self.rows).finish_non_exhaustive()
    }
}
