//! A sealed segment: an immutable folder, read through [`SegmentFile`](flotilla_env::SegmentFile).
//!
//! ```text
//! seg-<number>/
//!   SEGMENT               header: schema, and length and CRC-32 of each file below (written last)
//!   keys  bloom           keys by row and in key order; Bloom filter of the keys
//!   versions              write index of each row, u64
//!   record_versions       version of each row, u64; only if any differs from the write index
//!   origins               origin of each row, u64; only if any was patched before the segment was written
//!   expiries              expiry time of each row, u64, milliseconds since 1970 or 0; only if any row
//!                         expires
//!   vectors.<o>.<type>    values of the vector with ordinal <o>, slot by slot; <type> is f32, f16, i8 or bit
//!   vectors.<o>.<type>.<n>  further parts of these values, from 1 on; merges share parts through hard links
//!   ends.<o>              end of each slot's values, for sparse vectors, multi-vectors and passages
//!   spans.<o>             start and end of each passage in its text
//!   inverted.<o>          inverted index of a sparse vector
//!   rows.<o>  norms.<o>   row of each slot, if some rows lack the vector; original lengths, if any vector
//!                         was normalized
//!   sums.<o>              checksum of each slot's values and length
//!   last_patch.<o>        log index of the last patch of the vector, then of each part; only if it has one
//!   payload/              payload index
//!   graph.<o>             graph over the slots, with codes if the vector is quantized; added after the
//!                         segment is sealed
//!   digest                content digest of all rows; added before files move to the object store
//!   patches.<n>  fields.<n>/  later changes of rows, which the manifest lists: see [`crate::patches`]
//! ```
//!
//! **Graphs are built later.** A segment is durable and searchable (by scanning) before it has graphs. A
//! graph is an additional file; the manifest then records its name and checksum. Graph files that are not in
//! the manifest are ignored. A graph contains no data of its own, so a damaged one is ignored and rebuilt.
//!
//! **Checks on opening.** Opening verifies the header's checksum, every file's length, and every byte of all
//! files except the vectors, the clusters and the payload index. Those are verified in pieces, each before
//! its first use. Offsets are checked when they are used. A vector or a payload is verified again each time
//! it is returned or copied, and so is the vector of each hit.
//!
//! **Object storage.** A stub can replace a large file: see [`remote`].
//!
//! No file changes. The deletion marks are stored in memory.

mod bloom;
mod column;
mod column_writer;
mod copy;
mod damage;
mod dead_bytes;
mod deletion_log;
mod draft;
mod draft_options;
mod expiry_times;
mod file;
mod fold_writer;
mod folded;
mod graphs;
mod header;
mod index_pages;
mod index_size;
mod keys;
mod layer_folder;
mod links;
mod parts;
mod patches;
mod remote;
mod row_matcher;
mod row_numbers;
mod source;
mod stored_digest;
mod versions;
mod view;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use column::MappedColumn;
pub(super) use column::PART_BYTES_MIN;
pub(super) use copy::SegmentCopy;
pub use copy::{FileRange, SegmentRead};
use damage::CheckProgress;
pub(super) use damage::SegmentDamage;
use deletion_log::DeletionLog;
pub use deletion_log::SumKey;
pub(super) use draft::Draft;
pub(super) use draft_options::DraftOptions;
use expiry_times::{EXPIRIES, ExpiryTimes};
pub(super) use file::FileEntry;
use flotilla_env::segment_file::SparseNumbers;
use flotilla_index::{AnyIndex, Clusters, InvertedIndex, VectorIndex};
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::FieldType;
use flotilla_model::stored::closed;
pub(super) use folded::{Folded, FoldedEntry, GroupFolder};
pub(super) use graphs::IndexBuild;
#[cfg(any(test, feature = "fuzz"))]
pub(super) use header::FORMAT as HEADER_KIND;
pub use header::SegmentName;
pub(super) use header::{HEADER, SegmentHeader};
use index_pages::IndexPages;
pub use index_size::IndexSize;
use keys::Keys;
pub(super) use layer_folder::{FolderPath, LayerFolder};
use parking_lot::Mutex;
pub(super) use patches::{PatchEntry, SavedPatches, SegmentPatches};
use remote::Stubs;
pub(super) use row_matcher::RowMatcher;
use row_numbers::RowNumbers;
use serde::{Deserialize, Serialize};
pub(super) use source::Source;
use versions::RowVersions;

use super::column::VectorColumn;
use super::content_digest::ContentDigest;
use super::filter_cache::FilterCache;
use super::lazy_codes::LazyCodes;
use super::payload_index::{PayloadIndex, VerifyMode};
use super::shape::{IndexScale, Shapes};
use super::{Fault, PrefetchPart};

const PAYLOAD_DIR: &str = "payload";
/// Size of the tables at the start of a cluster index of one million rows.
const INDEX_START_BYTES: usize = 1 << 20;

fn payload_dir(dir: &Path) -> PathBuf {
    dir.join(PAYLOAD_DIR)
}

/// Whether this file of a segment's folder is a graph, complete or not.
pub(super) fn is_graph_file(name: &str) -> bool {
    name.starts_with("graph.")
}

/// A graph file as recorded in the manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GraphEntry {
    /// Ordinal of the vector.
    pub ordinal: u16,
    /// The file's name, length and checksum.
    pub file: FileEntry,
}
closed!(GraphEntry);

/// The files of a segment.
#[derive(Debug)]
struct Files {
    dir: PathBuf,
    name: SegmentName,
    header: SegmentHeader,
    keys: Keys,
    versions: RowVersions,
    expiring: Option<ExpiryTimes>,
    columns: Vec<MappedColumn>,
    payloads: PayloadIndex,
    /// The digest of all rows, also the deleted ones, after the first backup.
    content_digest: OnceLock<ContentDigest>,
    /// See [`SealedSegment::needs_rewrite`].
    needs_rewrite: AtomicBool,
}

/// The deletion marks of a segment, summarized so that most counts need no pass over all rows.
#[derive(Debug, Default)]
struct DeadRows {
    count: AtomicU32,
    /// The highest mark of the counted rows.
    mark_max: AtomicU64,
    log: DeletionLog,
}

/// A sealed segment. Copies with other graphs are cheap, because they share files and deletion marks.
#[derive(Debug)]
pub(super) struct SealedSegment {
    files: Arc<Files>,
    graphs: Vec<Option<(GraphEntry, AnyIndex)>>,
    deleted_at: Arc<SparseNumbers>,
    dead: Arc<DeadRows>,
    patches: Arc<Mutex<SegmentPatches>>,
    /// Also identifies the folder: all copies share it, even those with other `files`.
    stubs: Arc<Stubs>,
    remote_bytes: OnceLock<u64>,
    filters: FilterCache,
    /// By ordinal of the vector. Used only without a graph.
    codes: Vec<LazyCodes>,
    /// See [`SealedSegment::find_damage_in_next`].
    checked: Mutex<CheckProgress>,
    /// Whether a key can have several rows, of which each state sees at most one.
    has_repeated_keys: bool,
}

/// The files of a sealed segment. Only this crate can read them.
#[derive(Clone, Debug)]
pub struct SealedFiles(pub(crate) Arc<SealedSegment>);

impl SealedSegment {
    /// Opens the folder. Ignores graphs that cannot be opened. `verify_mode` selects when the payload index
    /// is verified.
    pub fn open(
        dir: &Path,
        shapes: &Shapes,
        graphs: &[GraphEntry],
        verify_mode: VerifyMode,
    ) -> Result<SealedSegment, Fault> {
        let header = SegmentHeader::read(dir)?;
        // A segment has fewer vectors than the collection if vectors were added after its seal.
        if header.shapes.len() > shapes.len()
            || header.shapes.iter().zip(&**shapes).any(|(a, b)| !a.has_same_layout(b))
        {
            return Err(Fault::damaged(dir.join(HEADER), 0, "its vectors differ from the collection's"));
        }
        header.files.iter().try_for_each(|entry| entry.check_len(dir))?;
        let bloom = header.file(dir, keys::BLOOM)?;
        let keys = Keys::open(dir, header.rows, header.file(dir, keys::KEYS)?, bloom)?;
        let versions = RowVersions::open(dir, &header)?;
        let expiring = RowNumbers::open_optional(dir, &header, EXPIRIES)?.map(ExpiryTimes::new);
        let columns = (0..header.columns.len()).map(|ordinal| MappedColumn::open(dir, &header, ordinal));
        let columns = columns.collect::<Result<_, _>>()?;
        let payloads = PayloadIndex::open(&payload_dir(dir), &header.fields, header.rows, verify_mode)?;
        let deleted_at = Arc::new(SparseNumbers::new(header.rows as usize));
        let files = Arc::new(Files {
            dir: dir.to_owned(),
            name: header.name(),
            header,
            keys,
            versions,
            expiring,
            columns,
            payloads,
            content_digest: OnceLock::new(),
            needs_rewrite: AtomicBool::new(false),
        });
        let mut sealed = SealedSegment::new(files, deleted_at, Arc::default());
        for entry in graphs {
            sealed.add_graph(entry);
        }
        sealed.open_stubs()?;
        sealed.prepare_reads();
        Ok(sealed)
    }

    /// Returns the same segment with additional `graphs`.
    pub fn with_graphs(&self, graphs: &[GraphEntry]) -> SealedSegment {
        let mut copy = self.without_graphs();
        let existing = self.graphs.iter().flatten().map(|(entry, _)| entry);
        existing.chain(graphs).for_each(|entry| copy.add_graph(entry));
        copy.prepare_reads();
        copy
    }

    /// Whether searches of this vector read small codes, and only a few scattered full vectors.
    fn stays_on_disk(&self, ordinal: usize) -> bool {
        let has_clusters = matches!(self.graphs.get(ordinal), Some(Some((_, AnyIndex::Clusters(_)))));
        has_clusters
            || self.files.header.shapes[ordinal].stays_on_disk()
            || self.files.columns[ordinal].values.is_remote()
    }

    /// Adapts the access to the vector files to the current indexes.
    fn prepare_reads(&self) {
        for (ordinal, column) in self.files.columns.iter().enumerate() {
            if self.stays_on_disk(ordinal) {
                column.values.keep_on_disk();
            }
        }
    }

    /// Returns the same segment without graphs.
    pub fn without_graphs(&self) -> SealedSegment {
        let copy = SealedSegment::new(self.files.clone(), self.deleted_at.clone(), self.dead.clone());
        SealedSegment { patches: self.patches.clone(), stubs: self.stubs.clone(), ..copy }
    }

    fn new(files: Arc<Files>, deleted_at: Arc<SparseNumbers>, dead: Arc<DeadRows>) -> SealedSegment {
        assert_eq!(deleted_at.len(), files.header.rows as usize, "each row has one deletion mark");
        assert_eq!(files.columns.len(), files.header.shapes.len(), "opening rejects missing columns");
        let graphs = files.columns.iter().map(|_| None).collect();
        let codes = files.columns.iter().map(|_| LazyCodes::default()).collect();
        let filters = FilterCache::new(files.header.rows, files.columns.len());
        SealedSegment {
            files,
            graphs,
            deleted_at,
            dead,
            patches: Arc::default(),
            stubs: Arc::default(),
            remote_bytes: OnceLock::new(),
            filters,
            codes,
            checked: Mutex::default(),
            has_repeated_keys: false,
        }
    }

    fn add_graph(&mut self, entry: &GraphEntry) {
        match self.open_graph(entry) {
            Ok(graph) => {
                if let Some(slot) = self.graphs.get_mut(usize::from(entry.ordinal)) {
                    *slot = Some((entry.clone(), graph));
                }
            }
            Err(fault) => {
                tracing::warn!(%fault, "ignoring a damaged or outdated index; the background rebuilds it")
            }
        }
    }

    fn open_graph(&self, entry: &GraphEntry) -> Result<AnyIndex, Fault> {
        let dir = &self.files.dir;
        let ordinal = usize::from(entry.ordinal);
        let path = entry.file.path(dir);
        let file = entry.file.open(dir)?;
        // Opening reads the start of the file.
        file.prefetch(0..INDEX_START_BYTES);
        file.disable_read_ahead();
        if !Clusters::has_magic(&file) {
            file.request_huge_pages();
            // Unlike the pages of clusters, the codes of a graph have no checksums of their own.
            entry.file.verify(dir)?;
        }
        let mut graph =
            AnyIndex::open(file.bytes()).map_err(|error| Fault::damaged(&path, 0, error.to_string()))?;
        if let AnyIndex::Clusters(clusters) = &mut graph {
            clusters.set_file(Arc::new(IndexPages::new(file)));
        }
        let vertices = self.column(ordinal).map_or(0, |column| column.rows.len());
        if entry.file.name != header::graph_name(ordinal) || graph.len() != vertices {
            let reason = format!("the graph contains {} vectors, the segment {vertices}", graph.len());
            return Err(Fault::damaged(path, 0, reason));
        }
        Ok(graph)
    }

    /// Whether an older version has indexed the text fields, in a form that is no longer read.
    pub fn has_outdated_words(&self) -> bool {
        self.files.payloads.has_outdated_words()
    }

    /// Whether one of these fields has no index in the segment, or only an outdated one.
    pub fn lacks_index_of(&self, fields: &BTreeMap<String, FieldType>) -> bool {
        self.has_outdated_words()
            || fields.iter().any(|(path, kind)| self.fields().get(path) != Some(kind))
            || self.folded().is_some_and(|folded| folded.lacks_index(fields))
    }

    /// The declared fields that the payload index contains.
    pub fn fields(&self) -> &BTreeMap<String, FieldType> {
        &self.files.header.fields
    }

    /// Whether the segment contains values of a vector that is dropped in `shapes`.
    pub fn has_dropped_values(&self, shapes: &Shapes) -> bool {
        let is_dropped = |ordinal: usize| shapes.get(ordinal).is_some_and(|shape| shape.is_dropped);
        let mut columns = self.files.header.columns.iter().enumerate();
        columns.any(|(ordinal, column)| is_dropped(ordinal) && column.count > 0)
            || self.layers().iter().any(|layer| is_dropped(layer.ordinal.into()))
    }

    /// Whether any of its vectors can have a graph.
    pub fn can_have_graphs(&self) -> bool {
        self.files.header.shapes.iter().any(|shape| shape.has_index())
    }

    /// Returns (number of vectors without a graph, number of all vectors that need one).
    pub fn unindexed(&self, rows_min: u32) -> (u64, u64) {
        let count = |ordinal: usize| u64::from(self.files.header.columns[ordinal].count);
        (self.missing_graphs(rows_min).map(count).sum(), self.wanted_graphs(rows_min).map(count).sum())
    }

    /// Returns the segment's graphs.
    pub fn graphs(&self) -> Vec<GraphEntry> {
        self.graphs.iter().flatten().map(|(entry, _)| entry.clone()).collect()
    }

    /// Returns all files except the header and the graphs.
    pub fn files(&self) -> &[FileEntry] {
        &self.files.header.files
    }

    /// Iterates over all files except the header.
    fn entries(&self) -> impl Iterator<Item = &FileEntry> {
        self.files().iter().chain(self.graphs.iter().flatten().map(|(graph, _)| &graph.file))
    }

    /// Whether both have the same rows. Their graphs may differ.
    pub fn has_same_files(&self, other: &SealedSegment) -> bool {
        Arc::ptr_eq(&self.stubs, &other.stubs)
    }

    /// Number of the segment and its folder.
    pub fn number(&self) -> u64 {
        self.files.header.number
    }

    pub fn name(&self) -> SegmentName {
        self.files.name
    }

    /// The segment's folder.
    pub fn dir(&self) -> &Path {
        &self.files.dir
    }

    /// Number of rows, including deleted ones.
    pub fn rows(&self) -> u32 {
        self.files.header.rows
    }

    /// Number of live rows.
    pub fn live(&self) -> u32 {
        self.rows().saturating_sub(self.dead.count.load(Ordering::Relaxed))
    }

    /// The log index of each row's deletion; 0 for live rows.
    pub fn deleted_at(&self) -> &[AtomicU64] {
        &self.deleted_at
    }

    /// The log index of the row's deletion; 0 if it is live.
    pub fn mark_of(&self, row: u32) -> LogIndex {
        self.deleted_at.get(row as usize).map_or(1, |mark| mark.load(Ordering::Relaxed))
    }

    /// The log index of the last deletion; 0 if there is none.
    pub fn last_mark(&self) -> LogIndex {
        self.dead.mark_max.load(Ordering::Relaxed)
    }

    /// Iterates over the rows deleted at or before `at`.
    pub fn deleted_rows_at(&self, at: LogIndex) -> impl Iterator<Item = u32> + '_ {
        let marks = if self.live() == self.rows() { &[] } else { &self.deleted_at[..] };
        let marks = marks.iter().map(|mark| mark.load(Ordering::Relaxed));
        marks.zip(0..).filter_map(move |(mark, row)| (mark != 0 && mark <= at).then_some(row))
    }

    /// Returns the number of rows that are not deleted at or before `at`.
    pub fn kept_at(&self, at: LogIndex) -> u32 {
        let dead = self.dead.count.load(Ordering::Acquire);
        if self.dead.mark_max.load(Ordering::Relaxed) <= at {
            return self.rows().saturating_sub(dead);
        }
        let logged = self.dead.log.split_at(at, |row| self.mark_of(row));
        let dead = logged.map_or_else(|| self.deleted_rows_at(at).count(), |(count, _)| count);
        self.rows().saturating_sub(u32::try_from(dead).unwrap_or(u32::MAX))
    }

    /// Returns the rows that were deleted after `at`; `None` if that needs a pass over all rows.
    pub fn rows_deleted_after(&self, at: LogIndex) -> Option<Vec<u32>> {
        Some(self.dead.log.split_at(at, |row| self.mark_of(row))?.1)
    }

    /// Marks a live row as deleted at the log index `at`. Returns false if the row is not live.
    pub fn mark(&self, row: u32, at: LogIndex) -> bool {
        let Some(mark) = self.deleted_at.get(row as usize) else { return false };
        if mark.load(Ordering::Relaxed) != 0 {
            return false;
        }
        mark.store(at, Ordering::Relaxed);
        self.dead.log.push(row, at);
        self.dead.mark_max.fetch_max(at, Ordering::Relaxed);
        // The count is last: `kept_at` must not see it without the mark in `mark_max`.
        let dead_before = self.dead.count.fetch_add(1, Ordering::Release);
        assert!(dead_before < self.rows(), "each row is counted as deleted at most once");
        true
    }

    pub fn live_row(&self, key: &[u8]) -> Result<Option<u32>, Fault> {
        Ok(self.files.keys.find(key)?.filter(|row| self.is_unmarked(*row)))
    }

    /// Returns the row's key.
    pub fn key_bytes(&self, row: u32) -> Result<&[u8], Fault> {
        self.files.keys.get(row)
    }

    /// Prefetches a part of the row into the CPU cache.
    pub fn prefetch(&self, row: u32, part: PrefetchPart) {
        let Files { keys, versions, payloads, .. } = &*self.files;
        match part {
            PrefetchPart::KeyOffset => keys.prefetch(row, false),
            PrefetchPart::Key => keys.prefetch(row, true),
            PrefetchPart::PartOffsets => {
                versions.prefetch(row);
                payloads.file.prefetch(row, false);
            }
            PrefetchPart::Parts => payloads.file.prefetch(row, true),
        }
    }

    pub fn versions(&self) -> &RowVersions {
        &self.files.versions
    }

    /// Whether the row exists and is live after all commands so far.
    pub fn is_unmarked(&self, row: u32) -> bool {
        self.deleted_at.get(row as usize).is_some_and(|mark| mark.load(Ordering::Relaxed) == 0)
    }

    /// Returns the row's payload in its stored form, without its patches.
    pub fn stored_payload(&self, row: u32) -> Result<Bytes, Fault> {
        self.files.payloads.payload_bytes(row)
    }

    /// Size of those payloads after compression, in bytes.
    pub fn payload_bytes(&self) -> usize {
        self.files.payloads.file.total_bytes()
    }

    /// Returns the values of the vector with this ordinal.
    pub fn column(&self, ordinal: usize) -> Option<VectorColumn<'_>> {
        let shape = self.files.header.shapes.get(ordinal)?;
        Some(self.files.columns.get(ordinal)?.borrow(shape, self.codes.get(ordinal)?))
    }

    /// Returns the inverted index of the vector with this ordinal.
    pub fn inverted(&self, ordinal: usize) -> Option<&InvertedIndex> {
        self.files.columns.get(ordinal)?.inverted.as_ref()
    }

    /// Returns the average number of members per row, of the vector with the most; 1 if no vector contains
    /// lists.
    pub fn members_per_row(&self) -> usize {
        let columns = (0..self.files.columns.len()).filter_map(|ordinal| self.column(ordinal));
        let members_max = columns.map(|column| column.rows.len()).max().unwrap_or(0);
        members_max.div_ceil((self.rows() as usize).max(1)).max(1)
    }

    /// Size of the files, in bytes, including those in the object store, but not the history of patches.
    pub fn disk_bytes(&self) -> u64 {
        self.entries().map(|entry| entry.len).sum::<u64>() + self.patches.lock().saved.bytes()
    }

    /// Number of bytes that searches may access: mapped keys, vectors and graphs, and the deletion marks.
    pub fn memory_bytes(&self) -> u64 {
        self.vector_bytes() + self.files.keys.bytes() + u64::from(self.rows()) * 16
    }

    /// Size of the vectors and their indexes, in bytes.
    pub fn vector_bytes(&self) -> u64 {
        let graphs: u64 = self.graphs.iter().flatten().map(|(entry, _)| entry.file.len).sum();
        let values: u64 = self.files.columns.iter().map(MappedColumn::searched_bytes).sum();
        graphs + values + self.layers().iter().map(|layer| layer.segment.vector_bytes()).sum::<u64>()
    }

    /// Size of the vectors that stay on disk, in bytes.
    pub fn cold_bytes(&self) -> u64 {
        let columns = self.files.columns.iter().enumerate();
        columns
            .filter(|(ordinal, _)| self.stays_on_disk(*ordinal))
            .map(|(_, column)| column.values.bytes())
            .sum()
    }

    /// Size of the files of the vectors that get clusters at this scale, in bytes.
    pub fn clustered_bytes(&self, scale: IndexScale) -> u64 {
        let columns = self.files.columns.iter().zip(&self.files.header.shapes);
        columns.filter(|(_, shape)| shape.has_clusters(scale)).map(|(column, _)| column.values.bytes()).sum()
    }

    /// Approximate memory for building the graphs, in bytes.
    pub fn build_bytes(&self, scale: IndexScale) -> u64 {
        let SegmentHeader { shapes, columns, .. } = &self.files.header;
        let each = shapes
            .iter()
            .zip(columns)
            .map(|(shape, column)| shape.build_bytes(scale) * u64::from(column.count));
        each.sum()
    }

    /// Size of the cached filter results and sums, and of the codes and words for searches without a stored
    /// index, in bytes.
    pub fn cached_bytes(&self) -> u64 {
        let codes: usize = self.codes.iter().map(LazyCodes::bytes).sum();
        let filters = self.filters.bytes() + self.folded().map_or(0, |folded| folded.filters.bytes());
        (filters + self.dead.log.cached_bytes() + self.files.payloads.cached_bytes() + codes) as u64
    }

    /// Drops the cached filter results, sums and words.
    pub fn drop_caches(&self) {
        self.filters.clear();
        self.folded().inspect(|folded| folded.filters.clear());
        self.dead.log.drop_sums();
        self.files.payloads.drop_caches();
    }

    /// Whether nothing else uses the folder any more.
    pub fn is_last_holder(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 1 && Arc::strong_count(&self.stubs) == 1
    }
}
