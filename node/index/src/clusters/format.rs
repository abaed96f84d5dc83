//! The file of a cluster index.
//!
//! ```text
//! 128 bytes    magic (8), then u32: version, distance, words per row, rows, lists, blocks, rows with duplicates (0 or all);
//!              query length f32, seed u64, length of the row codes u64, a [`Calibration`], zeros, CRC-32 of all before
//! centre       width x f32
//! lists        per list: first block u32, end of its blocks u32, term, stretch and squared length f32 each,
//!              1 if it is far and else 0, u32; padded to 64 bytes
//! links        per list: the numbers of 24 near lists, u32 each; padded to 64 bytes
//! routing      blocks with the sketches of the centroids
//! centroids    per list: width x f32
//! blocks       blocks with the sketches of the rows, list by list; their links are row numbers
//! duplicates   see [`Duplicates`]; padded to 64 bytes
//! row codes    see [`Codes`]; none if the distance has no codes
//! checksums    CRC-32 of each 4,096 bytes before, without the header: see [`checksums`]
//! ```
//!
//! A block contains 32 sketches: see [`link_sketches`]. Numbers are little-endian. Opening checks everything
//! up to the links, and the duplicates. The rest is checked after searches have read it; damage there causes
//! wrong results, but never a panic.

use std::ops::Range;

use super::checksums::HEADER;
use super::{checksums, space};
use crate::codes::link_sketches;
use crate::{Calibration, Distance, IndexError, MAX_ROWS, PackedMetric, calibration, u64_at};

pub(super) const MAGIC: [u8; 8] = *b"FLCLUST\n";
const VERSION: u32 = 1;
pub(super) const LINE: usize = 64;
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
    /// See [`stretch`](super::kmeans::stretch).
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
    pub fn encode(&self) -> [u8; HEADER] {
        let distance =
            DISTANCES.iter().position(|distance| *distance == self.distance).unwrap_or(DISTANCES.len());
        let words = [
            VERSION,
            distance as u32,
            self.words,
            self.rows,
            self.lists,
            self.blocks,
            if self.has_duplicates { self.rows } else { 0 },
            self.query_length.to_bits(),
        ];
        let mut bytes = [0; HEADER];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..40].copy_from_slice(words.map(u32::to_le_bytes).as_flattened());
        bytes[40..56].copy_from_slice([self.seed, self.codes_len].map(u64::to_le_bytes).as_flattened());
        bytes[CALIBRATION..][..calibration::BYTES].copy_from_slice(&self.calibration.to_bytes());
        let crc = crc32fast::hash(&bytes[..HEADER - 4]);
        bytes[HEADER - 4..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads the header of a file, and checks the length of the file.
    pub fn decode(file: &[u8]) -> Result<ClustersHeader, IndexError> {
        let bytes = file.first_chunk::<HEADER>().filter(|bytes| bytes[..8] == MAGIC);
        let bytes = bytes.ok_or(IndexError::WrongMagic)?;
        let words: [u32; HEADER / 4] = bytemuck::cast::<_, [u32; HEADER / 4]>(*bytes).map(u32::from_le);
        if words[2] != VERSION {
            return Err(IndexError::UnsupportedVersion(words[2]));
        }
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
            calibration: bytes[CALIBRATION..].first_chunk().map(Calibration::from_bytes).unwrap_or_default(),
        };
        let is_sound = header.words > 0 && header.width() <= WIDTH_MAX && header.rows as usize <= MAX_ROWS;
        if crc32fast::hash(&bytes[..HEADER - 4]) != words[HEADER / 4 - 1] || !is_sound {
            return Err(IndexError::InvalidHeader);
        }
        let covered_len = (header.duplicates().end as u64).saturating_add(header.codes_len);
        let expected = covered_len.saturating_add(checksums::table_len(covered_len));
        if expected != file.len() as u64 {
            return Err(IndexError::WrongLength { expected, actual: file.len() as u64 });
        }
        Ok(header)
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
