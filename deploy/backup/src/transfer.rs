//! The rate limit and the progress of transfers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use parking_lot::Mutex;

/// Spaces transfers, so that their mean rate stays below a limit.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// 0: no limit.
    bytes_per_second: u64,
    free_at: Mutex<Instant>,
}

impl Throttle {
    pub fn new(bytes_per_second: u64) -> Throttle {
        Throttle { bytes_per_second, free_at: Mutex::new(clock::now()) }
    }

    /// Waits until a transfer of this size may start.
    pub async fn wait(&self, bytes: u64) {
        if self.bytes_per_second == 0 {
            return;
        }
        let start = {
            let mut free_at = self.free_at.lock();
            *free_at = (*free_at).max(clock::now())
                + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
            *free_at
        };
        clock::sleep(start - clock::now()).await;
    }
}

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
