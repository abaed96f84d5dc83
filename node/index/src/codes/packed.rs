//! The codes of selected rows in one contiguous block: sketches, or product codes if there are no sketches.
//!
//! For a filter that is used repeatedly, the codes of its rows are copied once. A scan then reads contiguous
//! memory, which takes a fraction of the time of scattered sketches. See the benchmark results for 8,901 of
//! 100,000 x 384 (2026-11). Scans of a large share of the rows of a graph use one copy of all its sketches.

use bytes::BytesMut;
use flotilla_meter as meter;

use super::super::distance::code_kernels::SketchBlock;
use super::link_sketches::{self, LinkSketches};
use super::{CodeKind, Codes, RowCode, part};
use crate::file_format::aligned_zeros;
use crate::metered;

/// A scattered sketch costs as much as this many packed ones.
const PACKED_PER_SCATTERED: usize = 3;
/// Maximum number of rows of [`Codes::all_packed`].
const ALL_ROWS_MAX: usize = 1 << 18;

impl Codes {
    /// Whether a scan of this number of rows is faster with the packed sketches of all rows.
    pub(crate) fn scans_all_packed(&self, accepted: usize) -> bool {
        self.kind() == CodeKind::Scalar && self.len() <= ALL_ROWS_MAX.min(accepted * PACKED_PER_SCATTERED)
    }

    /// Returns the cost of a scan of this number of rows, in packed sketches.
    pub(crate) fn scan_cost(&self, accepted: usize) -> usize {
        if self.scans_all_packed(accepted) { self.len() } else { accepted * PACKED_PER_SCATTERED }
    }

    /// Returns the sketches of all rows. The first call copies them, which adds 3 % to the memory of a graph.
    pub(crate) fn all_packed(&self) -> &PackedCodes {
        self.packed.get().unwrap_or_else(|| {
            // The meter can pause this search, so no other one may wait for the copy.
            let packed = Box::new(PackedCodes::new(self, 0..self.len() as u32));
            self.packed.get_or_init(|| packed)
        })
    }
}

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
