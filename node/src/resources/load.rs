//! The load of the node: the duration of its searches, and the number of reads that wait to run.
//!
//! Durations are counted in buckets, each 25 % wider than the one before. Two sets of buckets cover 30 s
//! each. When the newer set is complete, it replaces the older one, so that the figures cover the last 30 to
//! 60 s. The sets use a few hundred bytes at any load, and the figures are accurate to 25 %.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use parking_lot::Mutex;

/// Time that each set of buckets covers.
const BUCKET_SET_DURATION: Duration = Duration::from_secs(30);
/// Number of buckets. The first ends at [`FIRST_MICROS`], the last at about one minute; it also contains
/// longer durations.
const BUCKETS: usize = 60;
const FIRST_MICROS: f64 = 100.0;
const BUCKET_GROWTH: f64 = 1.25;

/// Durations of recent searches, and the number of waiting reads.
#[derive(Debug)]
pub struct NodeLoadStats {
    /// Each waiting read holds a clone.
    waiting: Arc<()>,
    searches: Mutex<SearchDurations>,
}

#[derive(Debug)]
struct SearchDurations {
    started_at: clock::Instant,
    now: [u32; BUCKETS],
    before: [u32; BUCKETS],
}

impl Default for NodeLoadStats {
    fn default() -> NodeLoadStats {
        let searches = SearchDurations { started_at: clock::now(), now: [0; BUCKETS], before: [0; BUCKETS] };
        NodeLoadStats { waiting: Arc::default(), searches: Mutex::new(searches) }
    }
}

impl NodeLoadStats {
    /// Counts a read that waits to run.
    pub fn count_waiting(&self) -> Arc<()> {
        self.waiting.clone()
    }

    /// Returns the number of reads that wait to run.
    pub fn waiting(&self) -> u64 {
        Arc::strong_count(&self.waiting) as u64 - 1
    }

    /// Adds the duration of a search.
    pub fn record_search(&self, duration: Duration) {
        let mut searches = self.searches.lock();
        searches.rotate();
        if let Some(count) = searches.now.get_mut(bucket(duration)) {
            *count = count.saturating_add(1);
        }
    }

    /// Returns the 99th percentile of the recent search durations; `None` if there were no searches.
    pub fn p99(&self) -> Option<Duration> {
        let mut searches = self.searches.lock();
        searches.rotate();
        let sums = searches
            .now
            .iter()
            .zip(&searches.before)
            .map(|(now, before)| u64::from(*now) + u64::from(*before));
        let counts: Vec<u64> = sums.collect();
        let total: u64 = counts.iter().sum();
        let mut slower = total / 100;
        for (index, count) in counts.iter().enumerate().rev() {
            if *count > slower {
                return Some(bucket_end(index));
            }
            slower -= count;
        }
        None
    }
}

impl SearchDurations {
    fn rotate(&mut self) {
        let elapsed_sets = self.started_at.elapsed().as_secs() / BUCKET_SET_DURATION.as_secs();
        if elapsed_sets > 0 {
            self.before = if elapsed_sets == 1 { self.now } else { [0; BUCKETS] };
            self.now = [0; BUCKETS];
            self.started_at = clock::now();
        }
    }
}

fn bucket(duration: Duration) -> usize {
    let steps = (duration.as_secs_f64() * 1e6 / FIRST_MICROS).max(1.0).log(BUCKET_GROWTH).ceil();
    (steps as usize).min(BUCKETS - 1)
}

fn bucket_end(bucket: usize) -> Duration {
    Duration::from_secs_f64(FIRST_MICROS * BUCKET_GROWTH.powi(i32::try_from(bucket).unwrap_or(0)) / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p99_is_accurate_to_25_percent() {
        let load = NodeLoadStats::default();
        assert_eq!(load.p99(), None);
        (0..99).for_each(|_| load.record_search(Duration::from_millis(8)));
        load.record_search(Duration::from_secs(3));
        let p99 = load.p99().unwrap();
        assert!(p99 >= Duration::from_millis(8) && p99 <= Duration::from_millis(10), "{p99:?}");
        load.record_search(Duration::from_secs(2));
        assert!(load.p99().unwrap() >= Duration::from_secs(2));
        load.record_search(Duration::MAX);
    }

    #[test]
    fn waiting_reads_are_counted_until_dropped() {
        let load = NodeLoadStats::default();
        let first = load.count_waiting();
        {
            let _second = load.count_waiting();
            assert_eq!(load.waiting(), 2);
        }
        drop(first);
        assert_eq!(load.waiting(), 0);
    }
}
