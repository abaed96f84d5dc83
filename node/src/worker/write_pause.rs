//! Measures how long no write has arrived.

use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::LogIndex;
use parking_lot::Mutex;

/// The time since the last write.
pub(crate) struct WritePause(Mutex<LastWrite>);

/// The last write that was noticed.
struct LastWrite {
    index: LogIndex,
    noticed_at: clock::Instant,
}

impl WritePause {
    /// Starts a pause now.
    pub fn new() -> WritePause {
        WritePause(Mutex::new(LastWrite { index: 0, noticed_at: clock::now() }))
    }

    /// Returns the time since a call first passed `applied`, the log index of the last write. The pause lasts
    /// at least this long.
    pub fn elapsed(&self, applied: LogIndex) -> Duration {
        let mut last = self.0.lock();
        if last.index != applied {
            *last = LastWrite { index: applied, noticed_at: clock::now() };
        }
        last.noticed_at.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_ends_the_pause() {
        const HOUR: Duration = Duration::from_secs(3_600);
        let pause = WritePause::new();
        pause.0.lock().noticed_at = clock::now().before(HOUR);
        assert!(pause.elapsed(0) >= HOUR);
        assert!(pause.elapsed(1) < HOUR);
        assert!(pause.elapsed(1) < HOUR);
    }
}
