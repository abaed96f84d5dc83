//! The hardware that computes exact scans and matrix products: the [`Processor`], or a GPU.
//!
//! Every device returns exactly the results of the processor, so replicas with different hardware agree. The
//! conformance suite is in the crate `flotilla-gpu`.

use std::any::Any;
use std::fmt;
use std::sync::{Arc, OnceLock};

use crate::distance::matrix::PackedMatrix;
use crate::{Bitset, Distance, Neighbor, RowFilter, Rows, VectorQuery};

/// Maximum number of left rows in one product on an accelerator.
const PRODUCT_ROWS_MAX: usize = 4_096;

/// The state of one device for one block. The owner of the rows stores it; dropping it frees their copy.
pub type DeviceSlot = OnceLock<Arc<dyn Any + Send + Sync>>;

/// Rows that never change, so that a device can keep a copy.
#[derive(Clone, Copy, Debug)]
pub struct VectorBlock<'a> {
    /// The same rows in every call with this `slot`.
    pub rows: Rows<'a>,
    /// The same distance in every call with this `slot`.
    pub distance: Distance,
    /// Identifies the block.
    pub slot: &'a DeviceSlot,
}

/// An exact search of a [`VectorBlock`].
#[derive(Clone, Copy, Debug)]
pub struct BlockQuery<'a> {
    /// The query vector, packed like a row.
    pub vector: &'a [f32],
    /// Number of rows to return.
    pub k: usize,
    /// The rows that the search may return; `None` for all.
    pub accepted: Option<&'a Bitset>,
}

/// A computation for which the caller chooses the device.
#[derive(Clone, Copy, Debug)]
pub enum DeviceWork<'a> {
    /// A call of [`Device::scan`].
    Scan {
        /// A GPU reads all of its rows, whatever the filters accept.
        block: VectorBlock<'a>,
        /// Number of queries.
        queries: usize,
        /// Cost of the processor's best plans for all queries, in scanned rows.
        processor_rows: u64,
    },
    /// A call of [`Device::multiply`].
    Product {
        /// The right factor.
        matrix: &'a PackedMatrix,
        /// Number of rows of the left factor.
        left_rows: usize,
    },
}

/// Memory usage of a device, and its counters since the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceStats {
    /// Size of the buffers that contain blocks.
    pub resident_bytes: u64,
    /// Size of all buffers, including unused ones in the pool.
    pub allocated_bytes: u64,
    /// Uploaded rows of blocks.
    pub block_bytes: u64,
    /// Uploaded queries, with their filters.
    pub query_bytes: u64,
    /// Downloaded results of scans.
    pub finalist_bytes: u64,
    /// Uploaded factors and downloaded products.
    pub matrix_bytes: u64,
    /// Queries that the device answered, counted once per block.
    pub scans: u64,
    /// Matrix products that the device computed.
    pub products: u64,
    /// Number of times that the processor replaced the device, by reason.
    pub fallbacks: Vec<(&'static str, u64)>,
}

/// See the module. `scan` and `multiply` block the thread; the other methods never wait for the hardware.
pub trait Device: fmt::Debug + Send + Sync {
    /// Returns the name of the hardware; `None` for the processor, and for a device that has failed.
    fn accelerator(&self) -> Option<&str>;

    /// Whether the device is expected to finish the work before the processor would.
    fn is_faster(&self, work: DeviceWork<'_>) -> bool;

    /// Returns the result of [`VectorQuery::exact`] for each query, or `None` if the processor must search.
    fn scan(&self, block: VectorBlock<'_>, queries: &[BlockQuery<'_>]) -> Vec<Option<Vec<Neighbor>>>;

    /// Computes [`PackedMatrix::multiply`], on the processor if that is faster or the hardware fails.
    fn multiply(&self, matrix: &PackedMatrix, left: &[&[i8]], products: &mut Vec<i32>);

    /// Logs the selected hardware, or the reason why the processor replaces it. Call it once after the start.
    fn log_selection(&self) {}

    /// Returns zeros for the processor.
    fn stats(&self) -> DeviceStats;
}

/// Returns how many of `left_rows` to multiply at once, or `None` if the processor multiplies them.
pub(crate) fn rows_per_product(
    device: &dyn Device,
    matrix: &PackedMatrix,
    left_rows: usize,
) -> Option<usize> {
    let left_rows = left_rows.clamp(1, PRODUCT_ROWS_MAX);
    device.is_faster(DeviceWork::Product { matrix, left_rows }).then_some(left_rows)
}

/// Computes on the calling thread.
#[derive(Clone, Copy, Debug)]
pub struct Processor;

impl Device for Processor {
    fn accelerator(&self) -> Option<&str> {
        None
    }

    fn is_faster(&self, _: DeviceWork<'_>) -> bool {
        false
    }

    fn scan(&self, block: VectorBlock<'_>, queries: &[BlockQuery<'_>]) -> Vec<Option<Vec<Neighbor>>> {
        let queries = queries.iter().map(|query| {
            let filter = query.accepted.map_or(RowFilter::All, RowFilter::Bits);
            (VectorQuery::new(block.rows, block.distance, query.vector).with_filter(filter), query.k)
        });
        VectorQuery::exact_together(&queries.collect::<Vec<_>>()).into_iter().map(Some).collect()
    }

    fn multiply(&self, matrix: &PackedMatrix, left: &[&[i8]], products: &mut Vec<i32>) {
        matrix.multiply(left, products);
    }

    fn stats(&self) -> DeviceStats {
        DeviceStats::default()
    }
}
