//! The parameters of a graph build.

/// Maximum number of candidates of a vertex. It limits the memory of a build to 32 MiB per thread for them.
const CANDIDATES_MAX: usize = 1024;

/// Vertices that a build compares with a vertex, for each of its candidates.
const COMPARISONS_PER_CANDIDATE: usize = 64;

/// Build parameters of a graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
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
    /// The seed of all indexes of a node.
    pub const SEED: u64 = 0x666c_6f74_696c_6c61;

    /// Returns `m`, clamped to the supported range.
    pub(super) fn links(&self) -> usize {
        usize::from(self.m.clamp(2, 128))
    }

    /// Returns the maximum number of links of a vertex in layer 0.
    pub(crate) fn links_max(&self) -> usize {
        2 * self.links()
    }

    /// Returns the number of nearest vertices from which a vertex selects its links.
    pub(super) fn candidates(&self) -> usize {
        (usize::from(self.ef_construction) / 2).clamp(self.links_max(), CANDIDATES_MAX)
    }

    /// Returns the number of vertices that a vertex is compared with.
    pub(super) fn comparisons(&self) -> usize {
        COMPARISONS_PER_CANDIDATE * self.candidates()
    }
}

impl Default for HnswBuildParams {
    fn default() -> Self {
        HnswBuildParams { m: 16, ef_construction: 200, seed: HnswBuildParams::SEED }
    }
}
