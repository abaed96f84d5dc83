//! Lets a periodic task skip its visits of all replicas while these hibernate.

use std::time::Duration;

use flotilla_env::clock::{self, Instant};

/// Limits the delay of work that no wakeup announces.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The pause of one task. `T` contains everything that ends it when it changes, such as the number of
/// wakeups.
#[derive(Debug, Default)]
pub struct ScanPause<T> {
    began: Option<(T, Instant)>,
}

impl<T: PartialEq> ScanPause<T> {
    /// Whether the task can skip the next visit.
    pub fn continues(&mut self, state: &T) -> bool {
        self.began.take_if(|(paused_state, at)| paused_state != state || at.elapsed() >= PAUSE_MAX);
        self.began.is_some()
    }

    /// Begins a pause after a visit that has found no work. `state` must be from before that visit.
    pub fn begin(&mut self, state: T) {
        self.began = Some((state, clock::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_ends_with_a_change_or_after_its_limit() {
        let mut pause = ScanPause::default();
        assert!(!pause.continues(&1));
        pause.begin(1);
        assert!(pause.continues(&1) && !pause.continues(&2) && !pause.continues(&1));
        pause.began = Some((2, clock::now().before(PAUSE_MAX)));
        assert!(!pause.continues(&2));
    }
}
