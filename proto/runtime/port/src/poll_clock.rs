//! Lets the layers of a request share their readings of the clock.
//!
//! A poll of a connection or of a request reads the clock once, and again at each checkpoint. That is precise
//! enough for timeouts, and for the start of a duration. Outside of such a poll, on the threads for long
//! work, and in a runtime with a single thread, each call reads the clock.

use std::cell::Cell;
use std::pin::Pin;
use std::time::Duration;

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;
use tokio::time::Instant;

thread_local! {
    static IS_IN_POLL: Cell<bool> = const { Cell::new(false) };
    /// Always `None` outside of a poll.
    static LATEST: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Returns the latest reading of the clock in the current poll. It is never older than the poll.
pub fn recent_time() -> Instant {
    LATEST.get().unwrap_or_else(precise_time)
}

/// Reads the clock, also for the following calls of [`recent_time`].
pub fn precise_time() -> Instant {
    let now = Instant::now();
    record(now);
    now
}

pub(crate) fn record(now: Instant) {
    LATEST.set(IS_IN_POLL.get().then_some(now));
}

/// Shares the readings of this thread until it is dropped.
pub(crate) struct PollClock {
    is_outermost: bool,
}

impl PollClock {
    /// `now` is a reading that the caller has just made.
    pub(crate) fn start(now: Option<Instant>) -> PollClock {
        LATEST.set(now);
        PollClock { is_outermost: !IS_IN_POLL.replace(true) }
    }
}

impl Drop for PollClock {
    fn drop(&mut self) {
        if self.is_outermost {
            IS_IN_POLL.set(false);
            LATEST.set(None);
        }
    }
}

/// The timer of the HTTP library, which notes the time of each frame for its pings.
pub(crate) struct PollTimer;

impl Timer for PollTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep(duration)
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep_until(deadline)
    }

    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, deadline: std::time::Instant) {
        TokioTimer::new().reset(sleep, deadline);
    }

    fn now(&self) -> std::time::Instant {
        recent_time().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn readings_are_shared_only_within_a_poll() {
        let step = Duration::from_secs(1);
        let start = Instant::now();
        let outer = PollClock::start(None);
        drop(PollClock::start(Some(start)));
        tokio::time::advance(step).await;
        assert_eq!([recent_time(), precise_time(), recent_time()], [start, start + step, start + step]);
        drop(outer);
        precise_time();
        tokio::time::advance(step).await;
        assert_eq!(recent_time(), start + 2 * step);
    }
}
