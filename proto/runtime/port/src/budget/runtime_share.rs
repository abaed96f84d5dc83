//! The time that the polls of one owner take on the threads of the runtime.
//!
//! The queue of the runtime is first in, first out. With thousands of short polls of one owner in it, all
//! other tasks would wait for seconds. So these polls wait here instead.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// The time of an owner's polls after which the runtime serves other tasks and the network, in nanoseconds.
const BURST_NANOS: u64 = 1_000_000;
/// After a poll has blocked the runtime, the polls of its owner use other threads for this multiple of its
/// time.
const EXCLUSION_FACTOR: u32 = 200;
const EXCLUSION_MAX: Duration = Duration::from_secs(30);

/// Returns the number of cores that this process may use.
pub(crate) fn cores() -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    *CORES
}

/// Returns a number that is larger than all earlier ones of this process.
pub(super) fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

#[derive(Debug)]
pub(crate) struct RuntimeShare {
    pub(crate) owner: u64,
    pub(super) exclusion: Expiry,
    burst_nanos: AtomicU64,
    /// Each permit resumes one poll after the other, and so occupies at most one thread.
    resumptions: Semaphore,
}

impl RuntimeShare {
    pub(super) fn new() -> Arc<RuntimeShare> {
        Arc::new(RuntimeShare {
            owner: next_id(),
            exclusion: Expiry::new(),
            burst_nanos: AtomicU64::new(0),
            resumptions: Semaphore::new(cores()),
        })
    }

    pub(crate) fn record_poll(&self, time: Duration, has_blocked: bool) {
        self.burst_nanos.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
        if has_blocked {
            self.exclusion.extend((time * EXCLUSION_FACTOR).min(EXCLUSION_MAX));
        }
    }

    /// Whether the next poll must [wait](RuntimeShare::wait).
    pub(crate) fn must_wait(&self) -> bool {
        self.burst_nanos.load(Ordering::Relaxed) >= BURST_NANOS
    }

    /// Returns a task that ends when a poll may run. The request cannot wait for the permit itself: it would
    /// keep it for as long as its client does not read the response.
    pub(crate) fn wait(self: &Arc<Self>) -> JoinHandle<()> {
        let share = self.clone();
        tokio::spawn(async move {
            let _permit = share.resumptions.acquire().await;
            if share.must_wait() {
                tokio::task::yield_now().await;
                share.burst_nanos.store(0, Ordering::Relaxed);
            }
        })
    }
}

/// A state that ends by itself. It contains its end in milliseconds, or 0 so that a check needs no clock.
#[derive(Debug)]
pub(crate) struct Expiry(AtomicU64);

impl Expiry {
    pub(crate) const fn new() -> Expiry {
        Expiry(AtomicU64::new(0))
    }

    pub(crate) fn extend(&self, time: Duration) {
        self.0.fetch_max(now_ms() + time.as_millis() as u64, Ordering::Relaxed);
    }

    pub(crate) fn is_pending(&self) -> bool {
        let end = self.0.load(Ordering::Relaxed);
        end != 0
            && (now_ms() < end
                || self.0.compare_exchange(end, 0, Ordering::Relaxed, Ordering::Relaxed).is_err())
    }
}

fn now_ms() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_millis() as u64
}
