//! The cost model that chooses between the device and the processor.

use flotilla_index::ScanWork;

use crate::pages::GROUP;
use crate::task::finalist_count;

/// One core reads codes from the main memory at about 10 GB/s.
const PROCESSOR_BYTE_SECONDS: f64 = 1e-10;
/// A wait for other calls does not count up to this time. It needs no core, while a search on the processor
/// takes one from the other calls.
const FREE_WAIT_SECONDS: f64 = 2e-3;

/// Durations in seconds, including all transfers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Speed {
    /// Of a submission.
    pub latency: f64,
    /// Of each page in it.
    pub page: f64,
    /// Of each query of a page.
    pub query: f64,
    /// Of each byte that the device reads.
    pub byte: f64,
    /// Of each product of two bytes in a large batch.
    pub multiplication: f64,
    /// The same for one core.
    pub processor_multiplication: f64,
}

impl Speed {
    /// Returns the time that one query adds to a large batch.
    pub fn per_query(&self, rows: usize, width: usize, finalists: usize) -> f64 {
        let refined_bytes = rows.min(finalists.saturating_mul(GROUP)) * width;
        self.query + (rows * width) as f64 * self.multiplication + refined_bytes as f64 * self.byte
    }

    /// Returns the time that the device saves on one block, without the latency.
    fn gain(&self, work: &ScanWork) -> f64 {
        let bytes = (work.rows * work.width) as f64;
        let per_query = self.per_query(work.rows, work.width, finalist_count(work.k));
        let device = self.page + bytes * self.byte + work.queries as f64 * per_query;
        let scan = bytes * PROCESSOR_BYTE_SECONDS.max(work.scans as f64 * self.processor_multiplication);
        work.other_time.as_secs_f64() + if work.scans > 0 { scan } else { 0.0 } - device
    }

    /// See [`Device::is_faster`](flotilla_index::Device::is_faster). Other calls need the device for
    /// `pending_seconds` first.
    pub fn is_faster(&self, work: &[ScanWork], pending_seconds: f64) -> Vec<bool> {
        let total: f64 = work.iter().map(|work| self.gain(work).max(0.0)).sum();
        let wait = self.latency + (pending_seconds - FREE_WAIT_SECONDS).max(0.0);
        work.iter().map(|work| total > wait && self.gain(work) > 0.0).collect()
    }
}
