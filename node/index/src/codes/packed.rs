//! The codes of selected rows in one contiguous block: sketches, or product codes if there are no sketches.
//!
//! For a filter that is used repeatedly, the codes of its rows are copied once. A scan then reads contiguous
//! memory, which takes a fraction of the time of scattered sketches. See the benchmark results for 8,901 of
//! 100,000 x 384 (2026-11).

use super::super::distance::code_kernels::SketchBlock;
use super::aligned_bytes::AlignedBytes;
use super::link_sketches::{self, LinkSketches};
use super::{CodeKind, Codes, RowCode, part};

/// The copied codes of selected rows. With 384 dims, it takes 64 bytes per row, or 60 bytes with product
/// codes.
pub struct PackedCodes {
    storage: PackedStorage,
    dims: usize,
    rows: usize,
}

enum PackedStorage {
    Blocks(AlignedBytes),
    Bytes {
        bytes: AlignedBytes,
        /// Length of a row's code in bytes.
        stride: usize,
        rows: Vec<u32>,
    },
}

impl PackedCodes {
    /// Copies the codes of these rows; it ignores rows without a code.
    pub fn new(codes: &Codes, rows: impl Iterator<Item = u32>) -> PackedCodes {
        let rows: Vec<u32> = rows.filter(|row| (*row as usize) < codes.len()).collect();
        let dims = codes.dims();
        let len = rows.len();
        let storage = match codes.kind() {
            CodeKind::Scalar | CodeKind::Binary => PackedStorage::Blocks(blocks(codes, &rows)),
            CodeKind::Product => {
                PackedStorage::Bytes { bytes: bytes(codes, &rows), stride: codes.layout.row, rows }
            }
        };
        PackedCodes { storage, dims, rows: len }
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
        match &self.storage {
            PackedStorage::Blocks(blocks) => blocks.as_ref().len(),
            PackedStorage::Bytes { bytes, rows, .. } => bytes.as_ref().len() + size_of_val(&rows[..]),
        }
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = SketchBlock<'_>> {
        let bytes = match &self.storage {
            PackedStorage::Blocks(blocks) => blocks.as_ref(),
            PackedStorage::Bytes { .. } => &[],
        };
        LinkSketches::new(bytes, self.dims, link_sketches::blocks(self.rows)).blocks_of(0)
    }

    /// Returns the rows with their product codes.
    pub(super) fn rows(&self) -> impl Iterator<Item = (u32, RowCode<'_>)> {
        let (bytes, stride, rows) = match &self.storage {
            PackedStorage::Blocks(_) => (&[][..], 1, &[][..]),
            PackedStorage::Bytes { bytes, stride, rows } => (bytes.as_ref(), *stride, &rows[..]),
        };
        rows.iter().copied().zip(bytes.chunks_exact(stride).map(RowCode::read))
    }
}

fn blocks(codes: &Codes, rows: &[u32]) -> AlignedBytes {
    let dims = codes.dims();
    let mut blocks =
        AlignedBytes::new(link_sketches::blocks(rows.len()) * link_sketches::block_words(dims) * 4);
    let sketches = codes.sketches();
    link_sketches::write_blocks(
        rows.iter().copied(),
        dims,
        |row| part(sketches.bytes, row, sketches.stride),
        blocks.bytes_mut(),
    );
    blocks
}

fn bytes(codes: &Codes, rows: &[u32]) -> AlignedBytes {
    let layout = codes.layout;
    let mut bytes = AlignedBytes::new(rows.len() * layout.row);
    for (to, row) in bytes.bytes_mut().chunks_exact_mut(layout.row).zip(rows) {
        let from = codes.row_bytes(layout.rows, *row, layout.row);
        to.iter_mut().zip(from).for_each(|(to, byte)| *to = *byte);
    }
    bytes
}

impl std::fmt::Debug for PackedCodes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PackedCodes")
            .field("rows", &self.rows)
            .field("dims", &self.dims)
            .finish_non_exhaustive()
    }
}
