//! Memory usage of a store, and the part of it that can be released.

use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::usage::{MemoryPurpose, MemoryUsage};

use super::Store;

/// Memory per row of a sealed segment, in bytes: the log index of its deletion.
const MARK_BYTES: u64 = 8;

/// Bytes used by graph builds in progress.
#[derive(Debug, Default)]
pub(super) struct GraphBuildMemory(AtomicU64);

/// One graph build in progress; its memory is counted until it is dropped.
pub(super) struct GraphBuildGuard<'a>(&'a GraphBuildMemory, u64);

impl GraphBuildMemory {
    /// Counts the memory of a build, in bytes.
    pub fn begin(&self, bytes: u64) -> GraphBuildGuard<'_> {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        GraphBuildGuard(self, bytes)
    }
}

impl Drop for GraphBuildGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Store {
    /// Returns the memory used, in bytes by purpose.
    pub fn usage(&self) -> MemoryUsage {
        let state = self.state.lock();
        let mut usage =
            MemoryUsage::default().with(MemoryPurpose::Graph, self.graph_builds.0.load(Ordering::Relaxed));
        usage += MemoryUsage::default().with(MemoryPurpose::Payload, state.patch_bytes() as u64);
        for rows in state.in_memory() {
            let vectors = rows.vector_bytes() as u64;
            usage += MemoryUsage::default()
                .with(MemoryPurpose::Vectors, vectors)
                .with(MemoryPurpose::Payload, (rows.bytes() as u64).saturating_sub(vectors));
        }
        for segment in state.sealed.iter().chain(state.past.iter().map(|past| &past.segment)) {
            usage += MemoryUsage::default()
                .with(MemoryPurpose::Payload, u64::from(segment.rows()) * MARK_BYTES)
                .with(MemoryPurpose::Caches, segment.cached_bytes());
        }
        usage
    }

    /// Returns the size of the segments that another replica's folder links, in bytes.
    pub fn shared_bytes(&self) -> u64 {
        let sealed = self.state.lock().sealed.clone();
        let linked = sealed.iter().filter(|segment| segment.is_linked());
        linked.map(|segment| segment.disk_bytes() - segment.remote_bytes()).sum()
    }

    /// Whether a check has found damage that a rewrite repairs.
    pub fn needs_rewrite(&self) -> bool {
        self.state.lock().sealed.iter().any(|segment| segment.needs_rewrite())
    }

    /// Returns the size of the growing segment and of the patches since the last freeze, in bytes.
    pub fn growing_bytes(&self) -> u64 {
        let state = self.state.lock();
        (state.growing.bytes() + state.new_patch_bytes) as u64
    }

    /// Returns the size of the growing and the frozen segments, in bytes.
    pub fn unsealed_bytes(&self) -> u64 {
        self.state.lock().in_memory().map(|rows| rows.bytes() as u64).sum()
    }

    /// Drops the cached filter results.
    pub fn drop_caches(&self) {
        let sealed = self.state.lock().sealed.clone();
        sealed.iter().for_each(|segment| segment.drop_caches());
    }
}
