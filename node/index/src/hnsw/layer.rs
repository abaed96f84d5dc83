//! The links of one layer of a graph.

/// Marks the end of a vertex's links.
pub(super) const NONE: u32 = u32::MAX;
/// Maximum number of layers, including layer 0.
pub(super) const LAYERS_MAX: usize = 16;

/// A layer that can be searched: layer 0 at the end of a build, or a layer of a frozen graph.
pub(super) trait Layer {
    /// Number of vertices.
    fn len(&self) -> usize;

    fn row(&self, vertex: u32) -> u32;

    /// Returns the links of a vertex; none if the vertex does not exist.
    fn links(&self, vertex: u32) -> impl Iterator<Item = u32> + '_;

    fn prefetch_links(&self, vertex: u32);
}
