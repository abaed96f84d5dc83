//! The time that the polls of one owner take on the threads of the runtime.
//!
//! The queue of the runtime is first in, first out. With thousands of short polls of one owner in it, all
//! other tasks would wait for seconds. So these polls wait here instead.
//!
//! While the server has several callers, the polls also rest if their owner uses more than its
//! [cores](cores_of_owner), including its long work.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// The time of an owner's polls after which the runtime serves other tasks and the network, in nanoseconds.
const BURST_NANOS: u64 = 500_000;
/// The same while the server has only one caller, so that only probes and heartbeats can wait.
const BURST_NANOS_ALONE: u64 = 2_000_000;
/// The unused time that an owner can save, because timers are late by this much.
const TIMER_TICK: Duration = Duration::from_millis(1);
const REST_MAX: Duration = Duration::from_millis(10);
/// Polls never wait while they use at most this fraction (1/n) of one core within this time. Otherwise a
/// caller with few requests would get only one burst in each round of a slow runtime.
const LIGHT_LOAD_DIVISOR: u64 = 4;
const LIGHT_LOAD_WINDOW: Duration = Duration::from_millis(20);
/// After a poll has blocked the runtime, the polls of its owner use other threads for this multiple of its
/// time.
const EXCLUSION_FACTOR: u32 = 200;
const EXCLUSION_MAX: Duration = Duration::from_secs(30);
/// Each step of a short request can wait for one poll of another owner. So polls of this length also block
/// the runtime if they use more than 1/4 of a thread, beyond a burst.
const MEDIUM_POLL: Duration = Duration::from_millis(1);
const MEDIUM_POLLS_DIVISOR: u32 = 4;
const MEDIUM_POLLS_BURST: Duration = Duration::from_millis(6);

/// Pending while the server has several callers.
pub(crate) static CONTENTION: Expiry = Expiry::new();

thread_local! {
    static RECORDED_NANOS: Cell<u64> = const { Cell::new(0) };
}

/// Returns how many of these cores one owner may use. It leaves one to the other callers, if there are any:
/// the operating system would delay each step of their short requests by milliseconds.
pub fn cores_of_owner(cores: usize) -> usize {
    cores.saturating_sub(usize::from(CONTENTION.is_pending()))
}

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

/// Each kind has its own queue, because a connection can also carry the requests of other owners.
#[derive(Clone, Copy)]
pub(crate) enum PollKind {
    Request,
    Connection,
}

#[derive(Debug)]
pub(crate) struct RuntimeShare {
    pub(crate) owner: u64,
    pub(super) exclusion: Expiry,
    burst_nanos: AtomicU64,
    /// The time of long work during this burst.
    computed_nanos: AtomicU64,
    /// When the cores of the owner would have finished the work before this burst.
    busy_until: Mutex<Instant>,
    /// When the [medium polls](MEDIUM_POLL) so far would have ended at their allowed rate.
    medium_polls_end: Mutex<Instant>,
    /// The same for a light load. It is never in the future.
    light_until: Mutex<Instant>,
    /// Each permit resumes one poll after the other, and so occupies at most one thread.
    resumptions: [Semaphore; 2],
}

impl RuntimeShare {
    pub(crate) fn new() -> Arc<RuntimeShare> {
        Arc::new(RuntimeShare {
            owner: next_id(),
            exclusion: Expiry::new(),
            burst_nanos: AtomicU64::new(0),
            computed_nanos: AtomicU64::new(0),
            busy_until: Mutex::new(Instant::now()),
            light_until: Mutex::new(Instant::now()),
            medium_polls_end: Mutex::new(Instant::now()),
            resumptions: std::array::from_fn(|_| Semaphore::new(cores())),
        })
    }

    pub(crate) fn record_poll(&self, time: Duration, has_blocked: bool) {
        let nanos = time.as_nanos() as u64;
        if self.burst_nanos.fetch_add(nanos, Ordering::Relaxed) + nanos >= BURST_NANOS && self.must_wait() {
            self.finish_burst_if_light(Instant::now());
        }
        RECORDED_NANOS.set(RECORDED_NANOS.get() + nanos);
        if has_blocked {
            self.exclusion.extend((time * EXCLUSION_FACTOR).min(EXCLUSION_MAX));
        }
    }

    /// Counts a poll, and returns whether it is one of too many [medium polls](MEDIUM_POLL).
    pub(crate) fn exceeds_medium_polls(&self, started: Instant, time: Duration) -> bool {
        if time < MEDIUM_POLL {
            return false;
        }
        let limit = started + MEDIUM_POLLS_BURST * MEDIUM_POLLS_DIVISOR;
        let mut end = self.medium_polls_end.lock();
        *end = (*end).clamp(started, limit) + time * MEDIUM_POLLS_DIVISOR;
        *end > limit
    }

    pub(crate) fn record_computation(&self, time: Duration) {
        self.computed_nanos.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
    }

    /// Returns the time of all polls that this thread has recorded.
    pub(crate) fn recorded_by_thread() -> Duration {
        Duration::from_nanos(RECORDED_NANOS.get())
    }

    /// Returns when this number of cores would have finished the work so far.
    pub(super) fn end_of_burst(&self, cores: usize, now: Instant) -> Instant {
        let [polls, computed] = [&self.burst_nanos, &self.computed_nanos]
            .map(|nanos| Duration::from_nanos(nanos.load(Ordering::Relaxed) / cores.max(1) as u64));
        let start = *self.busy_until.lock();
        // Long work waits for its own turns, and must leave a light load to the polls.
        let latest = now + polls * (LIGHT_LOAD_DIVISOR as u32 - 1);
        let end = (start + computed).min(start.max(latest)) + polls;
        end.clamp(now - TIMER_TICK, now + REST_MAX)
    }

    fn finish_burst(&self, now: Instant) {
        let end = self.end_of_burst(cores_of_owner(cores()), now);
        *self.busy_until.lock() = end;
        self.computed_nanos.store(0, Ordering::Relaxed);
        self.burst_nanos.store(0, Ordering::Relaxed);
    }

    pub(super) fn finish_burst_if_light(&self, now: Instant) {
        let mut light_until = self.light_until.lock();
        let time = Duration::from_nanos(self.burst_nanos.load(Ordering::Relaxed) * LIGHT_LOAD_DIVISOR);
        let end = (now - LIGHT_LOAD_WINDOW).max(*light_until) + time;
        *light_until = end.min(now);
        if end <= now && self.end_of_burst(cores_of_owner(cores()), now) <= now {
            self.finish_burst(now);
        }
    }

    /// Whether the next poll must [wait](RuntimeShare::wait).
    pub(crate) fn must_wait(&self) -> bool {
        let nanos = self.burst_nanos.load(Ordering::Relaxed);
        nanos >= BURST_NANOS_ALONE || (nanos >= BURST_NANOS && CONTENTION.is_pending())
    }

    /// Returns a task that ends when a poll may run. The request cannot wait for the permit itself: it would
    /// keep it for as long as its client does not read the response.
    pub(crate) fn wait(self: &Arc<Self>, kind: PollKind) -> JoinHandle<()> {
        let share = self.clone();
        tokio::spawn(async move {
            let _permit = share.resumptions[kind as usize].acquire().await;
            if share.must_wait() {
                let now = Instant::now();
                let end = share.end_of_burst(cores_of_owner(cores()), now);
                if end > now && CONTENTION.is_pending() {
                    tokio::time::sleep_until(end.into()).await;
                } else {
                    tokio::task::yield_now().await;
                }
                // Polls on other threads can have ended meanwhile.
                share.finish_burst(now);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_medium_polls_block_the_runtime() {
        for (poll_us, interval_ms, expected) in [(2_000, 3, true), (2_000, 10, false), (900, 1, false)] {
            let share = RuntimeShare::new();
            let start = Instant::now();
            let mut starts = (0..100).map(|poll| start + Duration::from_millis(poll * interval_ms));
            let time = Duration::from_micros(poll_us);
            assert_eq!(starts.any(|started| share.exceeds_medium_polls(started, time)), expected);
        }
    }
}
