//! Memory and disk usage of a replica, and the functions that reduce them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_log::Lanes;
use flotilla_storage::vector_cache::VectorCache;

use super::Replica;
use crate::resources::{MemoryPurpose, MemoryUsage};

/// Minimum memory of a running read, in bytes.
const SCRATCH_BYTES_MIN: u64 = 256 << 10;
/// Records per byte of a running read, which stores one bit for each visited record.
const RECORDS_PER_SCRATCH_BYTE: u64 = 8;

/// openraft allocates ring buffers of a fixed size for each group. Requests make them resident step by step.
const RAFT_BUFFER_BYTES_MAX: u64 = 2 << 20;
const RAFT_BUFFER_BYTES_PER_REQUEST: u64 = 1 << 10;

/// Returns the memory that belongs to no single replica: the log and the vector cache.
pub fn shared_memory(lanes: &Lanes) -> MemoryUsage {
    let log = lanes.stats();
    let vectors = VectorCache::existing().map(VectorCache::stats).unwrap_or_default();
    MemoryUsage::default()
        .with(MemoryPurpose::Log, log.cached_bytes + log.queued_bytes)
        .with(MemoryPurpose::Caches, vectors.bytes)
}

impl Replica {
    /// Returns the memory usage in bytes by purpose.
    pub fn usage(&self) -> MemoryUsage {
        let reads = Arc::strong_count(&self.computing) as u64 - 1;
        let bytes_per_read = SCRATCH_BYTES_MIN + self.store.status().records / RECORDS_PER_SCRATCH_BYTE;
        self.store
            .usage()
            .with(MemoryPurpose::Scratch, reads * bytes_per_read)
            .with(MemoryPurpose::Caches, self.shared.query_cache.bytes_of(self.id))
    }

    /// Estimates the memory that grows with writes: unsealed rows and the buffers of the Raft group.
    pub(crate) fn write_memory(&self) -> u64 {
        let writes = self.requests().min(self.group.applied());
        self.store.unsealed_bytes() + RAFT_BUFFER_BYTES_MAX.min(writes * RAFT_BUFFER_BYTES_PER_REQUEST)
    }

    /// Records that a request uses the replica.
    pub(super) fn mark_used(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        // Usually it is set. Writing it again would slow down other threads that read it.
        if !self.was_used.load(Ordering::Relaxed) {
            self.was_used.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the number of requests since the replica was opened.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Like [`Replica::take_was_used`], without a reset.
    pub(super) fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Relaxed)
    }

    /// Whether a request has used the replica since the last call.
    pub(super) fn take_was_used(&self) -> bool {
        self.was_used.swap(false, Ordering::Relaxed)
    }
}
