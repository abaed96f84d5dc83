//! Clocks: a monotonic clock for measurements, and the wall clock for timestamps.
//!
//! Leases, timeouts and latencies use [`now`]. [`unix_millis`] is only for values that users see, such as
//! creation times and record expiry. It ignores brief jumps of the wall clock ([`SteadyClock`]), but follows
//! lasting ones in both directions, so no code may rely on its order.

use std::ops::{Add, Sub};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flotilla_platform::process;

use crate::hooks::VIRTUAL_TIME;
pub use crate::steady_clock::{ClockJump, ClockReading, SteadyClock, TOLERANCE_MS};

/// A smaller jump ends no lease. Elections begin at least 100 ms after the end of a lease.
const LEASE_JUMP_MS_MIN: i64 = 40;

/// A point in time of the monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(std::time::Instant);

impl Instant {
    /// Time since this instant; zero if it is in the future.
    pub fn elapsed(self) -> Duration {
        now() - self
    }

    /// Time from `earlier` to this instant; zero if `earlier` is later.
    pub fn duration_since(self, earlier: Instant) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }

    /// Returns the instant `span` before this one. If the clock cannot represent it, halves `span` until it
    /// can.
    pub fn before(self, span: Duration) -> Instant {
        let mut span = span;
        loop {
            if let Some(earlier) = self.0.checked_sub(span) {
                return Instant(earlier);
            }
            span /= 2;
        }
    }

    /// Converts to the type of the runtime's timers (`tokio::time::sleep_until`, `timeout_at`).
    pub fn to_tokio(self) -> tokio::time::Instant {
        tokio::time::Instant::from_std(self.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    /// Returns a later instant. On overflow of the clock's range, returns an instant 100 years in the future.
    fn add(self, span: Duration) -> Instant {
        const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
        Instant(self.0.checked_add(span).or_else(|| self.0.checked_add(CENTURY)).unwrap_or(self.0))
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Instant) -> Duration {
        self.duration_since(earlier)
    }
}

/// Returns the current time of the monotonic clock.
pub fn now() -> Instant {
    if VIRTUAL_TIME.get().is_some() {
        return Instant(tokio::time::Instant::now().into_std());
    }
    Instant(std::time::Instant::now())
}

/// Returns the state behind the time of day of this process.
pub fn steady() -> &'static SteadyClock {
    static CLOCK: SteadyClock = SteadyClock::new(Duration::from_secs(60));
    VIRTUAL_TIME.get().map_or(&CLOCK, |hooks| (hooks.steady_clock)())
}

/// Returns the time of day, and whether the clocks agree on it.
pub fn read() -> ClockReading {
    #[cfg(feature = "planted")]
    if crate::planted::has(crate::planted::Bug::WallClockTrusted) {
        return SteadyClock::new(Duration::ZERO).read(wall_millis(), uptime_millis());
    }
    steady().read(wall_millis(), uptime_millis())
}

/// Returns the time of day in milliseconds since 1970.
pub fn unix_millis() -> u64 {
    read().now_ms
}

/// Returns the milliseconds since a fixed point, including the time during which the machine has slept.
pub fn uptime_millis() -> u64 {
    process::uptime().as_millis() as u64
}

/// Returns the time since the wall clock was last seen to jump relative to [`now`], or the maximum. The
/// machine may have been suspended then, so that all earlier instants appear too recent.
pub fn time_since_jump() -> Duration {
    let mut last = steady().last_jump.lock();
    let wall_ms = wall_millis();
    let now = now().0;
    let (base, base_ms, has_jumped) = last.get_or_insert((now, wall_ms, false));
    let elapsed = now.saturating_duration_since(*base);
    if (wall_ms as i64 - *base_ms as i64 - elapsed.as_millis() as i64).abs() >= LEASE_JUMP_MS_MIN {
        *last = Some((now, wall_ms, true));
        return Duration::ZERO;
    }
    if *has_jumped { elapsed } else { Duration::MAX }
}

/// Returns the wall clock time in milliseconds since 1970; 0 if the clock is set to an earlier date.
pub fn wall_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
    if let Some(hooks) = VIRTUAL_TIME.get() {
        return millis.saturating_add_signed((hooks.clock_skew_ms)());
    }
    millis
}

/// Sleeps on the runtime's timer.
pub async fn sleep(span: Duration) {
    tokio::time::sleep(span).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_saturate_at_zero() {
        let start = now();
        let later = start + Duration::from_millis(5);
        assert_eq!(start - later, Duration::ZERO);
        assert_eq!(later - start, Duration::from_millis(5));
        assert!(start + Duration::MAX > later);
        assert_eq!(later.before(Duration::from_millis(5)), start);
        assert!(start.before(Duration::MAX) <= start);
        assert!(unix_millis() > 1_600_000_000_000);
    }
}
