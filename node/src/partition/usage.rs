//! Memory and disk usage of a replica, and the functions that reduce them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_log::Lanes;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::store::SegmentSummary;
use flotilla_storage::vector_cache::VectorCache;

use super::Replica;
use crate::resources::{MemoryPurpose, MemoryUsage};

/// Minimum memory of a running read, in bytes.
const SCRATCH_BYTES_MIN: u64 = 256 << 10;
/// Records per byte of a running read, which stores one bit for each visited record.
const RECORDS_PER_SCRATCH_BYTE: u64 = 8;

/// Counts a running read until this value is dropped.
pub(super) struct RunningRead(Arc<AtomicU64>);

impl RunningRead {
    pub fn new(count: &Arc<AtomicU64>) -> RunningRead {
        count.fetch_add(1, Ordering::Relaxed);
        RunningRead(count.clone())
    }
}

impl Drop for RunningRead {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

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
        let reads = self.computing.load(Ordering::Relaxed);
        let bytes_per_read = SCRATCH_BYTES_MIN + self.store.status().records / RECORDS_PER_SCRATCH_BYTE;
        self.store
            .usage()
            .with(MemoryPurpose::Scratch, reads * bytes_per_read)
            .with(MemoryPurpose::Caches, self.query_cache.bytes_of(self.id))
    }

    /// Returns the growing segments with rows, and then the sealed segments.
    pub fn segment_summaries(&self) -> Vec<SegmentSummary> {
        self.store.segment_summaries()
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

    /// Whether the replica has neither records nor work that continues without requests.
    pub(super) fn is_empty_and_quiet(&self) -> bool {
        self.group.is_hibernating()
            && self.status().records == 0
            && self.worker.has_reclaimed_all()
            && self.published_state.moves().is_settled()
            && self.published_state.replaces.borrow().staged.is_empty()
    }

    /// Returns the size of the growing segment in bytes.
    pub fn growing_bytes(&self) -> u64 {
        self.store.growing_bytes()
    }

    /// Seals the growing segment, however small it is.
    ///
    /// # Errors
    /// If the group has stopped.
    pub async fn seal_early(&self) -> Result<(), ApiError> {
        self.worker.seal_early().await
    }

    /// Returns the size of the live rows that are not sealed yet, and that of the largest segment, in bytes.
    pub fn rewrite_sizes(&self) -> (u64, u64) {
        self.store.rewrite_sizes()
    }

    /// Whether views keep the files of merged segments.
    pub fn has_retired_segments(&self) -> bool {
        self.store.has_retired()
    }

    /// Lets the worker look for deleted data now.
    pub fn wake_reclaiming(&self) {
        self.worker.wake_reclaiming();
    }

    /// Cancels running graph builds and merges. The worker repeats them when memory and disk space are
    /// available.
    pub fn cancel_builds(&self) {
        self.worker.cancel_builds();
    }

    /// Clears the caches of the segments.
    pub fn drop_caches(&self) {
        self.store.drop_caches();
    }

    /// Drops stored views older than `age_max`. With `all`, also drops those of scans; their next pages use a
    /// newer state.
    pub fn drop_views(&self, age_max: Duration, all: bool) {
        self.views.evict(age_max, all);
    }
}
