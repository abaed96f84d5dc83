//! The newest recall samples of one vector, and the test whether they are below the target.
//!
//! The recall of single searches varies widely: with a limit of 10, it has steps of 0.1. A mean below the
//! target is therefore only reported if a one-sided confidence bound is below the target too.

use std::collections::VecDeque;

/// Number of samples that a window keeps.
const SAMPLES_MAX: usize = 100;
/// With fewer samples, the standard error is unreliable.
const SAMPLES_MIN: usize = 10;
/// Distance of the upper bound from the mean. Each new sample repeats the test, so 3 would cause false alarms
/// over time.
const STANDARD_ERRORS: f64 = 4.0;
/// Largest possible variance of a value from 0 to 1.
const SHARE_VARIANCE_MAX: f64 = 0.25;
/// The upper bound is at least the mean of this many newest samples, so that it follows a recovery before the
/// window is replaced.
const RECOVERY_SAMPLES: usize = 20;

/// The recall of a vector in one replica. All shares are 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RecallEstimate {
    /// The recall that searches must reach.
    pub target: f32,
    /// Mean of the samples; `None` without samples.
    pub mean: Option<f32>,
    /// Highest recall that sampling noise explains; 1 with too few samples.
    pub upper_bound: f32,
    /// Number of samples.
    pub samples: u64,
}

impl RecallEstimate {
    /// Whether the recall is below the target by more than sampling noise explains.
    pub fn is_below_target(&self) -> bool {
        self.upper_bound < self.target
    }
}

/// The newest samples, the oldest one first.
#[derive(Debug, Default)]
pub(super) struct SampleWindow(VecDeque<WindowEntry>);

#[derive(Debug)]
struct WindowEntry {
    fingerprint: u64,
    recall: f64,
}

impl SampleWindow {
    /// Adds the recall of the search with this fingerprint. A repeated search replaces its former sample,
    /// because its results are not independent.
    pub(super) fn add(&mut self, fingerprint: u64, recall: f64) {
        self.0.retain(|entry| entry.fingerprint != fingerprint);
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(WindowEntry { fingerprint, recall });
    }

    pub(super) fn contains(&self, fingerprint: u64) -> bool {
        self.0.iter().any(|entry| entry.fingerprint == fingerprint)
    }

    pub(super) fn estimate(&self, target: f32) -> RecallEstimate {
        let mean = (!self.0.is_empty()).then(|| self.mean_of_newest(SAMPLES_MAX) as f32);
        RecallEstimate { target, mean, upper_bound: self.upper_bound() as f32, samples: self.0.len() as u64 }
    }

    fn upper_bound(&self) -> f64 {
        if self.0.len() < SAMPLES_MIN {
            return 1.0;
        }
        let count = self.0.len() as f64;
        let mean = self.mean_of_newest(SAMPLES_MAX);
        let squares: f64 = self.0.iter().map(|entry| (entry.recall - mean).powi(2)).sum();
        // A few samples can be equal by chance. The constant keeps the variance above 0.
        let variance = (squares + SHARE_VARIANCE_MAX) / count;
        let bound = mean + STANDARD_ERRORS * (variance / count).sqrt();
        bound.max(self.mean_of_newest(RECOVERY_SAMPLES)).min(1.0)
    }

    fn mean_of_newest(&self, count: usize) -> f64 {
        let newest = self.0.iter().rev().take(count);
        let count = newest.len() as f64;
        newest.map(|entry| entry.recall).sum::<f64>() / count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds `count` searches for `limit` hits, in which each hit is correct with the probability `recall`.
    /// Returns whether the window is below the target after each one.
    fn search(window: &mut SampleWindow, count: u64, limit: u64, recall: f64, target: f32) -> Vec<bool> {
        let first = window.0.back().map_or(0, |entry| entry.fingerprint + 1);
        let is_correct =
            |hit: &u64| (xxhash_rust::xxh3::xxh3_64(&hit.to_le_bytes()) as f64) <= recall * u64::MAX as f64;
        (first..first + count)
            .map(|n| {
                let correct = (n * limit..(n + 1) * limit).filter(is_correct).count();
                window.add(n, correct as f64 / limit as f64);
                window.estimate(target).is_below_target()
            })
            .collect()
    }

    #[test]
    fn recall_at_the_target_is_rarely_reported() {
        for limit in [1, 3, 10, 100] {
            for target in [0.8, 0.95, 0.98, 1.0] {
                let reports = search(&mut SampleWindow::default(), 2_000, limit, f64::from(target), target);
                let count = reports.iter().filter(|is_below| **is_below).count();
                assert!(count <= 10, "{count} reports with limit {limit} and target {target}");
            }
        }
    }

    #[test]
    fn one_unlucky_search_is_not_reported() {
        let mut window = SampleWindow::default();
        for _ in 0..50 {
            window.add(0, 0.0);
        }
        assert_eq!(window.estimate(1.0).samples, 1, "repetitions of a search count once");
        assert!(!window.estimate(1.0).is_below_target());
        assert!(!search(&mut window, 200, 10, 1.0, 1.0).contains(&true));
    }

    #[test]
    fn low_recall_is_reported_until_it_recovers() {
        let mut window = SampleWindow::default();
        let reports = search(&mut window, 150, 10, 0.25, 0.95);
        assert_eq!(reports.iter().position(|is_below| *is_below), Some(SAMPLES_MIN - 1));
        assert!(!reports[SAMPLES_MIN..].contains(&false));
        assert!(!search(&mut window, 150, 10, 1.0, 0.95)[RECOVERY_SAMPLES..].contains(&true));
        assert!(!search(&mut window, 150, 10, 0.84, 0.95)[SAMPLES_MAX..].contains(&false));
        assert_eq!(window.estimate(0.95).samples, SAMPLES_MAX as u64);
    }
}
