//! A hierarchical navigable small-world graph (HNSW) over a frozen block of rows (Malkov & Yashunin, 2016).
//!
//! Every distinct vector is a **vertex** of layer 0, and about one in `m` vertices of a layer is also in the
//! layer above. A search scans a sample of the vertices of the upper layers for near ones. Then it explores
//! layer 0 with a beam of the `ef` nearest vertices found so far.
//!
//! * [`build`] finds the links with matrix products, not with one search per vertex. The seed determines the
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
mod query_distance;
mod repair;
mod search;
mod visited;
mod workers;

#[cfg(test)]
mod tests;

pub(crate) use build::GraphBuilder;
pub use build::build;
pub use format::Graph;
#[cfg(any(test, feature = "fuzz"))]
pub use format::correct_checksums;

pub use super::error::IndexError;
use super::{
    Backing, Cancelled, Distance, Duplicates, Effort, Neighbor, Progress, Rows, Stats, VectorIndex,
    VectorQuery,
};

/// Build parameters of a graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HnswBuildParams {
    /// Maximum number of links per vertex: `m` on the upper layers, `2 m` on layer 0. Clamped to 2 to 128.
    pub m: u16,
    /// Effort of the build. A vertex is compared with 32 times as many others, and selects its links from
    /// half as many nearest ones. Clamped to the range from `4 m` to 2,048.
    pub ef_construction: u16,
    /// Seed for the random layers of the vertices.
    pub seed: u64,
}

impl HnswBuildParams {
    /// The seed of all presets.
    pub const SEED: u64 = 0x666c_6f74_696c_6c61;

    /// Returns `m`, clamped to the supported range.
    fn links(&self) -> usize {
        usize::from(self.m.clamp(2, 128))
    }

    /// Returns the maximum number of links of a vertex in layer 0.
    pub(super) fn links_max(&self) -> usize {
        2 * self.links()
    }

    /// Returns the number of nearest vertices from which a vertex selects its links.
    fn candidates(&self) -> usize {
        (usize::from(self.ef_construction) / 2).clamp(self.links_max(), CANDIDATES_MAX)
    }

    /// Returns the number of vertices that a vertex is compared with.
    fn comparisons(&self) -> usize {
        COMPARISONS_PER_CANDIDATE * self.candidates()
    }
}

impl Default for HnswBuildParams {
    fn default() -> Self {
        super::Preset::Balanced.params()
    }
}

/// Maximum number of candidates of a vertex. It limits the memory of a build to 32 MiB per thread for them.
const CANDIDATES_MAX: usize = 1024;
/// Vertices that a build compares with a vertex, for each of its candidates.
const COMPARISONS_PER_CANDIDATE: usize = 64;

/// Marks the end of a vertex's links.
const NONE: u32 = u32::MAX;

/// Maximum number of layers, including layer 0.
const LAYERS_MAX: usize = 16;

impl VectorIndex for Graph {
    type Params = HnswBuildParams;

    fn build(
        rows: Rows<'_>,
        distance: Distance,
        params: &HnswBuildParams,
        threads: usize,
        progress: &Progress,
    ) -> Result<Self, Cancelled> {
        build(rows, distance, params, threads, progress)
    }

    fn search_distinct(
        &self,
        query: &VectorQuery<'_>,
        k: usize,
        effort: impl Into<Effort>,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        self.search_vectors(query, k, effort.into().width, stats)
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

    fn open(backing: Backing) -> Result<Self, IndexError> {
        Graph::open(backing)
    }
}
