//! The kinds and sizes of the vector indexes of a segment.

use flotilla_index::AnyIndex;

use super::SealedSegment;

/// The size of the index of one vector in one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexSize {
    /// The name of the kind of index in the API.
    pub kind: &'static str,
    /// Number of rows with the vector, including deleted ones.
    pub vectors: u64,
    /// Size of the index file, without the full vectors.
    pub disk_bytes: u64,
}

impl SealedSegment {
    /// Returns the size of the index of the vector with this ordinal, or `None` if it has no index.
    pub fn index_size(&self, ordinal: usize) -> Option<IndexSize> {
        let (entry, index) = self.graphs.get(ordinal)?.as_ref()?;
        let kind = match index {
            AnyIndex::Graph(_) => "graph",
            AnyIndex::Clusters(_) => "clusters",
            AnyIndex::Lsh(_) => "lsh",
        };
        let vectors = u64::from(self.files.header.columns.get(ordinal)?.count);
        Some(IndexSize { kind, vectors, disk_bytes: entry.file.len })
    }
}
