//! An index for data that is larger than memory: lists of one-bit codes around centroids.
//!
//! Each row belongs to the list of a near centroid, as in an inverted file (Jégou, Douze & Schmid, TPAMI
//! 2011; SPANN, Chen et al., NeurIPS 2021). The list stores a sketch of the row's difference from the
//! centroid, with a bound for the error of its distance estimate (RaBitQ: Gao & Long, SIGMOD 2024). A search
//! orders the lists ([`routing`]), scans the nearest ones ([`search`]), and reads only the full vectors that
//! the bounds cannot exclude. Most rows have a second sketch in another list ([`copies`]).
//!
//! A search without a selective filter touches about `dims / 4 + 32` bytes per row, and the vectors stay on
//! disk. The index also contains a sketch of each row in row order ([`Codes`]). A scan of the rows that pass
//! a selective filter reads only these.
//!
//! The build ([`build`]) computes distances with matrix products, and reads all rows in order. Its result
//! does not depend on the number of threads. Equal rows are stored once: see [`Duplicates`]. A merge reuses
//! the lists of its largest source ([`update`]).

mod build;
mod centroids;
mod checksums;
mod copies;
mod format;
mod kmeans;
mod list_scan;
mod list_writer;
mod points;
mod routing;
mod search;
mod space;
mod tables;
#[cfg(test)]
mod tests;
mod tree;
mod update;

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use self::build::Copies;
use self::checksums::{HEADER, PageChecksums};
use self::format::{BodyLayout, ClustersHeader, FORMAT, LINKS, List, REVISION};
pub use self::search::{ClusterPart, PartResult};
use self::space::Space;
pub use self::update::BaseIndex;
use crate::codes::link_sketches::LinkSketches;
use crate::distance::code_kernels::{SLOTS, SketchBlock};
use crate::distance::prefetch::prefetch;
use crate::file_format::{aligned, check_header};
use crate::{
    Bitset, BuildInput, Calibration, Cancelled, Codes, Distance, Duplicates, IndexError, IndexSearch,
    Neighbor, Stats, VectorIndex,
};

/// Minimum number of dimensions for the sketches in row order. Shorter vectors are read as quickly as their
/// sketches.
const CODED_DIMS_MIN: usize = 64;

/// Maximum number of cache lines of a block to prefetch.
const BLOCK_LINES_MAX: usize = 128;

/// The file of an index, which may not be in memory.
pub trait IndexFile: fmt::Debug + Send + Sync {
    /// Is called at the start of each search. Returns true if the pages of earlier searches may have left the
    /// memory since it last returned true.
    fn begin_search(&self) -> bool;

    /// Starts to load this range of bytes unless it is probably in memory, and returns without waiting. A
    /// search requests all ranges of one step before it reads the first. Returns false if the bytes must come
    /// from another machine, so that each further step takes long.
    fn request(&self, bytes: Range<usize>) -> bool;

    /// Is called before a search reads bytes of [`Clusters::scanned_ranges`].
    fn load(&self, _bytes: Range<usize>) {}

    /// Whether the file is on another machine. It then verifies the bytes that it loads, and lacks the
    /// others.
    fn is_remote(&self) -> bool {
        false
    }
}

/// Lists of one-bit codes around centroids.
pub struct Clusters {
    header: ClustersHeader,
    layout: BodyLayout,
    space: Space,
    /// The sections from the centre to the blocks, aligned to 4 bytes.
    body: Bytes,
    duplicates: Bytes,
    row_codes: Option<Codes>,
    file: Option<Arc<dyn IndexFile>>,
    /// `None` if the index was built instead of opened.
    checksums: Option<Box<PageChecksums>>,
}

/// The body of an index, borrowed for one search.
#[derive(Clone, Copy)]
struct IndexBody<'a> {
    bytes: &'a [u8],
    layout: &'a BodyLayout,
    lists: &'a [[u32; List::WORDS]],
    links: &'a [[u32; LINKS]],
    centroids: &'a [f32],
    width: usize,
    index: &'a Clusters,
}

impl Clusters {
    fn from_parts(
        header: ClustersHeader,
        body: Bytes,
        duplicates: Bytes,
        row_codes: Option<Codes>,
    ) -> Clusters {
        let layout = header.layout();
        let centre = words(&body, layout.centre.clone()).to_vec();
        let space = Space::new(header.distance, centre, header.query_length, header.seed);
        Clusters { header, layout, space, body, duplicates, row_codes, file: None, checksums: None }
    }

    /// Builds an index that a merge will probably replace before its first search. It has few, long lists, so
    /// its build is several times as fast, and its searches are slower.
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub fn build_coarse(input: BuildInput<'_>) -> Result<Clusters, Cancelled> {
        let rows = input.rows.len();
        let lists = build::list_count(rows).min(rows.isqrt().div_ceil(2));
        let mut index = build::build(input, lists, Copies::Omit)?;
        index.header.is_coarse = true;
        Ok(index)
    }

    /// Whether it is the result of [`Clusters::build_coarse`].
    pub fn is_coarse(&self) -> bool {
        self.header.is_coarse
    }

    /// Whether the bytes start like a cluster index.
    pub fn has_magic(bytes: &[u8]) -> bool {
        bytes.starts_with(&FORMAT.magic)
    }

    /// Sets the file over whose bytes the index was opened.
    pub fn set_file(&mut self, file: Arc<dyn IndexFile>) {
        self.checksums.take_if(|_| file.is_remote());
        self.file = Some(file);
    }

    /// See [`IndexFile::is_remote`].
    pub fn is_remote(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.is_remote())
    }

    /// Returns the ranges of the file with the sketches of the rows, of which a search reads a small part.
    /// Opening reads neither.
    pub fn scanned_ranges(&self) -> Vec<Range<usize>> {
        let blocks = HEADER + self.layout.blocks.start..HEADER + self.layout.blocks.end;
        let Range { start, end } = self.header.row_codes();
        let sketches = self.row_codes.as_ref().map(|codes| start + codes.sketch_range(0..0).start..end);
        [blocks].into_iter().chain(sketches).collect()
    }

    /// Returns the approximate size of the index for rows of `words` words, in bytes per row.
    pub fn bytes_per_row(distance: Distance, words: usize) -> u64 {
        let width = space::width(distance, words) as u64;
        // Three sketches, empty slots in the last block of each list, and the centroid of a list.
        3 * (width / 8 + 16) + width / 16
    }

    /// Returns the parts of [`VectorIndex::to_bytes`], without a copy of the large ones.
    pub fn sections(&self) -> Vec<Cow<'_, [u8]>> {
        let codes = self.row_codes.as_ref().map_or(&[][..], Codes::bytes);
        let large = [&self.body[..], &self.duplicates, codes];
        let mut sections = vec![Cow::Owned(self.header.encode())];
        sections.extend(large.map(Cow::Borrowed));
        sections.push(Cow::Owned(checksums::table(&large)));
        sections
    }

    /// Returns the offset in the file at which searches have found damage; see [`VectorIndex::verify_reads`].
    pub fn damage(&self) -> Option<usize> {
        self.checksums.as_ref()?.damage()
    }

    /// Whether error bounds determine the rows to re-rank. They do not for the Manhattan distance.
    pub fn has_error_bounds(&self) -> bool {
        self.space.estimates_distance()
    }

    /// Whether an older version has built the index, so that a new one would be faster.
    pub fn is_outdated(&self) -> bool {
        self.header.revision < REVISION
    }

    /// Whether an update has removed rows. The centroids can still reveal their vectors.
    pub fn has_removed_rows(&self) -> bool {
        self.header.has_removed_rows
    }

    /// Reads the whole file again, and returns whether it is intact.
    fn verify_all(&self) -> bool {
        self.checksums.iter().for_each(|checksums| checksums.forget());
        self.request(HEADER..self.header.row_codes().end);
        self.load(HEADER..self.header.row_codes().end);
        self.verify_reads()
    }

    pub(super) fn row_codes(&self) -> Option<&Codes> {
        self.row_codes.as_ref()
    }

    /// Requests the sketches of these rows, or of all rows, from the file, in runs without large gaps.
    pub(super) fn request_row_codes(&self, rows: Option<&Bitset>) {
        let Some(codes) = &self.row_codes else { return };
        self.begin_search();
        let Range { start, end } = self.header.row_codes();
        let mut runs = Vec::new();
        // The first run contains the centre.
        let mut run = start..if rows.is_some() { start + codes.sketch_range(0..0).start } else { end };
        // One range for each word of the set is precise enough: it covers about one page.
        for word in rows.into_iter().flat_map(Bitset::used_words) {
            let bytes = codes.sketch_range(word * 64..(word + 1) * 64);
            if run.end != start + bytes.start {
                runs.push(std::mem::replace(&mut run, start + bytes.start..0));
            }
            run.end = start + bytes.end;
        }
        runs.push(run);
        runs.iter().for_each(|run| _ = self.request(run.clone()));
        runs.into_iter().for_each(|run| self.load(run));
    }

    fn begin_search(&self) {
        if self.file.as_ref().is_some_and(|file| file.begin_search())
            && let Some(checksums) = &self.checksums
        {
            checksums.forget();
        }
    }

    /// Announces that a search reads these bytes of the file: see [`IndexFile::request`].
    fn request(&self, bytes: Range<usize>) -> bool {
        if let Some(checksums) = &self.checksums {
            checksums.note(&bytes);
        }
        self.file.as_ref().is_none_or(|file| file.request(bytes))
    }

    fn load(&self, bytes: Range<usize>) {
        if let Some(file) = &self.file {
            file.load(bytes);
        }
    }

    pub(super) fn calibration(&self) -> Calibration {
        self.header.calibration
    }

    pub(super) fn set_calibration(&mut self, calibration: Calibration) {
        self.header.calibration = calibration;
    }

    fn body(&self) -> IndexBody<'_> {
        let bytes = &self.body[..];
        IndexBody {
            bytes,
            layout: &self.layout,
            lists: words(bytes, self.layout.lists.clone()).as_chunks().0,
            links: words(bytes, self.layout.links.clone()).as_chunks().0,
            centroids: words(bytes, self.layout.centroids.clone()),
            width: self.space.width(),
            index: self,
        }
    }
}

/// Returns a range of aligned bytes as words.
fn words<T: bytemuck::AnyBitPattern>(bytes: &[u8], range: Range<usize>) -> &[T] {
    bytes.get(range).and_then(|bytes| bytemuck::try_cast_slice(bytes).ok()).unwrap_or_default()
}

impl<'a> IndexBody<'a> {
    /// Returns an empty list if the number is invalid.
    fn list(&self, number: u32) -> List {
        self.lists.get(number as usize).copied().map(List::decode).unwrap_or_default()
    }

    fn links(&self, number: u32) -> &'a [u32] {
        self.links.get(number as usize).map_or(&[], |links| links)
    }

    fn centroid(&self, number: u32) -> &'a [f32] {
        let start = number as usize * self.width;
        self.centroids.get(start..start + self.width).unwrap_or_default()
    }

    /// Returns the blocks with the sketches of the centroids.
    fn routing(&self) -> impl Iterator<Item = SketchBlock<'a>> + use<'a> {
        self.request(self.layout.lists.start..self.layout.routing.end);
        self.blocks_in(self.layout.routing.clone())
    }

    fn blocks(&self, list: &List) -> impl Iterator<Item = SketchBlock<'a>> + use<'a> {
        let range = self.block_range(list);
        self.load(range.clone());
        self.blocks_in(range)
    }

    fn load(&self, range: Range<usize>) {
        self.index.load(HEADER + range.start..HEADER + range.end);
    }

    /// Unlike the range of a damaged list, the result is bounded by the file.
    fn block_count(&self, list: &List) -> usize {
        self.bytes.get(self.block_range(list)).map_or(0, |bytes| bytes.len() / self.layout.block_len)
    }

    fn blocks_in(&self, range: Range<usize>) -> impl Iterator<Item = SketchBlock<'a>> + use<'a> {
        let bytes = self.bytes.get(range).unwrap_or_default();
        LinkSketches::new(bytes, self.width, bytes.len() / self.layout.block_len).blocks_of(0)
    }

    fn block_range(&self, list: &List) -> Range<usize> {
        let BodyLayout { blocks, block_len, .. } = self.layout;
        blocks.start + list.blocks.start as usize * block_len
            ..blocks.start + list.blocks.end as usize * block_len
    }

    /// Reports damage in a block that was intact when its page was verified.
    fn report_damaged_block(&self) {
        if let Some(checksums) = &self.index.checksums {
            checksums.report_damage(HEADER + self.layout.blocks.start);
        }
    }

    /// Prefetches the first `pairs` of the sketches of a block, and the rest after the sketches.
    fn prefetch_block(&self, number: u32, pairs: usize) {
        let start = self.layout.blocks.start + number as usize * self.layout.block_len;
        if let Some(block) = self.bytes.get(start..start + self.layout.block_len) {
            let (sketches, rest) = block.split_at(self.width / 8 * SLOTS);
            prefetch(&sketches[..sketches.len().min(pairs * SLOTS)], BLOCK_LINES_MAX);
            prefetch(rest, BLOCK_LINES_MAX);
        }
    }

    fn request_blocks(&self, list: &List) -> bool {
        self.request(self.block_range(list))
    }

    /// Requests the centroids and the blocks of consecutive lists.
    fn request_lists(&self, numbers: Range<u32>) {
        self.request(self.layout.lists.clone());
        let [start, end] = [numbers.start, numbers.end]
            .map(|number| self.layout.centroids.start + number as usize * self.width * 4);
        self.request(start..end);
        let blocks = self.list(numbers.start).blocks.start..self.list(numbers.end - 1).blocks.end;
        self.request_blocks(&List { blocks, ..List::default() });
    }

    fn request_centroid(&self, number: u32) {
        let start = self.layout.centroids.start + number as usize * self.width * 4;
        self.request(start..start + self.width * 4);
    }

    fn request(&self, range: Range<usize>) -> bool {
        range.is_empty()
            || range.end > self.bytes.len()
            || self.index.request(HEADER + range.start..HEADER + range.end)
    }
}

impl fmt::Debug for Clusters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clusters").field("header", &self.header).finish_non_exhaustive()
    }
}

impl VectorIndex for Clusters {
    type Params = ();

    fn build(input: BuildInput<'_>, _: &()) -> Result<Clusters, Cancelled> {
        build::build(input, build::list_count(input.rows.len()), Copies::Add)
    }

    fn search_distinct(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> Vec<Neighbor> {
        self.search_lists(search, stats)
    }

    fn duplicates(&self) -> Duplicates<'_> {
        Duplicates::new(words(&self.duplicates, 0..self.header.duplicate_words() * 4))
    }

    fn verify_reads(&self) -> bool {
        self.checksums.as_ref().is_none_or(|checksums| checksums.verify())
    }

    fn len(&self) -> usize {
        self.header.rows as usize
    }

    fn to_bytes(&self) -> Vec<u8> {
        self.sections().concat()
    }

    fn open(bytes: Bytes) -> Result<Clusters, IndexError> {
        let header = ClustersHeader::decode(&bytes)?;
        let bytes = aligned(bytes);
        let duplicates = header.duplicates();
        let checksums = PageChecksums::new(bytes.clone(), header.row_codes().end);
        checksums.note(&(HEADER..HEADER + header.layout().links.end));
        checksums.note(&duplicates);
        check_header(checksums.verify())?;
        let row_codes = (header.codes_len > 0)
            .then(|| Codes::open(bytes.slice(header.row_codes()), header.rows as usize));
        let body = bytes.slice(HEADER..duplicates.start);
        let mut index = Clusters::from_parts(header, body, bytes.slice(duplicates), row_codes.transpose()?);
        index.checksums = Some(Box::new(checksums));
        if index.duplicates().is_sound() { Ok(index) } else { Err(IndexError::InvalidHeader) }
    }
}
