//! The hardware that computes exact scans: the [`Processor`](crate::Processor), or a GPU.
//!
//! Both multiply a tile of queries with a tile of [byte vectors](crate::byte_vectors), and keep only the rows
//! that a [proven bound](crate::quantizer) cannot exclude. The processor then
//! [scores these exactly](crate::block_scan). So every device returns the same result, bit for bit, and
//! replicas with different hardware agree. The conformance suite is in the crate `flotilla-gpu`.

use std::fmt;
use std::time::Duration;

use crate::block_scan::{ScanHits, ScanQuery, VectorBlock};
use crate::byte_vectors::{ByteVectors, Finalists};

/// The searches of one block, for the choice of a device.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScanWork {
    /// A GPU reads all rows, whatever the filters accept.
    pub rows: usize,
    /// Bytes per row.
    pub width: usize,
    /// Number of queries.
    pub queries: usize,
    /// The largest number of rows that one of them returns.
    pub k: usize,
    /// Number of those queries that the processor would answer with a common scan.
    pub scans: usize,
    /// The time that the processor needs for the others, with their best plans.
    pub other_time: Duration,
}

/// Memory usage of a device, and its counters since the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceStats {
    /// Size of the codes of blocks.
    pub resident_bytes: u64,
    /// Size of all buffers.
    pub allocated_bytes: u64,
    /// Uploaded codes of blocks.
    pub block_bytes: u64,
    /// Uploaded queries, with their filters.
    pub query_bytes: u64,
    /// Downloaded results of scans.
    pub finalist_bytes: u64,
    /// Uploaded centroids and points of index builds, and their downloaded results.
    pub matrix_bytes: u64,
    /// Queries that the device answered, counted once per block.
    pub scans: u64,
    /// Calls of [`Device::finalists`] that the device answered.
    pub products: u64,
    /// Batches of work that the device has received.
    pub submissions: u64,
    /// Number of times that the processor replaced the device, by reason.
    pub fallbacks: Vec<(&'static str, u64)>,
}

/// See the module. `load`, `scan` and `finalists` block the thread; the other methods never wait for the
/// hardware.
pub trait Device: fmt::Debug + Send + Sync {
    /// Returns the name of the hardware; `None` for the processor, and for a device that has failed.
    fn accelerator(&self) -> Option<&str>;

    /// Returns for each block whether one call for the chosen ones is expected to be faster than the
    /// processor.
    fn is_faster(&self, work: &[ScanWork]) -> Vec<bool>;

    /// Counts a scan of the block by this number of queries, and encodes up to about `rows_max` of its rows.
    /// Returns whether the device has the codes of all rows.
    fn load(&self, block: VectorBlock<'_>, queries: usize, rows_max: usize) -> bool;

    /// Returns the hits of each query, or `None` if it needs a [scan](crate::VectorQuery::exact) of its own.
    /// An accelerator answers only if all blocks are [loaded](Device::load).
    fn scan(&self, blocks: &[VectorBlock<'_>], queries: &[ScanQuery<'_>]) -> Vec<Option<ScanHits>>;

    /// Returns for each query at most `count` rows with the lowest bounds. Returns `None` unless an
    /// accelerator has computed them.
    fn finalists(&self, rows: &ByteVectors, queries: ByteVectors, count: usize) -> Option<Vec<Finalists>>;

    /// Logs the selected hardware, or the reason why the processor replaces it. Call it once after the start.
    fn log_selection(&self) {}

    /// Returns zeros for the processor.
    fn stats(&self) -> DeviceStats;
}
