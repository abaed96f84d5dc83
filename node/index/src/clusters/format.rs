//! The file of a cluster index.
//!
//! ```text
//! 128 bytes    magic (8), then u32: version, distance, words per row, rows, lists, blocks, rows with
//!              duplicates (0 or all); query length f32, seed u64, length of the row codes u64, a
//!              [`Calibration`], then u32: [`REVISION`], changed rows, 1 after removed rows, 1 if it is
//!              coarse, number of copies; zeros, CRC-32 of all before
//! centre       width x f32
//! lists        per list: first block u32, end of its blocks u32, term, stretch and squared length f32 each,
//!              1 if it is far and else 0, u32; padded to 64 bytes
//! links        per list: the numbers of up to 24 lists, u32 each; padded to 64 bytes
//! routing      blocks with the sketches of the centroids
//! centroids    per list: width x f32
//! blocks       blocks with the sketches of the rows, list by list; their links are row numbers,
//!              with a mark for [copies](super::copies)
//! duplicates   see [`Duplicates`]; padded to 64 bytes
//! row codes    see [`Codes`]; none if the distance has no codes
//! checksums    CRC-32 of each 4,096 bytes before, without the header: see [`checksums`]
//! ```
//!
//! A block contains 32 sketches: see [`link_sketches`]. Numbers are little-endian. Opening checks everything
//! up to the links, and the duplicates. The rest is checked after a search has read it, and before its result
//! is used. So damage there must never cause a panic.

use std::ops::Range;

use super::checksums::HEADER;
use super::{checksums, space};
use crate::codes::link_sketches;
use crate::file_format::{IndexFormat, LINE, check_header, check_len, u64_at};
use crate::{Calibration, Distance, IndexError, MAX_ROWS, PackedMetric, calibration};

pub(super) const FORMAT: IndexFormat<{ HEADER / 4 }> = IndexFormat { magic: *b"FLCLUST\n", version: 1 };
/// The method of the build. Files with 0 have coarser assignments and other links, and their calibration
/// counts lists. Every version can search the files of every revision.
pub(super) const REVISION: u32 = 1;
/// Number of links of a list.
pub(super) const LINKS: usize = 24;
/// Offset of the calibration in the header.
const CALIBRATION: usize = 56;
/// Maximum number of values of a vector.
const WIDTH_MAX: usize = 1 << 16;

/// The position of a distance in this table is its number in the header.
const DISTANCES: [Distance; 14] = [
    Distance::Dot,
    Distance::Cosine,
    Distance::Euclidean,
    Distance::Manhattan,
    Distance::UnnormalizedCosine,
    Distance::Hamming,
    Distance::Half(PackedMetric::Dot),
    Distance::Half(PackedMetric::Angle),
    Distance::Half(PackedMetric::Euclidean),
    Distance::Half(PackedMetric::Manhattan),
    Distance::Byte(PackedMetric::Dot),
    Distance::Byte(PackedMetric::Angle),
    Distance::Byte(PackedMetric::Euclidean),
    Distance::Byte(PackedMetric::Manhattan),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ClustersHeader {
    pub distance: Distance,
    pub words: u32,
    pub rows: u32,
    pub lists: u32,
    pub blocks: u32,
    pub has_duplicates: bool,
    pub query_length: f32,
    pub seed: u64,
    /// Length of the row codes in bytes.
    pub codes_len: u64,
    pub calibration: Calibration,
    pub revision: u32,
    /// Number of rows that updates have encoded or removed since the calibration.
    pub changed_rows: u32,
    pub has_removed_rows: bool,
    pub is_coarse: bool,
    /// Number of rows with a second sketch in the lists.
    pub copies: u32,
}

/// The ranges of the sections up to the blocks, in bytes after the header.
#[derive(Clone, Debug)]
pub(super) struct BodyLayout {
    pub centre: Range<usize>,
    pub lists: Range<usize>,
    pub links: Range<usize>,
    pub routing: Range<usize>,
    pub centroids: Range<usize>,
    pub blocks: Range<usize>,
    /// Length of one block.
    pub block_len: usize,
}

/// The entry of a list in the table.
#[derive(Clone, Debug, Default)]
pub(super) struct List {
    pub blocks: Range<u32>,
    /// The mean of the terms of its rows; see [`space`].
    pub term: f32,
    /// See [`stretch`](super::points::stretch).
    pub stretch: f32,
    /// Squared length of the centroid.
    pub squared_length: f32,
    /// Whether its rows are much nearer to each other than to the centre of the space. A search then creates
    /// lookup tables for this list alone, because the rounding of the common ones would exceed the
    /// differences between the rows.
    pub is_far: bool,
}

impl List {
    pub const WORDS: usize = 6;
    pub const LEN: usize = 4 * List::WORDS;

    pub fn encode(&self) -> [u32; List::WORDS] {
        let [term, stretch, squared_length] =
            [self.term, self.stretch, self.squared_length].map(f32::to_bits);
        [self.blocks.start, self.blocks.end, term, stretch, squared_length, u32::from(self.is_far)]
            .map(u32::to_le)
    }

    pub fn decode(words: [u32; List::WORDS]) -> List {
        let [start, end, term, stretch, squared_length, is_far] = words.map(u32::from_le);
        let [term, stretch, squared_length] = [term, stretch, squared_length].map(f32::from_bits);
        List { blocks: start..end, term, stretch, squared_length, is_far: is_far != 0 }
    }

    /// Returns the mean squared length of its rows.
    pub fn rows_squared_length(&self) -> f32 {
        self.stretch * self.stretch * self.squared_length
    }

    /// Returns the value by which lists are ordered: the squared distance from a query to the stretched
    /// centroid, plus the term. The arguments are the squared length of the query and its squared distance to
    /// the centroid.
    pub fn rank(&self, query_squared: f32, squared_distance: f32) -> f32 {
        let stretch = self.stretch;
        stretch * squared_distance
            + (stretch - 1.0) * (stretch * self.squared_length - query_squared)
            + self.term
    }
}

impl ClustersHeader {
    pub fn encode(&self) -> Vec<u8> {
        let distance =
            DISTANCES.iter().position(|distance| *distance == self.distance).unwrap_or(DISTANCES.len());
        let grouped_rows = if self.has_duplicates { self.rows } else { 0 };
        let query_length = self.query_length.to_bits();
        let words =
            [distance as u32, self.words, self.rows, self.lists, self.blocks, grouped_rows, query_length];
        let rest = [
            &self.calibration.to_bytes()[..],
            bytemuck::cast_slice(&[
                self.revision,
                self.changed_rows,
                self.has_removed_rows.into(),
                self.is_coarse.into(),
                self.copies,
            ]),
        ]
        .concat();
        FORMAT.encode(&words, &[self.seed, self.codes_len], &rest)
    }

    /// Reads the header of a file, and checks the length of the file.
    pub fn decode(file: &[u8]) -> Result<ClustersHeader, IndexError> {
        let words = FORMAT.decode(file)?;
        let distance = *DISTANCES.get(words[3] as usize).ok_or(IndexError::InvalidHeader)?;
        let header = ClustersHeader {
            distance,
            words: words[4],
            rows: words[5],
            lists: words[6],
            blocks: words[7],
            has_duplicates: words[8] != 0,
            query_length: f32::from_bits(words[9]),
            seed: u64_at(&words, 10),
            codes_len: u64_at(&words, 12),
            calibration: file[CALIBRATION..].first_chunk().map(Calibration::from_bytes).unwrap_or_default(),
            revision: words[(CALIBRATION + calibration::BYTES) / 4],
            changed_rows: words[(CALIBRATION + calibration::BYTES) / 4 + 1],
            has_removed_rows: words[(CALIBRATION + calibration::BYTES) / 4 + 2] != 0,
            is_coarse: words[(CALIBRATION + calibration::BYTES) / 4 + 3] != 0,
            copies: words[(CALIBRATION + calibration::BYTES) / 4 + 4],
        };
        check_header(header.words > 0 && header.width() <= WIDTH_MAX && header.rows as usize <= MAX_ROWS)?;
        let covered_len = (header.duplicates().end as u64).saturating_add(header.codes_len);
        check_len(file, covered_len.saturating_add(checksums::table_len(covered_len)))?;
        Ok(header)
    }

    /// Returns the share of the rows with a copy, 0 to 1.
    pub fn copy_share(&self) -> f64 {
        (f64::from(self.copies) / f64::from(self.rows.max(1))).min(1.0)
    }

    /// Returns the number of values of a point.
    pub fn width(&self) -> usize {
        space::width(self.distance, self.words as usize)
    }

    /// Cannot overflow, because the width and all counts are bounded.
    pub fn layout(&self) -> BodyLayout {
        let list_count = self.lists as usize;
        let block_len = link_sketches::block_words(self.width()) * 4;
        let centre = 0..self.width() * 4;
        let lists = centre.end..centre.end + (list_count * List::LEN).next_multiple_of(LINE);
        let links = lists.end..lists.end + (list_count * LINKS * 4).next_multiple_of(LINE);
        let routing = links.end..links.end + link_sketches::blocks(list_count) * block_len;
        let centroids = routing.end..routing.end + list_count * self.width() * 4;
        let blocks = centroids.end..centroids.end + self.blocks as usize * block_len;
        BodyLayout { centre, lists, links, routing, centroids, blocks, block_len }
    }

    /// Returns the range of the row codes in the file.
    pub fn row_codes(&self) -> Range<usize> {
        let start = self.duplicates().end;
        start..start + self.codes_len as usize
    }

    /// Returns the number of words of the duplicates.
    pub fn duplicate_words(&self) -> usize {
        if self.has_duplicates { 2 * self.rows as usize } else { 0 }
    }

    /// Returns the range of the duplicates in the file, with their padding.
    pub fn duplicates(&self) -> Range<usize> {
        let start = HEADER + self.layout().blocks.end;
        start..start + (self.duplicate_words() * 4).next_multiple_of(LINE)
    }
}
