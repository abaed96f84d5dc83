//! Entry points for fuzzing the node's parsers; each is defined beside its parser.
//!
//! Compiled only with the feature `fuzz`. An entry point accepts any bytes and panics if the parser breaks
//! its contract. The targets in `tests/fuzz` use them, and the unit tests of each crate replay the saved
//! corpora. Some entry points first write their input into a folder, in memory where possible.

pub use flotilla_index::fuzz::graph;
pub use flotilla_log::fuzz::{log_record, log_recovery};
pub use flotilla_raft::fuzz::snapshot;
pub use flotilla_storage::fuzz::{manifest, payload, segment};

pub use crate::machine::fuzz::machine_state;

/// Decodes a [log entry](flotilla_raft::fuzz::log_entry), and then its command.
pub fn log_entry(bytes: &[u8]) {
    if let Some(command) = flotilla_raft::fuzz::log_entry(bytes) {
        crate::machine::fuzz::command(&command);
    }
}
