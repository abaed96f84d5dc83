//! Entry points for fuzzing the node's parsers; each is defined beside its parser.
//!
//! Compiled only for tests and with the feature `fuzz`. An entry point accepts any bytes and panics if the
//! parser breaks its contract. The targets in `tests/fuzz` use them, and the tests here replay the saved
//! corpora. Some entry points first write their input into a folder, in memory where possible.

// If the setup of an entry point fails, the test cannot run.
#![allow(clippy::expect_used)]

pub use flotilla_index::fuzz::graph;
pub use flotilla_log::fuzz::{log_record, log_recovery};
pub use flotilla_raft::fuzz::snapshot;
pub use flotilla_storage::fuzz::{manifest, payload, segment};

pub use crate::machine::fuzz::{log_entry, machine_state};

#[cfg(test)]
mod tests;
