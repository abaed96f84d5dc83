//! Hedged reads: when to call a second replica although the first may still answer. A hedge is sent after the
//! 95th percentile of the operation's latency, and only for 5 % of the calls, so that hedges do not overload
//! a slow cluster. Also the budget for writes that are sent to the same leader again.

use std::collections::HashMap;
use std::time::Duration;

use flotilla_model::ids::PartitionId;
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::time::Instant;

/// Shortest delay of a hedge.
const DELAY_MIN: Duration = Duration::from_millis(10);
/// Delay of a hedge until [`CALLS_MIN`] latencies were measured.
const DELAY_DEFAULT: Duration = Duration::from_millis(100);
/// Number of latencies that the percentile needs.
const CALLS_MIN: u32 = 20;
/// Fraction of calls that may be hedged, and the largest burst of hedges.
const HEDGED_SHARE: f64 = 0.05;
const BURST: f64 = 10.0;
/// After a burst, one write per partition may be resent in vain in each such interval.
const RESEND_INTERVAL: Duration = Duration::from_millis(50);

/// Latencies of each operation, and the hedge budget.
#[derive(Debug, Default)]
pub(crate) struct Hedges {
    latencies: Mutex<HashMap<&'static str, LatencyHistogram>>,
    budget: Mutex<HedgeBudget>,
}

impl Hedges {
    /// Records a response to `operation` after `time`.
    pub(crate) fn record_latency(&self, operation: &'static str, time: Duration) {
        self.latencies.lock().entry(operation).or_default().add(time);
        self.budget.lock().refill();
    }

    /// How long to wait for the first response before a hedge is sent.
    pub(crate) fn delay(&self, operation: &'static str) -> Duration {
        self.latencies.lock().get(operation).map_or(DELAY_DEFAULT, LatencyHistogram::p95)
    }

    /// Takes one hedge from the budget. Returns false if the budget is used up.
    pub(crate) fn take(&self) -> bool {
        self.budget.lock().take()
    }
}

/// For each partition with recent resends, the time at which its budget is full again.
#[derive(Debug, Default)]
pub(crate) struct ResendBudget(Mutex<HashMap<PartitionId, Instant>>);

impl ResendBudget {
    /// Waits until the budget of the partition allows a resend, and takes it.
    pub(crate) async fn take(&self, partition: PartitionId) {
        while !self.try_take(partition, Instant::now()) {
            tokio::time::sleep(RESEND_INTERVAL).await;
        }
    }

    fn try_take(&self, partition: PartitionId, now: Instant) -> bool {
        let mut partitions = self.0.lock();
        partitions.retain(|_, full_at| *full_at > now);
        let full_at = partitions.entry(partition).or_insert(now);
        let is_enough = *full_at - now < RESEND_INTERVAL.mul_f64(BURST);
        if is_enough {
            *full_at += RESEND_INTERVAL;
        }
        is_enough
    }

    /// Returns a resend that has succeeded to the budget.
    pub(crate) fn refund(&self, partition: PartitionId) {
        self.0.lock().entry(partition).and_modify(|full_at| *full_at -= RESEND_INTERVAL);
    }
}

/// A token bucket: each call adds a fraction of a hedge, and each hedge takes one.
#[derive(Debug, SmartDefault)]
struct HedgeBudget(#[default(BURST)] f64);

impl HedgeBudget {
    fn refill(&mut self) {
        self.0 = (self.0 + HEDGED_SHARE).min(BURST);
    }

    fn take(&mut self) -> bool {
        let is_enough = self.0 >= 1.0;
        if is_enough {
            self.0 -= 1.0;
        }
        is_enough
    }
}

const BUCKETS: usize = 48;
/// After this many calls, all counts are halved, so that recent calls weigh more.
const CALLS_MAX: u32 = 1_024;

/// A latency histogram. The first bucket ends at 100 µs, each further one at √2 times the end of the bucket
/// before, and the last one has no upper bound.
#[derive(Debug, SmartDefault)]
struct LatencyHistogram {
    #[default([0; BUCKETS])]
    counts: [u32; BUCKETS],
    calls: u32,
}

impl LatencyHistogram {
    fn add(&mut self, time: Duration) {
        let steps = (time.as_secs_f64() / 1e-4).max(1.0).log2() * 2.0;
        self.counts[(steps.ceil() as usize).min(BUCKETS - 1)] += 1;
        self.calls += 1;
        if self.calls >= CALLS_MAX {
            self.counts.iter_mut().for_each(|count| *count /= 2);
            self.calls = self.counts.iter().sum();
        }
    }

    fn p95(&self) -> Duration {
        if self.calls < CALLS_MIN {
            return DELAY_DEFAULT;
        }
        let mut above = self.calls / 20;
        for (bucket, count) in self.counts.iter().enumerate().rev() {
            if *count > above {
                return Duration::from_secs_f64(1e-4 * 2f64.powf(bucket as f64 / 2.0)).max(DELAY_MIN);
            }
            above -= count;
        }
        DELAY_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hedge_delay_is_95th_percentile() {
        let hedges = Hedges::default();
        assert_eq!(hedges.delay("get"), DELAY_DEFAULT);
        for n in 1..=100 {
            hedges.record_latency("get", Duration::from_millis(if n <= 95 { 20 } else { 5_000 }));
        }
        let delay = hedges.delay("get");
        assert!((Duration::from_millis(20)..Duration::from_millis(29)).contains(&delay), "{delay:?}");
        for _ in 0..10 {
            hedges.record_latency("get", Duration::from_secs(5));
        }
        assert!(hedges.delay("get") >= Duration::from_secs(5));
        for _ in 0..100 {
            hedges.record_latency("count", Duration::from_micros(80));
        }
        assert_eq!(hedges.delay("count"), DELAY_MIN);
    }

    #[test]
    fn old_latencies_lose_weight() {
        let mut histogram = LatencyHistogram::default();
        (0..1_000).for_each(|_| histogram.add(Duration::from_secs(1)));
        (0..20_000).for_each(|_| histogram.add(Duration::from_millis(50)));
        assert!(histogram.p95() < Duration::from_millis(75));
        histogram.add(Duration::from_secs(1 << 40));
        assert!(histogram.calls < CALLS_MAX);
    }

    #[test]
    fn hedge_budget_limits_hedges() {
        let mut budget = HedgeBudget::default();
        assert_eq!((0..100).filter(|_| budget.take()).count(), BURST as usize);
        let hedged = (0..1_000).filter(|_| {
            budget.refill();
            budget.take()
        });
        assert!((49..=50).contains(&hedged.count()));
    }

    #[test]
    fn only_failed_resends_use_up_the_budget_of_their_partition() {
        let budget = ResendBudget::default();
        let start = Instant::now();
        let granted =
            |partition, now| (0..100).filter(|_| budget.try_take(PartitionId(partition), now)).count();
        assert_eq!([granted(1, start), granted(2, start)], [10, 10]);
        budget.refund(PartitionId(1));
        assert_eq!([granted(1, start), granted(1, start + 2 * RESEND_INTERVAL)], [1, 2]);
    }
}
