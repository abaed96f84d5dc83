//! Sums up the segments of a store.

use super::Store;

/// Size and indexing progress of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StoreStatus {
    /// Number of live records.
    pub records: u64,
    /// Number of segments of any kind.
    pub segments: u64,
    /// Number of rows that are only in memory: growing and frozen.
    pub growing_rows: u64,
    /// Vectors that need a graph but are not in one: in growing, frozen and sealed segments.
    pub unindexed_vectors: u64,
    /// The part of them for which the background will build graphs; excludes the growing segment and segments
    /// that are too small for an index.
    pub waiting_vectors: u64,
    /// Size of the sealed segments' files and of the rows in the manifest, in bytes, without `remote_bytes`.
    pub disk_bytes: u64,
    /// Size of the data that is only in the object store and its cache, in bytes.
    pub remote_bytes: u64,
    /// The part of `disk_bytes` that [`Store::stage`] has written, and that is not visible.
    pub staged_bytes: u64,
    /// Size of the full vectors with clusters. Searches read few of them, and merges do
    /// not copy them.
    pub clustered_bytes: u64,
    /// Size of the sealed vectors, codes and indexes that searches read from memory, in bytes.
    pub warm_bytes: u64,
    /// Size of the sealed vectors that stay on disk, in bytes.
    pub cold_bytes: u64,
    /// Approximate size of the live records, in files and in memory, in bytes.
    pub stored_bytes: u64,
    /// Memory used, in bytes, including mapped files.
    pub memory_bytes: u64,
    /// Records in sealed segments that lack the index of a declared field, or have only an outdated one.
    pub stale_records: u64,
    /// Indexed share of the vectors in segments that are large enough for an index, or the share of the
    /// records that are not stale if that is lower: 0 to 1. It is 1 only if all indexes are complete.
    pub index_progress: f32,
}

impl Store {
    /// Returns the size and indexing progress.
    pub fn status(&self) -> StoreStatus {
        let state = self.state.lock();
        let rows_min = self.options.graph_rows_min();
        let mut status = StoreStatus {
            segments: (state.sealed.len() + state.in_memory().filter(|rows| rows.rows() > 0).count()) as u64,
            ..StoreStatus::default()
        };
        let has_graphs = state.has_graphs();
        let mut indexable = 0;
        let mut unindexed = 0;
        for rows in state.in_memory() {
            if has_graphs && rows.rows() >= rows_min {
                indexable += u64::from(rows.rows());
                unindexed += u64::from(rows.rows());
            }
            status.records += u64::from(rows.live());
            status.growing_rows += u64::from(rows.rows());
            status.unindexed_vectors += if has_graphs { u64::from(rows.rows()) } else { 0 };
            let bytes = rows.patches().grown(rows.live_bytes() as u64);
            status.stored_bytes += if rows.live() > 0 { bytes } else { 0 };
            status.memory_bytes += rows.bytes() as u64;
        }
        status.memory_bytes += state.patch_bytes() as u64;
        status.staged_bytes = state.staged_bytes();
        status.disk_bytes = status.staged_bytes + state.inline_bytes;
        status.waiting_vectors = state.graph_backlog(rows_min);
        let scale = state.index_scale(&self.options);
        for sealed in &state.sealed {
            let (segment_unindexed, segment_indexable) = sealed.unindexed(rows_min);
            indexable += segment_indexable;
            unindexed += segment_unindexed;
            status.unindexed_vectors += segment_unindexed;
            for (layer_unindexed, layer_indexable) in
                sealed.layers().iter().map(|layer| layer.segment.unindexed(rows_min))
            {
                indexable += layer_indexable;
                unindexed += layer_unindexed;
                status.unindexed_vectors += layer_unindexed;
                status.waiting_vectors += layer_unindexed;
            }
            status.records += u64::from(sealed.live());
            if sealed.lacks_index_of(&state.spec.fields) {
                status.stale_records += u64::from(sealed.live());
            }
            let remote_bytes = sealed.remote_bytes();
            status.remote_bytes += remote_bytes;
            status.disk_bytes += sealed.disk_bytes() - remote_bytes;
            status.stored_bytes += sealed.stored_bytes();
            status.warm_bytes += sealed.vector_bytes() - sealed.cold_bytes();
            status.cold_bytes += sealed.cold_bytes();
            status.clustered_bytes += sealed.clustered_bytes(scale);
            status.memory_bytes += sealed.memory_bytes().saturating_sub(sealed.clustered_bytes(scale));
        }
        debug_assert!(unindexed <= indexable, "only vectors that need an index can lack one");
        status.index_progress =
            indexed_share(unindexed, indexable).min(indexed_share(status.stale_records, status.records));
        status
    }
}

/// Returns the indexed share. Never rounds up to 1.
pub(super) fn indexed_share(unindexed: u64, indexable: u64) -> f32 {
    if unindexed == 0 {
        return 1.0;
    }
    let share = 1.0 - unindexed as f64 / indexable.max(1) as f64;
    (share as f32).clamp(0.0, 1.0 - f32::EPSILON)
}
