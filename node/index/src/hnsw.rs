//! A hierarchical navigable small-world graph (HNSW) over a frozen block of rows (Malkov & Yashunin, 2016).
//!
//! Every distinct vector is a **vertex** of layer 0, and about one in `m` vertices of a layer is also in the
//! layer above. A search scans a sample of the vertices of the upper layers for near ones. Then it explores
//! layer 0 with a beam of the `ef` nearest vertices found so far.
//!
//! * A build finds the links with matrix products, not with one search per vertex. The seed determines the
//!   layers of the vertices, and the graph is the same with any number of threads.
//! * [`Graph`] is the frozen form: one slice of `u32` words, identical in memory, in a file and in a memory
//!   map. Layer 0 stores a block of `2 m` links per row. The upper layers number their vertices densely and
//!   link them by these numbers, so no table from rows to blocks is needed.
//! * A search takes its buffers (visited bits, beam) from a bounded pool of the graph, so it allocates only
//!   its result.
//!
//! **Equal rows are one vertex**, the first of them. Otherwise many copies of a vector would use all links of
//! their neighbourhood and fill the beam, so that a search misses other rows. See [`Duplicates`].
//!
//! **Every vertex is reachable.** At the end of a build, a repair pass reconnects all vertices that pruning
//! has cut off from the entry. Each search of layer 0 also starts at the entry. So a search always returns
//! `min(k, accepted rows)` neighbours, and `ef` only determines how near they are.
//!
//! Not supported: inserts and deletes after the build (segments are frozen, and the filter excludes deleted
//! rows), storing the vectors, and stopping early under a selective filter. A search that finds fewer than
//! `ef` accepted rows visits the whole graph, so the planner uses an exact scan if the filter accepts few
//! rows.

use bytes::Bytes;

mod beam;
mod build;
mod cells;
mod coarse_codes;
mod code_metric;
mod coded;
mod format;
mod interleaved;
mod layer;
mod links;
mod metric;
mod near_copies;
mod params;
mod query_distance;
mod repair;
mod search;
mod visited;

#[cfg(test)]
mod tests;

pub(crate) use build::GraphBuilder;
pub use format::Graph;
#[cfg(any(test, feature = "fuzz"))]
pub use format::correct_checksums;
pub use params::HnswBuildParams;

pub use super::error::IndexError;
use super::{BuildInput, Cancelled, Duplicates, IndexSearch, Neighbor, Stats, VectorIndex, duplicates};

impl VectorIndex for Graph {
    type Params = HnswBuildParams;

    /// In addition to the graph, a build needs about `48 m + 100` bytes per row, and two bytes per value if
    /// the distance supports codes.
    fn build(input: BuildInput<'_>, params: &HnswBuildParams) -> Result<Self, Cancelled> {
        let duplicate_words = &duplicates::find(input.rows, input.progress)?;
        GraphBuilder { input, duplicate_words, params }.build(None)
    }

    fn search_distinct(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> Vec<Neighbor> {
        self.search_vectors(search, stats)
    }

    fn duplicates(&self) -> Duplicates<'_> {
        Graph::duplicates(self)
    }

    fn len(&self) -> usize {
        Graph::len(self)
    }

    fn to_bytes(&self) -> Vec<u8> {
        Graph::to_bytes(self)
    }

    fn open(bytes: Bytes) -> Result<Self, IndexError> {
        Graph::open(bytes)
    }
}
