//! The units of the traffic history, which routers send and the voters of the meta group store.

use std::time::Duration;

use crate::shard::RequestCounts;
use crate::v1::RequestRate;

/// Length of a step. Steps end at multiples of it on the wall clock, so those of all routers coincide.
pub const STEP_MS: u64 = 2_000;
/// Length of the history.
pub const HISTORY_MS: u64 = 300_000;
/// Maximum number of slow queries in the history.
pub const SLOW_QUERIES_MAX: usize = 50;
/// Number of latency buckets. The last one starts at 15 minutes.
pub const BUCKETS: usize = 120;
/// The center of a bucket then differs by at most 9 % from its values.
const BUCKETS_PER_DOUBLING: f64 = 4.0;

/// Returns the position of a latency in [`RequestCounts::by_latency`].
pub fn bucket_of(latency: Duration) -> usize {
    let micros = (latency.as_secs_f64() * 1e6).max(1.0);
    ((micros.log2() * BUCKETS_PER_DOUBLING) as usize).min(BUCKETS - 1)
}

impl RequestCounts {
    /// Returns the number of requests, including failed ones.
    pub fn total(&self) -> u64 {
        self.by_latency.iter().copied().fold(0, u64::saturating_add)
    }

    /// Adds the requests of another router. Ignores buckets beyond [`BUCKETS`].
    pub fn add(&mut self, other: &RequestCounts) {
        self.by_latency.resize(BUCKETS, 0);
        for (sum, count) in self.by_latency.iter_mut().zip(&other.by_latency) {
            *sum = sum.saturating_add(*count);
        }
        self.errors = self.errors.saturating_add(other.errors);
    }

    /// Converts the counts of one step.
    pub fn rate(&self) -> RequestRate {
        let seconds = STEP_MS as f64 / 1e3;
        RequestRate {
            per_second: self.total() as f64 / seconds,
            errors_per_second: self.errors as f64 / seconds,
            p50_ms: self.quantile_ms(0.5),
            p99_ms: self.quantile_ms(0.99),
        }
    }

    fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let mut remaining = ((self.total() as f64 * quantile).ceil() as u64).max(1);
        let bucket = self.by_latency.iter().position(|count| {
            remaining = remaining.saturating_sub(*count);
            remaining == 0
        })?;
        Some(((bucket as f64 + 0.5) / BUCKETS_PER_DOUBLING).exp2().round() / 1e3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_cover_the_requests_of_all_routers() {
        let mut sum = RequestCounts::default();
        assert_eq!(sum.rate(), RequestRate::default());
        for (latency_ms, count) in [(2, 98), (700, 2)] {
            let mut by_latency = vec![0; BUCKETS];
            by_latency[bucket_of(Duration::from_millis(latency_ms))] = count;
            sum.add(&RequestCounts { by_latency, errors: 1 });
        }
        let rate = sum.rate();
        assert_eq!((rate.per_second, rate.errors_per_second), (50.0, 1.0));
        assert!((1.8..2.2).contains(&rate.p50_ms()) && (630.0..770.0).contains(&rate.p99_ms()), "{rate:?}");
        assert_eq!([Duration::ZERO, Duration::MAX].map(bucket_of), [0, BUCKETS - 1]);
    }
}
