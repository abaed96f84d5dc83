//! Refuses requests that would probably miss their deadline, before they cost any work.
//!
//! Similar requests share a forecast. By Little's law, their latency under load is proportional to the number
//! of running ones. So the recent latencies show how many may run for a latency well below the timeout.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;

use flotilla_port::budget::RequestAccount;
use flotilla_port::poll_clock::recent_time;
use flotilla_proto::api_error::ApiError;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

/// So many similar requests may always run.
const RUNNING_MIN: u32 = 4;
/// Refusals begin when the mean latency exceeds this share of the timeout.
const OVERLOAD_SHARE: f64 = 0.2;
/// Requests may spend this share of their spare time in queues. The rest covers the variance, and the
/// queues in the network.
const QUEUE_SHARE: f64 = 0.2;
/// Weight of the newest request in the means.
const SMOOTHING_FACTOR: f64 = 0.1;
/// Beyond this number, the forecasts without running requests are dropped.
const KINDS_MAX: usize = 16_384;
const RETRY_AFTER: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// The recent requests of one kind. Latencies are in seconds.
#[derive(Debug, Default)]
struct Forecast {
    running: u32,
    mean_latency: f64,
    mean_running: f64,
    /// The latency of requests that had little competition.
    base_latency: f64,
    updated_at: Option<Instant>,
    refused_at: Option<Instant>,
}

impl Forecast {
    /// Returns the expected latency of a further request, if it is too high.
    fn refuse(&mut self, timeout: Duration, now: Instant) -> Option<f64> {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now - at < 2 * timeout);
        let seconds = timeout.as_secs_f64();
        // The refusals themselves keep the latency low.
        let is_overloaded = is_recent(self.refused_at)
            || is_recent(self.updated_at) && self.mean_latency > seconds * OVERLOAD_SHARE;
        let expected = self.mean_latency * f64::from(self.running + 1) / self.mean_running.max(1.0);
        let latency_max = self.base_latency + (seconds - self.base_latency) * QUEUE_SHARE;
        let is_refused = is_overloaded && self.running >= RUNNING_MIN && expected > latency_max;
        if is_refused {
            self.refused_at = Some(now);
        }
        is_refused.then_some(expected)
    }

    /// Records the end of a request. `running` is their number at its start, including itself.
    fn finish(&mut self, latency: Duration, running: u32, now: Instant) {
        let smooth = |mean: &mut f64, value: f64| *mean += (value - *mean) * SMOOTHING_FACTOR;
        smooth(&mut self.mean_latency, latency.as_secs_f64());
        smooth(&mut self.mean_running, f64::from(running + self.running) / 2.0);
        if running.max(self.running) <= RUNNING_MIN {
            smooth(&mut self.base_latency, latency.as_secs_f64());
        }
        self.running -= 1;
        self.updated_at = Some(now);
    }
}

/// The forecasts of all kinds of requests, by the hash of the kind.
#[derive(Debug, Default)]
pub(crate) struct Forecasts(Mutex<FxHashMap<u64, Forecast>>);

impl Forecasts {
    /// Counts a request until the result is dropped. Requests are similar if they have the same `kind`, and
    /// about the same timeout. The latency counts from the arrival at the port.
    ///
    /// # Errors
    /// With `may_refuse`, [`ApiError::Exhausted`] if the request would probably be too late.
    pub(crate) fn start(
        &self,
        kind: impl Hash,
        timeout: Duration,
        may_refuse: bool,
    ) -> Result<ForecastEntry<'_>, ApiError> {
        let mut hasher = DefaultHasher::new();
        (kind, timeout.as_millis().checked_ilog2()).hash(&mut hasher);
        let key = hasher.finish();
        let now = recent_time();
        let started = RequestAccount::take_arrival().filter(|at| now - *at < 2 * timeout).unwrap_or(now);
        let mut forecasts = self.0.lock();
        if forecasts.len() >= KINDS_MAX {
            forecasts.retain(|_, forecast| forecast.running > 0);
        }
        let forecast = forecasts.entry(key).or_default();
        if may_refuse && let Some(seconds) = forecast.refuse(timeout, now) {
            let what = format!(
                "the server is overloaded: with {} such requests running, this one would need about {seconds:.2} s, \
                 too much of its timeout of {:.2} s; nothing was changed",
                forecast.running,
                timeout.as_secs_f64()
            );
            let retry_after = (timeout / 10).clamp(RETRY_AFTER.0, RETRY_AFTER.1);
            return Err(ApiError::Exhausted { what, retry_after });
        }
        forecast.running += 1;
        Ok(ForecastEntry { forecasts: self, key, started, running: forecast.running })
    }
}

/// A running request.
pub(crate) struct ForecastEntry<'a> {
    forecasts: &'a Forecasts,
    key: u64,
    started: Instant,
    running: u32,
}

impl Drop for ForecastEntry<'_> {
    fn drop(&mut self) {
        let now = recent_time();
        if let Some(forecast) = self.forecasts.0.lock().get_mut(&self.key) {
            forecast.finish(now - self.started, self.running, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    /// Offers `rate` requests per 10 ms for 20 s. `is_done` receives the age of the oldest request, and the
    /// number that have ended in this step. Returns the timely and the refused ones of the second half.
    async fn offer(rate: usize, is_done: impl Fn(Duration, usize) -> bool) -> (usize, usize) {
        let forecasts = Forecasts::default();
        let mut queue = VecDeque::new();
        let [mut timely, mut refused] = [0; 2];
        for step in 0..2_000 {
            let weight = usize::from(step >= 1_000);
            for _ in 0..rate {
                match forecasts.start("search", TIMEOUT, true) {
                    Ok(entry) => queue.push_back(entry),
                    Err(_) => refused += weight,
                }
            }
            tokio::time::advance(Duration::from_millis(10)).await;
            queue.retain(|entry| entry.started.elapsed() < TIMEOUT);
            let mut ended = 0;
            while let Some(entry) = queue.pop_front_if(|entry| is_done(entry.started.elapsed(), ended)) {
                timely += weight * usize::from(entry.started.elapsed() < TIMEOUT / 2);
                ended += 1;
            }
        }
        (timely, refused)
    }

    #[tokio::test(start_paused = true)]
    async fn overloaded_server_stays_busy_with_timely_requests() {
        for rate in [2, 4, 20] {
            let (timely, refused) = offer(rate, |_, ended| ended < 2).await;
            assert_eq!((timely, refused > 0), (2_000, rate > 2), "{rate}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn latency_that_does_not_depend_on_the_load_causes_no_refusals() {
        assert_eq!(offer(5, |age, _| age >= TIMEOUT / 6).await, (5_000, 0));
    }
}
