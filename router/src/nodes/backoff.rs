//! Exponential backoff with jitter. Each pause is twice as long as the one before, up to a maximum.

use std::time::Duration;

use crate::nodes::random::RandomSource;

/// The pauses between the retries of one operation.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    first: Duration,
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates pauses from `first` to `max`. Jitter shortens each by up to half.
    pub(crate) fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { first, next: first, max }
    }

    /// The pause before the next try.
    pub(crate) fn next_pause(&mut self, random: &RandomSource) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        random.jitter(pause)
    }

    /// Starts again with the first pause, after a success.
    pub(crate) fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_maximum_with_jitter() {
        let pauses = |seed| {
            let random = RandomSource::new(Some(seed));
            let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(35));
            let mut pauses: Vec<Duration> = (0..4).map(|_| backoff.next_pause(&random)).collect();
            backoff.reset();
            pauses.push(backoff.next_pause(&random));
            pauses
        };
        let expected = [10, 20, 35, 35, 10].map(Duration::from_millis);
        assert!(
            pauses(3).iter().zip(expected).all(|(pause, expected)| (expected / 2..=expected).contains(pause))
        );
        assert_eq!(pauses(3), pauses(3));
        assert_ne!(pauses(3), pauses(4));
    }
}
