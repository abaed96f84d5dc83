//! The frozen graph: one slice of little-endian `u32` words, identical in memory and in a file.
//!
//! ```text
//! header   48 words: magic (2), version, m, layers, entry, vertices per layer (16), checksum per layer (16),
//!                    1 if there are duplicates or 0, checksum of the duplicates, reserved,
//!                    checksum of the 47 words before
//! layer 0  vertices x 2m   links, ended by NONE
//! layer i  vertices        row of each vertex
//!          vertices        number of the same vertex in layer i - 1
//!          vertices x m    links, ended by NONE
//! duplicates               the groups of equal rows, see [`Duplicates`]
//! ```
//!
//! The entry is a vertex of the top layer. The header has 192 bytes, so layer 0 starts on a cache line of a
//! mapped file. The counts in the header determine the length of the file. [`Graph::open`] checks this length
//! first, then every checksum, then every id. Searches check ids again where that costs nothing, because a
//! mapped file can change. So a damaged file never causes reads out of bounds.

use std::collections::HashSet;
use std::sync::OnceLock;

use bytes::Bytes;
use flotilla_meter as meter;

use super::super::distance::prefetch::prefetch;
use super::super::{Codes, Duplicates, IndexError, PackedCodes};
use super::beam::ScratchPool;
use super::layer::{LAYERS_MAX, Layer, NONE};
use crate::file_format::{IndexFormat, aligned, aligned_zeros, check_header, check_len};

const FORMAT: IndexFormat<HEADER> = IndexFormat { magic: *b"FLHNSW\r\n", version: 1 };
const HEADER: usize = 48;
const COUNTS: usize = 6;
const CHECKSUMS: usize = COUNTS + LAYERS_MAX;
const HAS_DUPLICATES: usize = CHECKSUMS + LAYERS_MAX;
const DUPLICATES_CHECKSUM: usize = HAS_DUPLICATES + 1;
const HEADER_CHECKSUM: usize = HEADER - 1;
/// Maximum number of vertices whose sketches a search scans for its starts.
const START_SKETCHES_MAX: usize = 4096;

/// A frozen graph over a block of rows; see [`super`].
pub struct Graph {
    /// Aligned to 4 bytes.
    bytes: Bytes,
    header: GraphHeader,
    pool: ScratchPool,
    /// The sketches that searches with scalar codes scan for their starts. The first such search copies them.
    start_sketches: OnceLock<Box<PackedCodes>>,
}

/// The data of one finished layer. `rows` and `below` are empty for layer 0.
pub(super) struct LayerParts {
    pub(super) rows: Vec<u32>,
    pub(super) below: Vec<u32>,
    pub(super) links: Vec<u32>,
}

impl Graph {
    /// Creates the frozen graph from finished layers, bottom first, and the words of its [`Duplicates`].
    /// `entry` is a vertex of the last layer.
    pub(super) fn freeze(m: usize, entry: u32, layers: &[LayerParts], duplicates: &[u32]) -> Self {
        let has_duplicates = !duplicates.is_empty();
        let mut header =
            GraphHeader { m, layers: layers.len(), entry, counts: [0; LAYERS_MAX], has_duplicates };
        for (number, layer) in layers.iter().enumerate() {
            header.counts[number] =
                if number == 0 { layer.links.len() / (2 * m) } else { layer.rows.len() } as u32;
        }
        let mut buffer = aligned_zeros(header.words() as usize * 4);
        buffer[..HEADER * 4].copy_from_slice(&header.encode());
        let words: &mut [u32] = bytemuck::cast_slice_mut(&mut buffer);
        let mut start = HEADER;
        let parts = layers.iter().flat_map(|layer| [&layer.rows[..], &layer.below, &layer.links]);
        for part in parts.chain([duplicates]) {
            words[start..][..part.len()].copy_from_slice(part);
            start += part.len();
        }
        header.write_checksums(words);
        Self { bytes: buffer.freeze(), header, pool: ScratchPool::default(), start_sketches: OnceLock::new() }
    }

    /// Returns the graph as bytes for [`Graph::open`].
    pub fn to_bytes(&self) -> Vec<u8> {
        self.bytes.to_vec()
    }

    /// Opens a graph over bytes: in place if they are aligned to 4 bytes, as in a memory map, otherwise as a
    /// copy.
    ///
    /// # Errors
    /// [`IndexError`] if the bytes are not a graph or were changed.
    pub fn open(bytes: Bytes) -> Result<Self, IndexError> {
        let header = GraphHeader::read(&bytes)?;
        let bytes = aligned(bytes);
        header.check(bytemuck::cast_slice(&bytes))?;
        Ok(Self { bytes, header, pool: ScratchPool::default(), start_sketches: OnceLock::new() })
    }

    /// Number of rows in the graph.
    pub fn len(&self) -> usize {
        self.header.counts[0] as usize
    }

    /// True if the graph contains no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the rows that a row links to on layer 0.
    pub(in super::super) fn links(&self, vertex: u32) -> impl Iterator<Item = u32> + '_ {
        self.view().layer(0).block(vertex).iter().copied().take_while(|link| *link != NONE)
    }

    /// Returns the groups of equal rows. Only the first row of each group has links.
    pub fn duplicates(&self) -> Duplicates<'_> {
        self.view().duplicates()
    }

    pub(super) fn view(&self) -> GraphView<'_> {
        GraphView { words: bytemuck::cast_slice(&self.bytes), header: &self.header }
    }

    /// Returns the sketches of vertices of the upper layers, those of higher layers first. `codes` must be
    /// the same in all calls.
    pub(super) fn start_sketches(&self, codes: &Codes) -> &PackedCodes {
        self.start_sketches.get_or_init(|| {
            let view = self.view();
            let mut seen = HashSet::new();
            // The rows of a layer are often sorted by topic, so any prefix must be spread over all of them.
            let rows = (1..view.layers()).rev().flat_map(|number| {
                let mut rows = view.layer(number).rows.to_vec();
                rows.sort_unstable_by_key(|row| row.wrapping_mul(0x9e37_79b9));
                rows
            });
            let rows = rows.filter(|row| seen.insert(*row)).take(START_SKETCHES_MAX);
            // Other searches wait for the result.
            Box::new(meter::uninterrupted(|| PackedCodes::new(codes, rows)))
        })
    }

    pub(super) fn pool(&self) -> &ScratchPool {
        &self.pool
    }
}

impl std::fmt::Debug for Graph {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Graph").field("header", &self.header).field("bytes", &self.bytes.len()).finish()
    }
}

/// The contents of the header.
#[derive(Debug)]
struct GraphHeader {
    m: usize,
    layers: usize,
    entry: u32,
    counts: [u32; LAYERS_MAX],
    has_duplicates: bool,
}

impl GraphHeader {
    /// Returns the header without the checksums of the sections.
    fn encode(&self) -> Vec<u8> {
        let start = [self.m as u32, self.layers as u32, self.entry];
        let words = [&start[..], &self.counts, &[0; LAYERS_MAX], &[self.has_duplicates.into()]];
        FORMAT.encode(&words.concat(), &[], &[])
    }

    /// Writes all checksums into the header of a file with the right length.
    fn write_checksums(&self, words: &mut [u32]) {
        for number in 0..self.layers {
            words[CHECKSUMS + number] = checksum(&words[self.section(number)]);
        }
        words[DUPLICATES_CHECKSUM] = checksum(&words[words.len() - self.duplicates_words()..]);
        words[HEADER_CHECKSUM] = checksum(&words[..HEADER_CHECKSUM]);
    }

    /// Reads the header and checks the length of the file.
    fn read(bytes: &[u8]) -> Result<Self, IndexError> {
        let words = FORMAT.decode(bytes)?;
        let header = Self::decode(&words);
        check_header(header.is_sound() && words[HAS_DUPLICATES] <= 1)?;
        check_len(bytes, header.words() * 4)?;
        Ok(header)
    }

    fn decode(words: &[u32; HEADER]) -> Self {
        let mut counts = [0; LAYERS_MAX];
        counts.copy_from_slice(&words[COUNTS..CHECKSUMS]);
        let has_duplicates = words[HAS_DUPLICATES] == 1;
        Self { m: words[3] as usize, layers: words[4] as usize, entry: words[5], counts, has_duplicates }
    }

    fn is_sound(&self) -> bool {
        let counts = &self.counts;
        (2..=128).contains(&self.m)
            && (1..=LAYERS_MAX).contains(&self.layers)
            && (counts[0] as usize) <= super::super::MAX_ROWS
            && counts.windows(2).all(|pair| pair[0] >= pair[1])
            && counts[1..].iter().enumerate().all(|(i, count)| (*count > 0) == (i + 1 < self.layers))
            && (self.entry < counts[self.layers - 1] || counts[0] == 0)
    }

    /// Returns the number of words per vertex in a layer.
    fn stride(&self, number: usize) -> usize {
        if number == 0 { 2 * self.m } else { self.m + 2 }
    }

    /// Returns the number of words in the file. Cannot overflow, because `m` and the counts are bounded.
    fn words(&self) -> u64 {
        let layers =
            (0..self.layers).map(|number| u64::from(self.counts[number]) * self.stride(number) as u64);
        HEADER as u64 + layers.sum::<u64>() + self.duplicates_words() as u64
    }

    /// Returns the number of words of the duplicates, which are the last words of the file.
    fn duplicates_words(&self) -> usize {
        if self.has_duplicates { 2 * self.counts[0] as usize } else { 0 }
    }

    /// Returns the range of a layer. Only valid after the length of the file was checked.
    fn section(&self, number: usize) -> std::ops::Range<usize> {
        let before: usize = (0..number).map(|below| self.counts[below] as usize * self.stride(below)).sum();
        let start = HEADER + before;
        start..start + self.counts[number] as usize * self.stride(number)
    }

    /// Checks the checksum and the ids of every layer.
    fn check(&self, words: &[u32]) -> Result<(), IndexError> {
        let view = GraphView { words, header: self };
        for number in 0..self.layers {
            let section = words.get(self.section(number)).ok_or(IndexError::ChecksumMismatch(number))?;
            if Some(&checksum(section)) != words.get(CHECKSUMS + number) {
                return Err(IndexError::ChecksumMismatch(number));
            }
            let layer = view.layer(number);
            let count = self.counts[number];
            let links_ok = layer.links.iter().all(|link| *link < count || *link == NONE);
            let below_ok = number == 0 || layer.below.iter().all(|v| *v < self.counts[number - 1]);
            if !links_ok || !below_ok || layer.rows.iter().any(|row| *row >= self.counts[0]) {
                return Err(IndexError::InvalidVertex(number));
            }
        }
        self.check_duplicates(words, &view)
    }

    /// Checks the groups of equal rows, and that the graph contains only their first rows. Otherwise a search
    /// could return a row twice.
    fn check_duplicates(&self, words: &[u32], view: &GraphView<'_>) -> Result<(), IndexError> {
        if !self.has_duplicates {
            return Ok(());
        }
        let section = words.get(words.len() - self.duplicates_words()..).unwrap_or_default();
        if Some(&checksum(section)) != words.get(DUPLICATES_CHECKSUM) {
            return Err(IndexError::ChecksumMismatch(self.layers));
        }
        let duplicates = view.duplicates();
        let bottom = view.layer(0);
        let mut upper = (1..self.layers).map(|number| view.layer(number));
        let is_graph_of_first_rows =
            bottom.links.iter().all(|link| *link == NONE || duplicates.is_first(*link))
                && upper.all(|layer| layer.rows.iter().all(|row| duplicates.is_first(*row)))
                && (self.layers == 1 || view.layer(1).below.iter().all(|row| duplicates.is_first(*row)))
                && (self.layers > 1 || duplicates.is_first(self.entry));
        if !duplicates.is_sound() || !is_graph_of_first_rows {
            return Err(IndexError::InvalidVertex(0));
        }
        Ok(())
    }
}

/// For tests: corrects the length of `bytes` (up to `len_max`) and all checksums to match the header.
#[cfg(any(test, feature = "fuzz"))]
pub fn correct_checksums(bytes: &mut Vec<u8>, len_max: usize) {
    bytes.resize(bytes.len().max(HEADER * 4).next_multiple_of(4), 0);
    let mut words: Vec<u32> = bytes.as_chunks::<4>().0.iter().map(|word| u32::from_le_bytes(*word)).collect();
    let Some(header) = words.first_chunk().map(GraphHeader::decode) else { return };
    if header.is_sound() && header.words() <= len_max as u64 / 4 {
        words.resize(header.words() as usize, 0);
        header.write_checksums(&mut words);
    }
    words[HEADER_CHECKSUM] = checksum(&words[..HEADER_CHECKSUM]);
    *bytes = words.iter().flat_map(|word| word.to_le_bytes()).collect();
}

/// A graph during one search.
pub(super) struct GraphView<'a> {
    words: &'a [u32],
    header: &'a GraphHeader,
}

impl<'a> GraphView<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.header.counts[0] == 0
    }

    /// Number of layers, including layer 0.
    pub(super) fn layers(&self) -> usize {
        self.header.layers
    }

    pub(super) fn entry_row(&self) -> u32 {
        self.layer(self.header.layers - 1).row(self.header.entry)
    }

    pub(super) fn duplicates(&self) -> Duplicates<'a> {
        let start = self.words.len().saturating_sub(self.header.duplicates_words());
        Duplicates::new(self.words.get(start..).unwrap_or_default())
    }

    pub(super) fn layer(&self, number: usize) -> FrozenLayer<'a> {
        let words = self.words.get(self.header.section(number)).unwrap_or_default();
        let count = self.header.counts[number] as usize;
        let row_count = if number == 0 || words.is_empty() { 0 } else { count };
        let (rows, words) = words.split_at(row_count);
        let (below, links) = words.split_at(row_count);
        let stride = if number == 0 { 2 * self.header.m } else { self.header.m };
        FrozenLayer { rows, below, links, stride, len: count }
    }
}

/// One layer of a frozen graph.
pub(super) struct FrozenLayer<'a> {
    /// The row of each vertex, ascending; empty for layer 0.
    pub(super) rows: &'a [u32],
    below: &'a [u32],
    links: &'a [u32],
    /// Link slots per vertex.
    pub(super) stride: usize,
    len: usize,
}

impl<'a> FrozenLayer<'a> {
    /// Returns the link slots of a vertex.
    #[inline]
    fn block(&self, vertex: u32) -> &'a [u32] {
        let start = vertex as usize * self.stride;
        self.links.get(start..start + self.stride).unwrap_or_default()
    }

    /// Returns the number in the layer below for a vertex of an upper layer.
    pub(super) fn below(&self, vertex: u32) -> u32 {
        self.below.get(vertex as usize).copied().unwrap_or_default()
    }

    /// Removes the vertices from `len` on.
    pub(super) fn cut(self, len: usize) -> Self {
        Self { len: self.len.min(len), ..self }
    }
}

impl Layer for FrozenLayer<'_> {
    fn len(&self) -> usize {
        self.len
    }

    #[inline]
    fn row(&self, vertex: u32) -> u32 {
        if self.rows.is_empty() {
            vertex
        } else {
            self.rows.get(vertex as usize).copied().unwrap_or_default()
        }
    }

    #[inline]
    fn links(&self, vertex: u32) -> impl Iterator<Item = u32> + '_ {
        self.block(vertex).iter().copied().take_while(|link| *link != NONE)
    }

    #[inline]
    fn prefetch_links(&self, vertex: u32) {
        prefetch(self.block(vertex), 4);
    }
}

fn checksum(words: &[u32]) -> u32 {
    crc32fast::hash(bytemuck::cast_slice(words))
}
