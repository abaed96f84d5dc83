//! The progress of transfers.

use std::sync::atomic::{AtomicU64, Ordering};

/// The progress of an operation, in bytes. Another task can read it at any time.
#[derive(Debug, Default)]
pub struct TransferProgress {
    done: AtomicU64,
    total: AtomicU64,
}

impl TransferProgress {
    /// Returns the transferred and the expected number of bytes. The latter is 0 until it is known, and can
    /// grow.
    pub fn bytes(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    /// Sets the number of bytes that remain.
    pub(crate) fn expect_more(&self, bytes: u64) {
        self.total.store(self.done.load(Ordering::Relaxed) + bytes, Ordering::Relaxed);
    }

    /// Records that expected bytes need no transfer.
    pub(crate) fn skip(&self, bytes: u64) {
        let (done, total) = self.bytes();
        self.total.store(total.saturating_sub(bytes).max(done), Ordering::Relaxed);
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.total.fetch_max(self.done.fetch_add(bytes, Ordering::Relaxed) + bytes, Ordering::Relaxed);
    }
}
