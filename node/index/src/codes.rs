//! Quantized codes of vectors. A search reads the codes first, and only a few full vectors.
//!
//! The centre of the rows, a median, is subtracted from each row, and the result is rotated ([`Rotation`]).
//! There are three kinds of codes. Each gives an estimate of the dot product of the centred query and the
//! centred row, and thus of every supported [`Distance`]:
//!
//! * **Scalar codes**: one byte per value, a multiple of 1/127 of the largest value of the row. The rounding
//!   error is usually far smaller than the differences between neighbours.
//! * **Sketches**: one bit per value, its sign, as in RaBitQ (Gao & Long, SIGMOD 2024). Over random
//!   rotations, the estimate is unbiased. Its error is below a bound that is known for each row, with a
//!   probability that depends on the factor of the bound.
//! * **Product codes**: one byte per subvector of eight values, the number of the nearest of 256 centroids
//!   (product quantization: Jégou, Douze & Schmid, TPAMI 2011; see [`codebooks`]). They are as small as
//!   sketches but more accurate.
//!
//! Each estimate has an error that grows with the distances of the row and the query from the centre. It
//! determines which rows are re-ranked ([`Shortlist`](crate::Shortlist)), so data that suits the codes badly
//! costs time, not recall.
//!
//! **A graph search** reads the links of a vertex together with the sketches of the linked rows
//! ([`link_sketches`]), as in SymphonyQG (Gou, Gao, Xu & Long, SIGMOD 2025). They are stored in one block,
//! and one kernel call determines which links may be near enough. The search reads scalar codes only for
//! these. **A scan** of scattered rows reads the separate sketch of each row ([`scan`]). With product codes,
//! both use lookup tables of the query ([`product_query`]). **A build** of a graph uses scalar codes, so the
//! codes of the rows are created before the graph, and the sketches of the links after it.
//!
//! The [`CodeKind`] determines which codes are stored. With 384 dims and 32 links, `Scalar` stores scalar
//! codes and both kinds of sketches (2,504 bytes per row), `Binary` only the sketch of each row (64 bytes),
//! and `Product` only product codes (56 bytes).
//!
//! ```text
//! 64 bytes   magic (8), version u32, dims u32, rows u64, seed u64, distance u32, blocks per vertex u32, kind
//!            u32, zeros, CRC-32
//! centre     dims x f32, padded with zeros to a multiple of 64 bytes
//! codebooks  a codebook per subvector, see [`codebooks`]
//! rows       per row: a byte per value, padded with zeros to a multiple of 32, or a byte per subvector; then
//!            `add` and `unit`, f32 each; the section is padded to a multiple of 64
//! sketches   per row, see [`sketch`]; the section is padded to a multiple of 64
//! links      per row: the sketches of its links, see [`link_sketches`]
//! ```
//!
//! Numbers are little-endian. Opening checks only the header, which
//! makes it fast. The rest is checked with the whole file. Damage there only causes wrong results, never a
//! panic.

mod centred_vector;
pub mod codebooks;
pub mod link_sketches;
pub mod packed;
mod parallel;
pub mod product_query;
pub(crate) mod scalar_query;
pub mod scan;
pub mod sketch;
mod sketch_query;
pub(crate) mod sketch_writer;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;

use bytes::{Bytes, BytesMut};

use self::centred_vector::CentredVector;
use self::codebooks::Codebooks;
use self::link_sketches::LinkSketches;
use self::packed::PackedCodes;
use self::parallel::{RowParts, in_parallel};
pub use self::product_query::ProductQuery;
pub use self::scalar_query::ScalarQuery;
pub use self::sketch_query::SketchQuery;
use super::distance::code_kernels::SketchTable;
use super::distance::prefetch::prefetch;
use super::distance::product_kernels::CentroidBlock;
use super::distance::vectorized::vectorized;
use super::file_format::{IndexFormat, LINE, aligned, aligned_zeros, check_header, check_len, u64_at};
use super::rotation::Rotation;
use super::{BuildInput, Cancelled, Distance, Duplicates, IndexError};

const FORMAT: IndexFormat<{ HEADER / 4 }> = IndexFormat { magic: *b"FLCODES\n", version: 2 };
const HEADER: usize = 64;
/// The position of a distance or a kind in these tables is its number in the header.
const DISTANCES: [Distance; 3] = [Distance::Dot, Distance::Cosine, Distance::Euclidean];
const KINDS: [CodeKind; 3] = [CodeKind::Scalar, CodeKind::Binary, CodeKind::Product];
/// Length of `add` and `unit` after the bytes of a row.
const FACTORS: usize = 8;
/// Cache lines of a code to prefetch: all lines of a scalar code with 384 dims.
const LINES_AHEAD: usize = 7;

/// Determines which codes are stored. Files contain the position of the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CodeKind {
    /// Scalar codes, sketches, and sketches of the links.
    Scalar,
    /// Sketches.
    Binary,
    /// Product codes and their codebooks.
    Product,
}

/// Build parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CodeBuildParams {
    /// The codes to store.
    pub kind: CodeKind,
    /// Maximum number of links per vertex on layer 0 of the graph.
    pub links: usize,
    /// Seed of the random rotation and of the codebooks.
    pub seed: u64,
}

/// The quantized codes of a block of rows.
pub struct Codes {
    bytes: Bytes,
    header: CodesHeader,
    layout: CodesLayout,
    centre: Vec<f32>,
    rotation: Rotation,
    /// See [`Codes::all_packed`].
    packed: OnceLock<Box<PackedCodes>>,
}

/// The contents of the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CodesHeader {
    dims: usize,
    len: usize,
    seed: u64,
    distance: Distance,
    /// Blocks of link sketches per vertex.
    blocks: usize,
    kind: CodeKind,
}

/// The start of each section, and the length of a row's part of it, in bytes.
#[derive(Clone, Copy, Debug)]
struct CodesLayout {
    codebooks: usize,
    rows: usize,
    row: usize,
    sketches: usize,
    sketch: usize,
    fans: usize,
    end: usize,
}

/// The scalar or product code of a row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowCode<'a> {
    pub bytes: &'a [i8],
    /// Part of the distance that is the same for all queries.
    pub add: f32,
    /// Factor that converts a product of codes to a dot product.
    pub unit: f32,
}

/// The scalar or product codes of all rows. A search looks up their memory once, not for each row, because
/// that takes several calls.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowCodes<'a> {
    bytes: &'a [u8],
    /// Length of a row's code in bytes.
    stride: usize,
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    -Distance::Dot.between(a, b)
}

impl CodesHeader {
    /// Returns the buffer for the whole file, with the header and the centre.
    fn start_file(self, centre: &[f32]) -> BytesMut {
        // Codes do not support the other distances. `decode` rejects their number.
        let distance = DISTANCES.iter().position(|other| *other == self.distance).unwrap_or(usize::MAX);
        let rest = [distance as u32, self.blocks as u32, self.kind as u32];
        let header =
            FORMAT.encode(&[self.dims as u32], &[self.len as u64, self.seed], bytemuck::cast_slice(&rest));
        let mut buffer = aligned_zeros(self.layout().end);
        buffer[..HEADER].copy_from_slice(&header);
        buffer[HEADER..][..size_of_val(centre)].copy_from_slice(bytemuck::cast_slice(centre));
        buffer
    }

    fn decode(bytes: &[u8]) -> Result<CodesHeader, IndexError> {
        let words = FORMAT.decode(bytes)?;
        let distance = *DISTANCES.get(words[8] as usize).ok_or(IndexError::InvalidHeader)?;
        let kind = *KINDS.get(words[10] as usize).ok_or(IndexError::InvalidHeader)?;
        let dims = words[3] as usize;
        let blocks = words[9] as usize;
        let len = u64_at(&words, 4);
        check_header((1..=1 << 16).contains(&dims) && blocks <= 8 && len <= super::MAX_ROWS as u64)?;
        Ok(CodesHeader { dims, len: len as usize, seed: u64_at(&words, 6), distance, blocks, kind })
    }

    /// Returns the length of a row's code in bytes, without `add` and `unit`.
    fn width(self) -> usize {
        match self.kind {
            CodeKind::Scalar => self.dims.next_multiple_of(32),
            CodeKind::Binary => 0,
            CodeKind::Product => codebooks::subvectors(self.dims),
        }
    }

    /// Cannot overflow, because dims, rows and blocks are bounded.
    fn layout(self) -> CodesLayout {
        let (row, sketch, codebook) = match self.kind {
            CodeKind::Scalar => (self.width() + FACTORS, sketch::len(self.dims), 0),
            CodeKind::Binary => (0, sketch::len(self.dims), 0),
            CodeKind::Product => (self.width() + FACTORS, 0, codebooks::len(self.dims, self.len)),
        };
        let codebooks = HEADER + (self.dims * 4).next_multiple_of(LINE);
        let rows = codebooks + codebook.next_multiple_of(LINE);
        let sketches = rows + (self.len * row).next_multiple_of(LINE);
        let fans = sketches + (self.len * sketch).next_multiple_of(LINE);
        let end = fans + self.len * link_sketches::block_words(self.dims) * 4 * self.blocks;
        CodesLayout { codebooks, rows, row, sketches, sketch, fans, end }
    }
}

impl Codes {
    /// Creates the codes of `rows`. [`Codes::add_link_sketches`] adds the sketches of the links. Equal rows
    /// count once for the centre and the codebooks, so copies do not reduce the accuracy of other rows.
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub fn build(
        input: BuildInput<'_>,
        duplicates: Duplicates<'_>,
        params: CodeBuildParams,
    ) -> Result<Codes, Cancelled> {
        let BuildInput { rows, distance, .. } = input;
        let CodeBuildParams { kind, links, seed } = params;
        let dims = rows.dims();
        let len = rows.len();
        let blocks = match kind {
            CodeKind::Scalar => link_sketches::blocks(links),
            CodeKind::Binary | CodeKind::Product => 0,
        };
        let header = CodesHeader { dims, len, seed, distance, blocks, kind };
        let layout = header.layout();
        let centre = duplicates.centre(rows);
        let rotation = Rotation::new(dims, seed);
        let mut buffer = header.start_file(&centre);
        let centred_row = |row: u32| CentredVector::of_row(rows.row(row), &centre, &rotation, Vec::new());
        let codebooks = match kind {
            CodeKind::Product => Some(Codebooks::train(input, duplicates, centred_row, seed)?),
            CodeKind::Scalar | CodeKind::Binary => None,
        };
        let codebook_bytes = codebooks.as_ref().map_or(&[][..], Codebooks::bytes);
        buffer[layout.codebooks..layout.codebooks + codebook_bytes.len()].copy_from_slice(codebook_bytes);
        let (bytes, sketches) = buffer[layout.rows..layout.fans].split_at_mut(layout.sketches - layout.rows);
        let codes = RowParts::new(bytes, layout.row);
        let sketches = RowParts::new(sketches, layout.sketch);
        in_parallel(input, len, codes, sketches, &|row, code, sketch, buffer| {
            let centred = CentredVector::of_row(rows.row(row), &centre, &rotation, std::mem::take(buffer));
            let add = match distance {
                Distance::Euclidean => centred.length * centred.length,
                _ => -dot(rows.row(row), &centre),
            };
            sketch::write(&centred.values, centred.length, add, sketch);
            match &codebooks {
                Some(codebooks) => codebooks.write(&centred, add, code),
                None => write_bytes(&centred.values, add, code),
            }
            *buffer = centred.values;
        })?;
        Ok(Codes { bytes: buffer.freeze(), header, layout, centre, rotation, packed: OnceLock::new() })
    }

    /// Adds the sketches of the links of each vertex.
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub fn add_link_sketches<L: Iterator<Item = u32>>(
        self,
        links_of: impl Fn(u32) -> L + Sync,
        input: BuildInput<'_>,
    ) -> Result<Codes, Cancelled> {
        // Codes that were just built have no other owner, so this does not copy them.
        let mut buffer = BytesMut::from(self.bytes);
        let (code_sections, fans) = buffer.split_at_mut(self.layout.fans);
        let sketches = &code_sections[self.layout.sketches..];
        let dims = self.header.dims;
        let stride = link_sketches::block_words(self.header.dims) * 4 * self.header.blocks;
        let blocks = RowParts::new(fans, stride);
        in_parallel(input, self.header.len, blocks, RowParts::default(), &|vertex, to, _, _| {
            let links = links_of(vertex);
            link_sketches::write_blocks(links, dims, |row| part(sketches, row, self.layout.sketch), to)
        })?;
        Ok(Codes { bytes: aligned(buffer.freeze()), ..self })
    }

    /// Opens codes of `rows` rows over bytes: in place if they are aligned to 4 bytes, otherwise as a copy.
    ///
    /// # Errors
    /// [`IndexError`] if the bytes are not codes or have another number of rows.
    pub fn open(bytes: Bytes, rows: usize) -> Result<Codes, IndexError> {
        let header = CodesHeader::decode(&bytes)?;
        check_header(header.len == rows)?;
        check_len(&bytes, header.layout().end as u64)?;
        Ok(Codes::from_parts(header, aligned(bytes)))
    }

    /// `bytes` must be aligned, and must have the length that follows from the header.
    fn from_parts(header: CodesHeader, bytes: Bytes) -> Codes {
        let centre = bytemuck::cast_slice(&bytes[HEADER..][..header.dims * 4]).to_vec();
        let rotation = Rotation::new(header.dims, header.seed);
        Codes { bytes, header, layout: header.layout(), centre, rotation, packed: OnceLock::new() }
    }

    /// Values per row.
    pub fn dims(&self) -> usize {
        self.header.dims
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.header.len
    }

    /// True if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.header.len == 0
    }

    /// Returns which codes are stored.
    pub fn kind(&self) -> CodeKind {
        self.header.kind
    }

    /// Returns the codes as bytes for [`Codes::open`].
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Prepares a query for scalar codes and the sketches of links.
    pub fn scalar_query(&self, query: &[f32]) -> ScalarQuery<'_> {
        ScalarQuery::new(self, &self.centred(query))
    }

    /// Prepares a query for product codes.
    pub fn product_query(&self, query: &[f32]) -> ProductQuery<'_> {
        ProductQuery::new(self, &self.centred(query))
    }

    /// Returns the squared length of the centre.
    pub(crate) fn squared_centre(&self) -> f32 {
        dot(&self.centre, &self.centre)
    }

    fn centred(&self, query: &[f32]) -> CentredVector {
        CentredVector::of_query(query, &self.centre, &self.rotation, self.header.distance)
    }

    #[inline]
    fn row_bytes(&self, section_start: usize, row: u32, len: usize) -> &[u8] {
        let start = section_start + row as usize * len;
        self.bytes().get(start..start + len).unwrap_or_default()
    }

    /// Returns the codes of the rows, without the padding after the last one.
    pub(crate) fn row_codes(&self) -> RowCodes<'_> {
        let start = self.layout.rows;
        let stride = self.layout.row;
        let bytes = self.bytes().get(start..start + self.header.len * stride).unwrap_or_default();
        RowCodes { bytes, stride }
    }

    /// Returns the codebook of each subvector.
    fn codebooks(&self) -> impl Iterator<Item = &[CentroidBlock]> {
        let bytes = self.bytes().get(self.layout.codebooks..self.layout.rows).unwrap_or_default();
        codebooks::read(bytes, codebooks::centroid_blocks(self.header.len))
    }

    /// Returns the sketches of all rows.
    #[inline]
    fn sketches(&self) -> SketchTable<'_> {
        let bytes = self.bytes().get(self.layout.sketches..self.layout.fans).unwrap_or_default();
        SketchTable { bytes, stride: self.layout.sketch }
    }

    #[inline]
    pub(super) fn prefetch_sketch(&self, row: u32) {
        prefetch(self.row_bytes(self.layout.sketches, row, self.layout.sketch), 4);
    }

    /// Returns the sketches of the links of all vertices.
    pub(super) fn link_sketches(&self) -> LinkSketches<'_> {
        let bytes = self.bytes.get(self.layout.fans..).unwrap_or_default();
        LinkSketches::new(bytes, self.header.dims, self.header.blocks)
    }
}

impl<'a> RowCodes<'a> {
    /// Returns the code of a row. A row that does not exist has an infinite distance.
    #[inline]
    pub fn row(&self, row: u32) -> RowCode<'a> {
        RowCode::read(part(self.bytes, row, self.stride))
    }

    /// Number of bytes of a code, without its factors.
    pub fn width(&self) -> usize {
        self.stride.saturating_sub(FACTORS)
    }

    #[inline]
    pub fn prefetch(&self, row: u32) {
        prefetch(part(self.bytes, row, self.stride), LINES_AHEAD);
    }
}

impl RowCode<'_> {
    /// Reads the code of a row in place. Without bytes, the distance is infinite.
    #[inline]
    fn read(bytes: &[u8]) -> RowCode<'_> {
        match bytes.split_last_chunk::<FACTORS>() {
            Some((bytes, [a, b, c, d, e, f, g, h])) => RowCode {
                bytes: bytemuck::cast_slice(bytes),
                add: f32::from_le_bytes([*a, *b, *c, *d]),
                unit: f32::from_le_bytes([*e, *f, *g, *h]),
            },
            _ => RowCode { bytes: &[], add: f32::INFINITY, unit: 0.0 },
        }
    }

    /// Returns the error of 32-bit floats in a distance with the query's `base`. The terms can be much larger
    /// than their sum.
    #[inline]
    fn rounding_error(self, base: f32) -> f32 {
        f32::EPSILON * (base.abs() + self.add.abs())
    }
}

/// Returns the part of a section that belongs to a row.
#[inline]
fn part(section: &[u8], row: u32, len: usize) -> &[u8] {
    let start = row as usize * len;
    section.get(start..start + len).unwrap_or_default()
}

impl std::fmt::Debug for Codes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Codes").field("header", &self.header).finish_non_exhaustive()
    }
}

/// Writes the scalar code of a row, followed by `add` and `unit`. Writes nothing if the section is empty.
fn write_bytes(values: &[f32], add: f32, to: &mut [u8]) {
    let Some((code, factors)) = to.split_last_chunk_mut::<FACTORS>() else { return };
    let unit = quantize(values, bytemuck::cast_slice_mut(code));
    factors[..4].copy_from_slice(&add.to_le_bytes());
    factors[4..].copy_from_slice(&unit.to_le_bytes());
}

/// Rounds the values to multiples of a step, so that the largest becomes 127, and returns the step. It is 0
/// if all values are zero or one is not finite.
fn quantize(values: &[f32], code: &mut [i8]) -> f32 {
    vectorized(
        #[inline(always)]
        || {
            // The bits of positive floats have the order of the floats, and a maximum of integers is
            // vectorized.
            let max = f32::from_bits(values.iter().fold(0, |max, value| max.max(value.abs().to_bits())));
            let unit = if max.is_finite() { max / 127.0 } else { 0.0 };
            let scale = if unit > 0.0 { unit.recip() } else { 0.0 };
            for (to, value) in code.iter_mut().zip(values) {
                *to = nearest(value * scale);
            }
            unit
        },
    )
}

/// Adding this to a small number leaves the nearest integer in the lowest bits. This is faster than a cast,
/// which also checks the range.
const ROUNDING: f32 = (3 << 22) as f32;

/// Rounds a value from -127 to 127 to the nearest integer.
#[inline(always)]
fn nearest(value: f32) -> i8 {
    ((value + ROUNDING).to_bits().wrapping_sub(ROUNDING.to_bits()) as i32).clamp(-127, 127) as i8
}
