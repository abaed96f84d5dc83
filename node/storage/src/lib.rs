//! Storage of one partition: a growing segment in memory, sealed segments on disk, and immutable views for
//! readers.
//!
//! ```text
//! upsert ──> growing ──freeze──> frozen ──seal──> sealed segment ──compact──> fewer sealed segments
//!                (its WAL is the Raft log)          (immutable folder; MANIFEST by rename)
//! ```
//!
//! **Rows and versions.** A row is one version of a record; its *version* is the log index of the command
//! that wrote it. An upsert of an existing key appends a new row and marks the old one deleted **at** that
//! log index; a delete only marks. A view at log index `at` sees a row if `version <= at` and it is not
//! deleted at or before `at` (`deleted_at == 0 || deleted_at > at`). Readers therefore see all of a command
//! or nothing of it, and readers and the writer never block each other. A write that keeps a vector or a
//! long text of a row can patch it in place instead: see `patches`.
//!
//! **Invariants.** Only one task applies commands (the state machine). Each key has at most one live row at
//! each log index. A sealed folder never changes; it is removed only after a manifest without it is durable.
//! The manifest at log index `A` describes exactly the state after the command at `A`: replay starts at
//! `A + 1`.
//!
//! This layer neither interprets commands (the state machine does) nor plans searches (the query layer does).

pub mod backup;
mod byte_strings;
mod column;
mod compression;
mod content_digest;
pub mod digest;
mod evaluate;
mod field_changes;
mod filter_cache;
mod forward;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod growing;
mod io_context;
mod layers;
mod lazy_codes;
mod legacy;
mod manifest;
mod masked;
mod ownership;
mod past;
mod patches;
mod payload_filter;
pub mod payload_index;
mod plan;
pub mod quarantine;
pub mod row;
mod row_difference;
mod sealed;
mod shape;
mod sparse;
mod stamped_file;
pub mod store;
#[doc(hidden)]
pub mod test_data;
pub mod vector_cache;
pub mod vectors;
mod view;

pub use column::{AcceptedVectors, FIRST_PASSAGES_PER_HIT, PASSAGES_GROWTH, SegmentBlock};
pub use compression::Compression;
pub use digest::Digest;
pub use filter_cache::FilterMatches;
pub use flotilla_env::Fault;
use flotilla_index::{Bitset, Calibration, Clusters, Neighbor, Stats};
use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
pub use flotilla_model::payload_reader;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Vector};
pub use layers::{VectorLayer, VectorSource, WordIndexPart, WordLayer, WordSource};
pub use manifest::read_machine_state;
pub use masked::MaskedSegment;
pub use ownership::{OwnedKeysMissing, OwnershipDiff};
pub use payload_index::{
    ColumnBuffers, ColumnValue, FieldColumn, PatternReader, TermPrefixes, TextField, TextLengths, WordIndex,
};
use payload_reader::FieldCallback;
pub use quarantine::Quarantine;
pub use row::{StoredRow, encode_payload};
use row::{StoredVector, for_each_stored_field};
pub use row_difference::RowDifference;
use sealed::SealedFiles;
pub use sealed::{FileRange, IndexSize, SegmentName, SegmentRead, SumKey};
pub use sparse::{SparseIndex, SparseStats};
pub use store::{
    ForkedFolder, HistorySize, InPlace, Options, PastState, RestoredState, Store, StoreStatus, WriteCount,
};
pub use view::{View, with_requests};

/// The part of a row to prefetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrefetchPart {
    /// Offset of the key, which is necessary to prefetch the key itself.
    KeyOffset,
    /// The key; prefetch [`PrefetchPart::KeyOffset`] first.
    Key,
    /// Offsets of the other parts, except vectors.
    PartOffsets,
    /// The other parts, except vectors; prefetch [`PrefetchPart::PartOffsets`] first.
    Parts,
}

/// How to search one segment for nearest neighbours.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Method {
    /// Scan every accepted row.
    Exact,
    /// Compare the quantized codes of every accepted row, then re-rank the best with their full vectors.
    /// Exact if the segment has no codes.
    Codes,
    /// Search the graph. Exact if the segment has no index.
    Graph {
        /// Size of the candidate list.
        ef: usize,
    },
    /// Search the clusters. Exact if the segment has no index.
    Clusters {
        /// The effort, which determines the number of rows to scan.
        ef: usize,
    },
}

/// A nearest-neighbour query for one segment.
#[derive(Clone, Copy, Debug)]
pub struct NearestQuery<'a> {
    /// The [column name](flotilla_model::schema::CollectionSpec::column_name) of the vector.
    pub vector: &'a str,
    /// The query vector, packed by [`vectors`]; normalized if the stored vectors are.
    pub query: &'a [f32],
    /// Maximum number of neighbours to return.
    pub limit: usize,
    /// How to search.
    pub method: Method,
    /// Number of candidates that a search by codes re-ranks with full vectors; `None`: the index chooses.
    pub rerank_count: Option<usize>,
    /// Search only these rows (a subset of the live rows); `None`: every live row.
    pub rows: Option<&'a FilterMatches>,
    /// Rows beyond this distance are not needed, so a search by codes may return fewer rows than the limit.
    pub distance_max: f32,
    /// Only for Euclidean multi-vectors: the distance is the root of the sum of the squared distances of the
    /// query's vectors.
    pub sums_squares: bool,
}

impl<'a> NearestQuery<'a> {
    /// Creates a query of all live rows, with the default re-ranking.
    pub fn new(vector: &'a str, query: &'a [f32], limit: usize, method: Method) -> NearestQuery<'a> {
        NearestQuery {
            vector,
            query,
            limit,
            method,
            rerank_count: None,
            rows: None,
            distance_max: f32::INFINITY,
            sums_squares: false,
        }
    }
}
/// The rows with a value in a keyword field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TermCounts {
    /// Each term with its number of rows, in term order.
    pub terms: Vec<(String, u64)>,
    /// Number of rows with at least one term.
    pub rows: u64,
}

/// Cost of testing one payload against a filter, in index values read.
const ROW_COST: u64 = 64;

/// Runs the requests one after the other.
fn nearest_each(
    segment: &(impl SegmentView + ?Sized),
    requests: &[NearestQuery<'_>],
) -> Result<Vec<(Vec<Neighbor>, Stats)>, Fault> {
    let results = requests.iter().map(|request| {
        let mut stats = Stats::default();
        Ok((segment.nearest(request, &mut stats)?, stats))
    });
    results.collect()
}

/// Rows with their keys, in key order.
pub type RowsByKey<'a> = Box<dyn Iterator<Item = Result<(Key, u32), Fault>> + Send + 'a>;

/// One segment as a view sees it: rows `0..rows()`, some of them live. Growing, frozen and sealed segments
/// implement it with the same semantics.
pub trait SegmentView: Send + Sync {
    /// Number of rows, including deleted ones.
    fn rows(&self) -> u32;
    /// Number of live rows.
    fn live(&self) -> u32;
    /// Whether the row is live. False for rows beyond [`SegmentView::rows`].
    fn is_live(&self, row: u32) -> bool;

    /// Returns the other rows, in any order.
    fn dead_rows(&self) -> Vec<u32> {
        (0..self.rows()).filter(|row| !self.is_live(*row)).collect()
    }
    /// Removes those rows from a result of the segment's files that are hidden in this view.
    fn live_among(&self, rows: FilterMatches) -> FilterMatches {
        rows
    }
    /// Returns the row's key.
    fn key(&self, row: u32) -> Result<Key, Fault>;
    /// Returns the version of the row's record, which only the writes of users change.
    fn version(&self, row: u32) -> u64;
    /// Returns the log index of the command that added or last patched the row, also for the server's own
    /// writes. Together with the key, it identifies the content of the row.
    fn write_index(&self, row: u32) -> LogIndex;
    /// Returns the log index of the command that added the row. Together with the key, it identifies the row
    /// on all replicas.
    fn origin_index(&self, row: u32) -> LogIndex {
        self.write_index(row)
    }
    /// Returns the patched rows with a write index above `at`, ascending. Some of them can be deleted.
    fn patched_after(&self, _at: LogIndex) -> Vec<u32> {
        Vec::new()
    }
    /// Returns when the row's record expires, in milliseconds since 1970; `None` if it never does.
    fn expires_at_ms(&self, row: u32) -> Result<Option<u64>, Fault>;
    /// Returns the live row of `key`.
    fn find(&self, key: &Key) -> Result<Option<u32>, Fault>;
    /// Returns the row's payload.
    fn payload(&self, row: u32) -> Result<Payload, Fault>;
    /// Passes the wanted top-level fields of the row's payload to `each`. A field is passed whole even if
    /// only a part of it is wanted.
    fn fields(
        &self,
        row: u32,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
    ) -> Result<(), Fault> {
        for_each_stored_field(&self.stored(row)?.payload, wanted, each).map_err(|_| self.payload_fault(row))
    }
    /// Prefetches a part of the row into the CPU cache, to hide the memory latency.
    fn prefetch(&self, _row: u32, _part: PrefetchPart) {}
    /// Returns the error for a stored payload that does not decode.
    fn payload_fault(&self, row: u32) -> Fault {
        Fault::damaged("rows in memory", u64::from(row), "the payload of the row does not decode")
    }
    /// Returns the row in its stored form, without its version. It is bit-identical in every kind of segment.
    fn stored(&self, row: u32) -> Result<StoredRow, Fault>;
    /// Like [`SegmentView::stored`], but reads no vector: each one is [kept](row::StoredVector::kept).
    fn stored_without_values(&self, row: u32) -> Result<StoredRow, Fault> {
        self.stored(row).map(StoredRow::without_values)
    }
    /// Returns one vector of [`SegmentView::stored`].
    fn stored_vector(&self, ordinal: u16, row: u32) -> Result<Option<StoredVector>, Fault> {
        Ok(self.stored(row)?.vectors.into_iter().find(|vector| vector.ordinal == ordinal))
    }
    /// Returns the ordinals of the row's vectors that may differ from those in the files of the segment, or
    /// that a patch may have changed after `at`. Some can occur twice.
    fn patched_vectors(&self, _row: u32, _at: LogIndex) -> Vec<u16> {
        Vec::new()
    }
    /// Returns the row's vector of this name as the user wrote it (up to rounding if it was normalized);
    /// `None` if the row has none.
    fn vector(&self, name: &str, row: u32) -> Result<Option<Vector>, Fault>;
    /// Returns the values of a declared field by row; `None` if the segment has no column for it and callers
    /// must read payloads.
    fn column(&self, _field: &str) -> Result<Option<FieldColumn>, Fault> {
        Ok(None)
    }
    /// Returns the number of live rows for each term of a keyword field. Returns `None` if the index cannot
    /// count them without reading rows, or if the field has more than `terms_max` terms.
    fn term_counts(&self, _field: &str, _terms_max: usize) -> Result<Option<TermCounts>, Fault> {
        Ok(None)
    }
    /// Iterates over the live rows, ascending.
    fn live_rows(&self) -> Box<dyn Iterator<Item = u32> + Send + '_> {
        meter::charge(self.rows() as usize);
        Box::new((0..self.rows()).filter(|row| self.is_live(*row)))
    }
    /// Starts to fetch these parts of a row if they are in the object store. Call it for all rows of a batch
    /// before the first one is read.
    fn request(&self, _row: u32, _has_payload: bool, _has_vectors: bool) {}
    /// Starts to fetch all data of a small segment from the object store.
    fn request_if_small(&self) {}
    /// Whether the segment evaluates the filter without reading many rows: with indexes, or because it has
    /// few rows.
    fn evaluates_cheaply(&self, _filter: &CompiledFilter) -> bool {
        false
    }
    /// Estimates the cost of evaluating the filter, in index values read; an upper bound.
    fn cost(&self, _filter: &CompiledFilter) -> u64 {
        u64::from(self.rows()).saturating_mul(ROW_COST)
    }
    /// Whether the rows that pass the filter are cached, so that [`SegmentView::matching`] is fast.
    fn has_cached_matches(&self, _filter: &CompiledFilter) -> bool {
        false
    }
    /// Returns the live rows that pass the filter.
    fn matching(&self, filter: &CompiledFilter) -> Result<FilterMatches, Fault>;
    /// Returns the same rows as an ascending list if an index contains one of at most `max` rows, else
    /// `None`.
    fn few_matching(&self, _filter: &CompiledFilter, _max: usize) -> Result<Option<Vec<u32>>, Fault> {
        Ok(None)
    }
    /// Whether patches have changed the vector in some rows. All searches of the segment then see the former
    /// values, and the caller must search each [`VectorSource`] instead.
    fn has_vector_layers(&self, _vector: &str) -> bool {
        false
    }
    /// Returns the layers of a vector, the oldest first. The first call after a patch builds one in memory.
    fn vector_layers(&self, _vector: &str) -> Result<Vec<VectorLayer>, Fault> {
        Ok(Vec::new())
    }
    /// Returns the nearest live rows, ordered by distance, then row.
    fn nearest(&self, request: &NearestQuery<'_>, stats: &mut Stats) -> Result<Vec<Neighbor>, Fault>;
    /// Returns the result and the statistics of [`SegmentView::nearest`] for each request. A sealed segment
    /// overlaps the memory accesses of graph searches.
    fn nearest_batch(&self, requests: &[NearestQuery<'_>]) -> Result<Vec<(Vec<Neighbor>, Stats)>, Fault> {
        nearest_each(self, requests)
    }
    /// Returns all values of a vector for a scan on a device; none if the caller must use
    /// [`SegmentView::nearest`].
    fn vector_blocks(&self, _vector: &str) -> Vec<SegmentBlock<'_>> {
        Vec::new()
    }
    /// Returns [`SegmentView::live_rows`] as a set.
    fn live_set(&self) -> Bitset {
        Bitset::with_rows(self.rows() as usize, self.live_rows())
    }
    /// Returns the index of a sparse vector; `None` if a search must scan.
    fn sparse_index(&self, _vector: &str) -> Option<SparseIndex<'_>> {
        None
    }
    /// Adds the live rows with the sparse vector `vector` to `stats`, or only those among `rows`.
    fn add_sparse_stats(
        &self,
        vector: &str,
        rows: Option<&FilterMatches>,
        stats: &mut SparseStats,
    ) -> Result<(), Fault>;
    /// Returns a number that identifies these rows uniquely in the partition; `None` while the segment still
    /// grows.
    fn identity(&self) -> Option<u64>;
    /// Returns the files for a backup; `None` while the rows are only in memory.
    fn sealed_files(&self) -> Option<SealedFiles> {
        None
    }
    /// Whether searches by this vector can use an index instead of a scan.
    fn is_indexed(&self, vector: &str) -> bool;
    /// Returns the measured recall of the vector's index; `None` without an index or a measurement.
    fn calibration(&self, _vector: &str) -> Option<Calibration> {
        None
    }
    /// Returns the vector's index if it consists of clusters.
    fn clusters(&self, _vector: &str) -> Option<&Clusters> {
        None
    }
    /// Returns the dense vectors of `rows`, or of all live rows, for a search of their index.
    fn accepted_vectors<'a>(
        &'a self,
        _vector: &str,
        _rows: Option<&'a FilterMatches>,
    ) -> Option<AcceptedVectors<'a>> {
        None
    }
    /// Whether [`Method::Codes`] reads the codes of these rows from contiguous memory.
    fn packs_codes(&self, _vector: &str, rows: &FilterMatches) -> bool {
        rows.is_repeated()
    }
    /// Whether [`Method::Codes`] can instead read the codes of all rows from contiguous memory.
    fn packs_all_codes(&self, _vector: &str) -> bool {
        false
    }
    /// Whether a search by quantized codes ([`Method::Codes`]) is faster than a scan of all accepted rows. A
    /// segment without a graph creates the codes when they are needed.
    fn has_codes(&self, _vector: &str) -> bool {
        false
    }
    /// Returns about the mean number of passages of a row; 1 for other vectors.
    fn passages_per_row(&self, _vector: &str) -> usize {
        1
    }
    /// Whether a search by codes may have to create them first, which takes up to 0.3 s.
    fn creates_codes(&self, _vector: &str) -> bool {
        false
    }
    /// Returns the indexes of a text field, which cover all rows in ascending order. All fields have the same
    /// parts. The first call builds the indexes that the segment does not store.
    fn words(&self, field: &TextField) -> Result<Vec<WordIndexPart>, Fault>;
    /// Whether the segment stores an index of the words of `field`.
    fn has_words(&self, _field: &TextField) -> bool {
        false
    }
    /// Whether [`SegmentView::words`] may have to index patched texts first.
    fn indexes_patched_words(&self, _field: &TextField) -> bool {
        false
    }
    /// Returns the sum of a number over the rows that are not live. `sum_of` returns it for some ascending
    /// rows. A sealed segment caches the sum by its key, and later passes only the rows that were deleted
    /// since.
    fn deleted_sum(&self, _key: SumKey, sum_of: &dyn Fn(&[u32]) -> u64) -> u64 {
        sum_of(&(0..self.rows()).filter(|row| !self.is_live(*row)).collect::<Vec<u32>>())
    }
    /// Iterates over the live rows with a key greater than `after`, in key order.
    fn by_key(&self, after: Option<&Key>) -> RowsByKey<'_>;
}
