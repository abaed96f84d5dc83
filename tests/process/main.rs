//! Process tests: start the real binary on a free loopback port with a temporary folder, call it only through
//! its public port, and kill, drain and restart it. The harness is in `flotilla_tests`.
//!
//! Environment variables:
//! - `FLOTILLA_BIN` is the absolute path of the program. The default is the one that Cargo builds with the
//!   tests.
//! - `FLOTILLA_TEST_LONG` selects the sizes, loads and repetitions of `.ci/run long`.
//! - `FLOTILLA_TEST_SEED` replays the random choices of a run.
//! - `FLOTILLA_TEST_SEEDS` sets the number of seeds of `feature_pairs`, or their total time, such as `3600s`.
//! - `FLOTILLA_TEST_KILLS` sets the number of kills in crash tests.
//! - `FLOTILLA_TEST_STORM` sets the number of random faults.
//! - `FLOTILLA_TEST_GROWTH=100000x768` sets the number of rows and dimensions for the memory accounting test.
//! - `FLOTILLA_TEST_PREVIOUS` names the binary of the previous release, for the test of an upgrade.
//! - `FLOTILLA_TEST_LOG` sets `RUST_LOG` of the cluster members.
//! - `FLOTILLA_TEST_LOGS` names a folder for the logs of failed tests.

// Test helpers may panic like tests. Clippy exempts only functions marked as tests.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod access;
mod aliases;
mod backup_docs;
mod backups;
mod bootstrap;
mod branches;
mod builders;
mod cancellation;
mod client_commands;
mod cluster;
mod cluster_from_config;
mod clusters;
mod commands;
mod connection_limits;
mod damaged_data;
mod destructive_writes;
mod edited_files;
mod exported_files;
mod feature_pairs;
mod field_names;
mod file_values;
mod files;
#[cfg(feature = "gpu")]
mod gpu;
mod history;
mod http_api;
mod index_backlog;
mod invalid_input;
mod kill9;
mod large_replacement;
mod large_results;
mod logs;
mod monitoring;
mod neighbors;
mod open;
mod parquet_files;
mod pasted_text;
mod qdrant;
mod qdrant_grpc;
mod qdrant_points;
mod qdrant_writers;
mod query_conditions;
mod quick_start;
mod quiet_collections;
mod reclaim;
mod record_keys;
mod recorded_calls;
mod records;
mod refusals;
mod replace;
mod request_ids;
mod request_memory;
mod resource_limits;
mod restart;
mod returned_values;
mod safe_defaults;
mod saved_files;
mod search;
mod security;
mod startup;
mod summary;
mod tables;
mod target_recall;
mod text_search;
mod traces;
mod undo;
mod uuid_keys;
mod vector_kinds;
mod wrapped_files;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use flotilla_tests::size::default_or_long;

/// The program that Cargo builds with the tests. In `.ci/run`, it has the feature `planted`.
const TEST_BUILD: &str = env!("CARGO_BIN_EXE_flotilla");

/// Returns the path of the binary under test.
fn binary() -> &'static Path {
    static BINARY: LazyLock<PathBuf> =
        LazyLock::new(|| std::env::var_os("FLOTILLA_BIN").unwrap_or_else(|| TEST_BUILD.into()).into());
    &BINARY
}

/// Returns the number of kills of a crash test: `FLOTILLA_TEST_KILLS`, or the one for this kind of run.
fn kills(default: u32, long: u32) -> u32 {
    let count = std::env::var("FLOTILLA_TEST_KILLS").ok().and_then(|count| count.parse().ok());
    count.unwrap_or_else(|| default_or_long(default, long))
}

/// Creates a temporary folder, which is removed on drop.
fn folder() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary folder")
}

/// Writes settings to `dir` under which a few hundred records cause seals, compactions and purges. Returns
/// the path of the file.
fn small_settings(dir: &Path) -> String {
    let file = dir.join("flotilla.yaml");
    let text = "storage:\n  seal_rows: 200\nlog:\n  lanes: 2\n  segment_bytes: 1048576\n";
    std::fs::write(&file, text).expect("writing the settings");
    file.to_str().expect("UTF-8").to_owned()
}
