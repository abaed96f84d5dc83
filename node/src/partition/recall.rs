//! Measures the recall of live searches: the share of the nearest records that they return.
//!
//! At intervals, the node compares the result of one search with an exact scan of the same view. The search does not wait for
//! the comparison. A node runs one comparison at a time and skips samples in the meantime. [`RecallMonitor`] stores a moving average
//! over the compared searches, whatever their limits were.

use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_query::SearchResult;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Weight of the newest sample in the moving average.
const NEWEST_SAMPLE_WEIGHT: f64 = 0.1;

/// Settings of the recall measurement, and the permit that limits the comparisons of a node.
#[derive(Clone, Debug)]
pub struct RecallSampling {
    /// Interval between the samples of a replica. Zero disables the measurement.
    pub every: Duration,
    permits: Arc<Semaphore>,
}

impl RecallSampling {
    /// Allows one comparison at a time.
    pub fn new(every: Duration) -> RecallSampling {
        RecallSampling { every, permits: Arc::new(Semaphore::new(1)) }
    }
}

/// The measured recall of one replica.
#[derive(Debug)]
pub struct RecallMonitor {
    sampling: RecallSampling,
    state: Mutex<RecallState>,
}

#[derive(Debug, Default)]
struct RecallState {
    last: Option<Instant>,
    mean: Option<f64>,
    samples: u64,
}

/// A search that will be compared with an exact scan.
#[derive(Debug)]
pub(super) struct RecallSample {
    recall: Weak<RecallMonitor>,
    _permit: OwnedSemaphorePermit,
}

impl RecallMonitor {
    pub(super) fn new(sampling: RecallSampling) -> Arc<RecallMonitor> {
        Arc::new(RecallMonitor { sampling, state: Mutex::default() })
    }

    /// Returns the average recall, if it was measured, and the number of samples.
    pub fn stats(&self) -> (Option<f64>, u64) {
        let state = self.state.lock();
        (state.mean, state.samples)
    }

    /// Returns a sample if the interval has passed and no other comparison is running.
    pub(super) fn sample(self: &Arc<RecallMonitor>) -> Option<RecallSample> {
        let every = self.sampling.every;
        let mut state = self.state.lock();
        if every.is_zero() || state.last.is_some_and(|last| last.elapsed() < every) {
            return None;
        }
        let permit = self.sampling.permits.clone().try_acquire_owned().ok()?;
        state.last = Some(clock::now());
        Some(RecallSample { recall: Arc::downgrade(self), _permit: permit })
    }

    fn add_sample(&self, share: f64) {
        let mut state = self.state.lock();
        state.samples += 1;
        state.mean = Some(state.mean.map_or(share, |mean| mean + NEWEST_SAMPLE_WEIGHT * (share - mean)));
    }
}

impl RecallSample {
    /// Whether the replica was closed, so that the comparison can stop.
    pub(super) fn is_canceled(&self) -> bool {
        self.recall.strong_count() == 0
    }

    /// Compares the results and adds the recall to the average. Hits at the distance of the last exact hit count as correct. If
    /// several `partitions` share the hits of the collection, only this partition's share is compared: searches do not return
    /// the others.
    pub(super) fn compare(&self, result: &SearchResult, exact: &SearchResult, partitions: u32) {
        let share = exact.hits.len().div_ceil(partitions.max(1) as usize);
        let Some(furthest) = exact.hits[..share].last() else { return };
        let is_correct = |distance: f32| distance <= furthest.distance || distance.is_nan();
        let correct = result.hits.iter().filter(|hit| is_correct(hit.distance)).count();
        if let Some(recall) = self.recall.upgrade() {
            recall.add_sample((correct as f64 / share as f64).min(1.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::record::Key;
    use flotilla_query::PartialHit;

    use super::*;

    fn result_of(distances: &[f32]) -> SearchResult {
        let hit = |(key, distance): (u64, &f32)| PartialHit {
            key: Key::Number(key),
            distance: *distance,
            version: 1,
            segment: 0,
            row: 0,
        };
        SearchResult { hits: (0..).zip(distances).map(hit).collect(), ..SearchResult::default() }
    }

    #[test]
    fn comparisons_are_limited_in_number_and_rate() {
        let recall = RecallMonitor::new(RecallSampling::new(Duration::from_secs(3_600)));
        let sample = recall.sample().unwrap();
        assert!(recall.sample().is_none());
        sample.compare(&result_of(&[1.0, 2.0, 9.0]), &result_of(&[1.0, 2.0, 3.0, 4.0]), 1);
        assert_eq!(recall.stats(), (Some(0.5), 1));
        sample.compare(&result_of(&[4.0; 4]), &result_of(&[1.0, 2.0, 3.0, 4.0]), 1);
        assert_eq!(
            recall.stats(),
            (Some(0.55), 2),
            "ties are correct, and the newest sample has a weight of 0.1"
        );
        sample.compare(&result_of(&[]), &result_of(&[]), 1);
        assert_eq!(recall.stats().1, 2);
        drop(sample);
        assert!(recall.sample().is_none(), "the interval has not passed");

        let shared = RecallSampling::new(Duration::from_nanos(1));
        let [one, other] = [RecallMonitor::new(shared.clone()), RecallMonitor::new(shared)];
        let running = one.sample().unwrap();
        assert!(other.sample().is_none() && !running.is_canceled());
        drop(one);
        assert!(running.is_canceled());
        drop(running);
        assert!(other.sample().is_some());
        assert!(RecallMonitor::new(RecallSampling::new(Duration::ZERO)).sample().is_none());
    }

    #[test]
    fn only_the_share_of_the_partition_is_compared() {
        let recall = RecallMonitor::new(RecallSampling::new(Duration::from_nanos(1)));
        let exact = result_of(&[1.0, 2.0, 3.0, 4.0]);
        recall.sample().unwrap().compare(&result_of(&[1.0, 2.0, 9.0]), &exact, 2);
        assert_eq!(recall.stats(), (Some(1.0), 1));
    }
}
