//! Measures the CPU time of short and long work on one thread.

use std::cell::Cell;
use std::time::{Duration, Instant};

use flotilla_platform::process::thread_cpu_time;

use crate::poll_clock;

/// The CPU clock needs a system call. So shorter work counts with its wall time, and a reading serves as the
/// start of all work within this time.
const PRECISION: Duration = Duration::from_millis(1);

thread_local! {
    static LAST_READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// Ignores a simulated clock.
fn now() -> Instant {
    let now = Instant::now();
    poll_clock::record(now.into());
    now
}

#[derive(Clone, Copy)]
pub(super) struct Stopwatch {
    pub(super) started: Instant,
    cpu_before: Duration,
}

impl Stopwatch {
    pub(super) fn start() -> Stopwatch {
        let started = now();
        let recent = LAST_READING.get().filter(|(valid_until, _)| started < *valid_until);
        let reading = recent.unwrap_or_else(|| (started + PRECISION, thread_cpu_time()));
        LAST_READING.set(Some(reading));
        Stopwatch { started, cpu_before: reading.1 }
    }

    pub(super) fn cpu_time(self) -> Duration {
        let elapsed = now() - self.started;
        if elapsed < PRECISION {
            elapsed
        } else {
            elapsed.min(thread_cpu_time().saturating_sub(self.cpu_before))
        }
    }
}
