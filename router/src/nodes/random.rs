//! Random numbers for jitter, for the distribution of reads over replicas, and for the ids of writes. Each
//! router has one generator, so a given seed makes its decisions reproducible.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The step of the generator: SplitMix64's odd constant.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// A thread-safe random number generator.
#[derive(Debug)]
pub(crate) struct RandomSource(AtomicU64);

impl RandomSource {
    /// Creates a generator from `seed`, or from a random seed of the operating system.
    pub(crate) fn new(seed: Option<u64>) -> RandomSource {
        RandomSource(AtomicU64::new(seed.unwrap_or_else(|| RandomState::new().build_hasher().finish())))
    }

    /// Returns a number from the whole range.
    pub(crate) fn next_u64(&self) -> u64 {
        let mut z = self.0.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a duration between half of `duration` and `duration`, so that concurrent retries spread out.
    pub(crate) fn jitter(&self, duration: Duration) -> Duration {
        let fraction = (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
        duration.mul_f64(0.5 + fraction / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_same_sequence() {
        let sequence = |random: RandomSource| (0..4).map(|_| random.next_u64()).collect::<Vec<u64>>();
        assert_eq!(sequence(RandomSource::new(Some(7))), sequence(RandomSource::new(Some(7))));
        assert_ne!(sequence(RandomSource::new(Some(7))), sequence(RandomSource::new(Some(8))));
        assert_ne!(sequence(RandomSource::new(None)), sequence(RandomSource::new(None)));
    }

    #[test]
    fn jitter_stays_in_range() {
        let random = RandomSource::new(Some(1));
        let duration = Duration::from_millis(100);
        let times: Vec<Duration> = (0..100).map(|_| random.jitter(duration)).collect();
        assert!(times.iter().all(|time| (duration / 2..=duration).contains(time)));
        assert!(times.windows(2).any(|pair| pair[0] != pair[1]));
    }
}
