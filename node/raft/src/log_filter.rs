//! Identifies a log line of openraft that appears at a normal stop.

use tracing::{Level, Metadata};

/// The module of openraft that sends heartbeats.
const HEARTBEAT_WORKER: &str = "openraft::core::heartbeat::worker";

/// Whether a log line only means that a group has stopped while it waited for the response to a heartbeat.
/// openraft logs this as an error. If the group has stopped because of a fault, another line contains the
/// fault.
pub fn is_stopped_heartbeat(line: &Metadata<'_>) -> bool {
    *line.level() == Level::ERROR && line.target() == HEARTBEAT_WORKER
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Subscriber};

    use super::*;

    /// Records the result for each line.
    struct RecordedResults(&'static Mutex<Vec<bool>>);

    impl Subscriber for RecordedResults {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn event(&self, event: &Event<'_>) {
            self.0.lock().push(is_stopped_heartbeat(event.metadata()));
        }
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    #[test]
    fn only_errors_of_the_heartbeat_worker_are_identified() {
        static RESULTS: Mutex<Vec<bool>> = Mutex::new(Vec::new());
        tracing::subscriber::with_default(RecordedResults(&RESULTS), || {
            tracing::error!(target: HEARTBEAT_WORKER, "failed to send");
            tracing::warn!(target: HEARTBEAT_WORKER, "no response");
            tracing::error!(target: "openraft::core::raft_core", "the disk failed");
        });
        assert_eq!(*RESULTS.lock(), [true, false, false]);
    }
}
