//! Measures how fast a replica builds its graphs, and estimates the remaining time.

use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_index::Progress;
use parking_lot::Mutex;

/// Weight of the newest build in the average rate.
const NEWEST_BUILD_WEIGHT: f64 = 0.3;
/// Minimum duration after which a running build determines the rate alone.
const RATE_DURATION_MIN: Duration = Duration::from_secs(1);

/// Measures builds, one at a time.
#[derive(Debug, Default)]
pub struct BuildRate {
    state: Mutex<BuildRateState>,
}

#[derive(Debug, Default)]
struct BuildRateState {
    /// Average rate of the last builds, in vectors per second.
    rate: Option<f64>,
    running: Option<RunningBuild>,
}

#[derive(Clone, Copy, Debug)]
struct RunningBuild {
    since: Instant,
    /// Value of the progress counter at the start.
    from: u64,
}

impl RunningBuild {
    /// Returns the number of vectors built so far, and the rate in vectors per second.
    fn progress(self, done: u64, now: Instant) -> (u64, f64) {
        let done = done.saturating_sub(self.from);
        (done, done as f64 / now.duration_since(self.since).as_secs_f64().max(1e-6))
    }
}

/// Measures a build until this value is dropped.
#[derive(Debug)]
pub struct BuildTimer<'a> {
    build_rate: &'a BuildRate,
    progress: &'a Progress,
}

impl BuildRate {
    /// Begins to measure a build that reports to `progress`.
    pub fn begin<'a>(&'a self, progress: &'a Progress) -> BuildTimer<'a> {
        self.state.lock().running = Some(RunningBuild { since: clock::now(), from: progress.done() });
        BuildTimer { build_rate: self, progress }
    }

    /// Returns the rate in vectors per second, and the estimated time to index `waiting` vectors. `done` is
    /// the current value of the progress counter. Before the first build, both are `None`; without waiting
    /// vectors, the time is zero.
    pub fn estimate(&self, waiting: u64, done: u64, now: Instant) -> (Option<f64>, Option<Duration>) {
        let BuildRateState { rate, running } = *self.state.lock();
        let (built, current_rate) = running.map_or((0, 0.0), |build| build.progress(done, now));
        let is_long_enough =
            running.is_some_and(|build| now.duration_since(build.since) >= RATE_DURATION_MIN);
        let rate = if is_long_enough && built > 0 { Some(current_rate) } else { rate };
        // Vectors are not indexed before the graph is written, so the estimate never reaches zero earlier.
        let remaining = waiting.saturating_sub(built).max(1);
        let eta = match rate {
            _ if waiting == 0 => Some(Duration::ZERO),
            Some(rate) => Duration::try_from_secs_f64(remaining as f64 / rate.max(1e-3)).ok(),
            None => None,
        };
        (rate, eta)
    }
}

impl Drop for BuildTimer<'_> {
    fn drop(&mut self) {
        let mut state = self.build_rate.state.lock();
        let Some(build) = state.running.take() else { return };
        let (built, rate) = build.progress(self.progress.done(), clock::now());
        if built > 0 {
            state.rate = Some(state.rate.map_or(rate, |mean| mean + NEWEST_BUILD_WEIGHT * (rate - mean)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_follows_build_rate() {
        let build_rate = BuildRate::default();
        let start = clock::now();
        assert_eq!(build_rate.estimate(0, 0, start), (None, Some(Duration::ZERO)));
        assert_eq!(build_rate.estimate(500, 0, start), (None, None), "no build has run yet");
        build_rate.state.lock().running = Some(RunningBuild { since: start, from: 100 });
        let (rate, eta) = build_rate.estimate(5_000, 1_100, start + Duration::from_secs(2));
        assert_eq!((rate, eta), (Some(500.0), Some(Duration::from_secs(8))));
        let early = build_rate.estimate(5_000, 110, start + Duration::from_millis(20));
        assert_eq!(early, (None, None), "the build is too short for an estimate");
        build_rate.state.lock().running = None;
        build_rate.state.lock().rate = Some(100.0);
        assert_eq!(build_rate.estimate(250, 0, start).1, Some(Duration::from_millis(2_500)));
    }

    #[test]
    fn finished_build_updates_rate() {
        let build_rate = BuildRate::default();
        let progress = Progress::new();
        drop(build_rate.begin(&progress));
        assert_eq!(build_rate.estimate(1, 0, clock::now()), (None, None), "the build added no vectors");
        let timer = build_rate.begin(&progress);
        progress.count(10);
        drop(timer);
        let (rate, eta) = build_rate.estimate(1, progress.done(), clock::now());
        assert!(rate.unwrap() > 0.0 && eta.unwrap() < Duration::from_secs(1_000));
    }
}
