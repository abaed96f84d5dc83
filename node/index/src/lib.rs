//! The vector index layer: finds the rows of a block of vectors that are nearest to a query.
//!
//! This is the lowest layer of the node and pure computation. Its input is a [`VectorQuery`]: rows (a
//! contiguous, row-major slice of `f32`, or of narrower values packed into `f32` words), a [`Distance`], a
//! query vector and an [`RowFilter`] filter. Its output is a list of [`Neighbor`]s, nearest first. The layers
//! above handle records, keys, files, Raft and time.
//!
//! * [`VectorQuery::scan`] is exact: it compares every accepted row.
//! * [`row_lists`] and [`inverted`] are exact too, for records with several vectors each or with a sparse
//!   vector.
//! * [`pruning`] finds the best rows of sparse vectors, and of the [`postings`] of words.
//! * [`hnsw`] is approximate: a graph search that visits about 1,000 of 100,000 rows. A graph is built once
//!   over a frozen block of rows, never changes, and is opened in place over the bytes of a file.
//! * [`clusters`] is approximate, for data that is larger than memory: lists of one-bit codes around
//!   centroids.
//! * [`calibration`] measures the effort that an index needs for a given recall.
//! * [`duplicates`] groups equal rows, so that many copies of a vector do not hide other rows from an
//!   approximate search.
//! * [`lsh`] is approximate: hash buckets, which are small and fast to build but less exact at the same
//!   speed.
//! * [`device`] scans many queries together, exactly, as a matrix product on the processor or on a GPU.
//! * [`VectorIndex`] is the common interface, and `index::conformance` is the conformance suite of its
//!   implementations.
//!
//! Invariants:
//!
//! * **One order.** A smaller distance is nearer. Neighbours are sorted by distance, then by row; NaN sorts
//!   last. The same rows, query and filter always return the same result, including ties.
//! * **Rows are not owned.** Storage keeps the vectors and an index stores only row numbers, so callers must
//!   pass the same rows to `build` and to `search`.
//! * **Bytes are not trusted.** Opening an index checks lengths, checksums and every id. A search over
//!   damaged or mismatched rows may return wrong neighbours, but never panics and never reads out of bounds.
//! * **`unsafe` only in the kernels of [`distance`]**, each block with its reason.
//!
//! Not done here: choosing between exact and graph search (see the query planner), normalising vectors for
//! [`Distance::Cosine`] (done once, on upsert), and spreading one search over several threads.

use bytes::Bytes;

pub mod any_index;
pub mod bitset;
pub mod block_scan;
mod build_input;
mod build_job;
mod build_threads;
pub mod byte_vectors;
pub mod calibration;
pub mod clusters;
pub mod codes;
pub mod device;
pub mod distance;
pub mod duplicates;
pub mod error;
mod file_format;
pub mod flat;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod hnsw;
pub mod inverted;
pub mod lsh;
pub mod metered;
pub mod neighbor;
pub mod postings;
pub mod processor;
pub mod progress;
pub mod pruning;
pub mod quantized_graph;
pub mod quantizer;
pub mod residency;
pub mod rotation;
pub mod row_filter;
pub mod row_lists;
pub mod rows;
pub mod shortlist;
pub mod vector_query;
mod widened;

#[cfg(test)]
mod conformance;
#[cfg_attr(not(test), allow(dead_code))]
#[cfg(any(test, feature = "fuzz"))]
mod test_vectors;

pub use any_index::AnyIndex;
pub use bitset::Bitset;
pub use block_scan::{CodeSlots, ScanHits, ScanQuery, VectorBlock};
pub use build_input::BuildInput;
pub use build_job::{BuildDispatcher, BuildJob, BuildMethod};
pub use build_threads::BuildThreads;
pub use calibration::Calibration;
pub use clusters::Clusters;
pub use codes::Codes;
pub use codes::packed::PackedCodes;
pub use device::{Device, DeviceStats, ScanWork};
pub use distance::{Distance, Kernel, PackedMetric};
pub use duplicates::Duplicates;
pub use error::IndexError;
pub use flat::FlatIndex;
pub use hnsw::Graph;
pub use inverted::InvertedIndex;
pub use lsh::Lsh;
pub use neighbor::{Neighbor, TopK};
pub use processor::Processor;
pub use progress::{Cancelled, Progress};
pub use quantized_graph::{Quantization, QuantizedGraph};
pub use quantizer::Quantizer;
pub use row_filter::RowFilter;
pub use row_lists::RowLists;
pub use rows::{InvalidShape, MAX_ROWS, Rows};
pub use shortlist::Shortlist;
pub use vector_query::VectorQuery;

/// Counters of a search. Searches add to them, so one value can be used for several segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Vertices whose links were followed; for an exact scan, rows.
    pub visited: u64,
    /// Distances computed.
    pub distances: u64,
}

impl std::ops::AddAssign for Stats {
    fn add_assign(&mut self, other: Stats) {
        self.visited += other.visited;
        self.distances += other.distances;
    }
}

/// How much work a search may do; more work finds more of the true nearest rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Effort {
    /// Candidates that a graph search keeps (`ef`), at least `k`. Other kinds of index scale their work with
    /// it.
    pub width: usize,
    /// Number of candidates found by quantized codes that are re-ranked with the full vectors. With `None`,
    /// the error bounds of the codes determine it.
    pub rerank_count: Option<usize>,
}

/// The parameters of [`VectorIndex::search`].
#[derive(Clone, Copy, Debug)]
pub struct IndexSearch<'a> {
    /// The rows, the query vector and the filter.
    pub query: VectorQuery<'a>,
    /// Number of rows to return.
    pub k: usize,
    /// Number of candidates to keep and to re-rank.
    pub effort: Effort,
}

impl From<usize> for Effort {
    fn from(width: usize) -> Effort {
        Effort { width, rerank_count: None }
    }
}

/// The common interface of all vector indexes.
///
/// An index is built once over a frozen block of rows, serialised, and opened again over its bytes. It does
/// not store the rows: callers pass them to every search.
pub trait VectorIndex: Sized + Send + Sync {
    /// Build parameters.
    type Params: Default;

    /// Builds the index over the rows of `input`.
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end; the unfinished index is dropped.
    fn build(input: BuildInput<'_>, params: &Self::Params) -> Result<Self, Cancelled>;

    /// Returns the `k` nearest accepted rows, nearest first. More `effort` gives more recall; an exact index
    /// ignores it. The rows of the query must be those that the index was built over.
    fn search(
        &self,
        query: &VectorQuery<'_>,
        k: usize,
        effort: impl Into<Effort>,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let search = IndexSearch { query: *query, k, effort: effort.into() };
        self.duplicates().expand(self.search_distinct(&search, stats), k, |row| query.accepts(row))
    }

    /// Like [`VectorIndex::search`], but returns only the first row of each group of
    /// [`VectorIndex::duplicates`], if any row of the group is accepted.
    fn search_distinct(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> Vec<Neighbor>;

    /// Returns the groups of rows that the index stores as one.
    fn duplicates(&self) -> Duplicates<'_> {
        Duplicates::default()
    }

    /// Verifies the bytes that searches have read since the last call, unless [`VectorIndex::open`] has done
    /// so. If it returns false, the file is damaged, and the results of all searches may be wrong.
    fn verify_reads(&self) -> bool {
        true
    }

    /// Number of rows in the index.
    fn len(&self) -> usize;

    /// True if the index contains no rows.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the index as bytes for [`VectorIndex::open`]: versioned, with checksums, little-endian.
    fn to_bytes(&self) -> Vec<u8>;

    /// Opens an index over bytes, in place if they are aligned.
    ///
    /// # Errors
    /// [`IndexError`] describes the defect; the caller rebuilds the index from its rows.
    fn open(bytes: Bytes) -> Result<Self, IndexError>;
}
